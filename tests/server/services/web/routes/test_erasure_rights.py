"""The routes of erasures that need an unrestricted user."""

from unittest import mock

import pytest

from tests.server.services.web.test_app import call


@pytest.mark.parametrize("query", ["", "?unknown=1", "?id=1"])
def test_a_restricted_user_is_denied_and_audited_whatever_the_query(query: str) -> None:
    node = mock.MagicMock()
    node.access.directory.users = {b"": mock.Mock(unrestricted=False)}
    assert call(node, "GET", f"/v1/erasures/keys{query}")[0] == 403
    node.access.audit.denied.assert_called_once()

import pytest

from everwrite.server.services.inspection import inspector
from tests.cluster.problems.site import empty_site


@pytest.fixture
def site(tmp_path, monkeypatch):
    monkeypatch.setattr(inspector, "STATUS_SECONDS", 0.0)
    with empty_site(tmp_path) as site:
        yield site

"""A reload that fails leaves the node running with its old settings."""

from functools import partial
from unittest.mock import AsyncMock, Mock

import pytest
import trio

from everwrite.server.common.settings.config import load
from everwrite.server.runtime.subsystems.reloading import Reloader


@pytest.mark.parametrize(
    ("read", "message"),
    [
        (partial(load, flags={"alert_command": "notify 'ops"}), "no closing quotation"),
        (partial(load, flags={"alert_command": "notify \\"}), "no escaped character"),
        (Mock(side_effect=PermissionError("unreadable directory")), "unreadable directory"),
    ],
)
def test_a_failed_reload_is_logged_and_changes_nothing(read, message, caplog):
    failover = Mock()
    trio.run(Reloader(read, Mock(), Mock(tls=None), AsyncMock(), Mock(), failover, Mock()).reload)
    assert f"{message} [event=reload_refused]" in caplog.text
    failover.health.alerts.configure.assert_not_called()

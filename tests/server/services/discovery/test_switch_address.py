"""The address in `+switch-master` of a node that knows itself only by where clients reach it."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from everwrite.server.common.settings.config import NodeConfig
from everwrite.server.services.discovery.groups import Member
from everwrite.server.services.discovery.sentinel import Sentinel


@pytest.mark.parametrize("probe", ["127.0.0.1:6379", "[::1]:6379", "[::ffff:127.0.0.1]:6379", "/run/everwrite.sock:0"])
@pytest.mark.trio
async def test_a_local_probe_does_not_redirect_remote_subscribers(probe):
    locator, events = Mock(watchers=[]), []
    locator.members.return_value = []
    sentinel = Sentinel(NodeConfig(), locator, lambda *event: events.append(event))
    for address in ("192.0.2.1:6379", probe):
        sentinel.handlers()["sentinel|masters"](SimpleNamespace(local_address=address), [])
    for name, host in (("other", "192.0.2.2"), ("own", "")):
        locator.primary.return_value = Member(name, host, 6379)
        locator.watchers[0]()
    assert events == [
        (b"+switch-master", b"mymaster 192.0.2.2 6379 192.0.2.1 6379"),
        (b"+slave", b"slave 192.0.2.2:6379 192.0.2.2 6379 @ mymaster 192.0.2.1 6379"),
    ]

"""The flags in the reply to SENTINEL SENTINELS."""

from unittest.mock import Mock

import pytest

from everwrite.server.common.settings.node_config import NodeConfig
from everwrite.server.services.discovery.groups import Member
from everwrite.server.services.discovery.sentinel import Sentinel


@pytest.mark.parametrize(("reached", "flagged"), [("abc", []), ("ab", ["c"]), ("a", [])])
def test_only_a_node_with_a_majority_flags_other_sentinels(reached, flagged):
    members = [Member(name, name, 6379, name in reached) for name in "abc"]
    locator = Mock(own_id="a", members=lambda _: members, data_node_count=lambda _: 3, is_blind=lambda _: False)
    locator.answer = lambda _client, _region, reply: reply()
    handler = Sentinel(NodeConfig(), locator, Mock()).handlers()["sentinel|sentinels"]
    listed = handler(Mock(sentinel=False, local_address="127.0.0.1:6379"), [b"sentinel", b"sentinels", b"mymaster"])
    assert [each["name"] for each in listed] == ["b", "c"]
    assert [each["name"] for each in listed if "s_down" in each["flags"]] == flagged

"""A node's wait for the writes of other nodes, with their replies faked."""

from types import SimpleNamespace

import msgspec
import pytest
import trio
from trio.testing import MockClock

from everwrite.errors import BackupError
from everwrite.server.common.placement.ring import RingNode, initial_ring
from everwrite.server.common.settings.config import NodeConfig
from everwrite.server.common.settings.coverage import Coverage
from everwrite.server.replication.protocol.wire.request_kinds import BACKUP
from everwrite.server.requests.rpc.rpc import Outcome
from everwrite.server.services.backup.messages import Position, Synchronize
from everwrite.server.services.backup.source import BackupSource
from tests.support.stores import open_store

RINGS = {name: initial_ring(name, [RingNode(f"{name}-{n}", "") for n in range(3)], 16, 3) for name in ("eu", "us")}
NEIGHBOURS = ["eu-1", "eu-2"]


def synchronize(gateways, neighbours=NEIGHBOURS, late=()):
    """The missing regions and the awaited origins of eu-0. `gateways`: the nodes of `us` that each node reaches."""
    origins = {name: number for number, name in enumerate([*NEIGHBOURS, "us/us-0", "us/us-1", "us/us-2"], 1)}
    awaited = set()

    async def call(node, kind, payload, seconds):
        if kind == BACKUP:
            return Outcome(await source(node).serve(payload, seconds))
        return Outcome(msgspec.msgpack.encode({origins[node]: 1}))

    async def reach(positions):
        awaited.update(name for name, origin in origins.items() if origin in positions)
        if any(origins[name] in positions for name in late):
            await trio.sleep_forever()

    def source(node):
        membership = SimpleNamespace(
            ring=RINGS["eu"], ring_of=RINGS.get, filled=frozenset(range(16)), left_out=set(),
            enough_to_know={"eu": 1, "us": 2}.get,
        )  # fmt: skip
        return BackupSource(
            store, NodeConfig(region="eu", node=node), membership, SimpleNamespace(reach=reach),
            regions=lambda: {"eu": neighbours, "us": gateways.get(node, [])}, call=call, ports={}, commits=None,
            coverage=lambda: Coverage("eu", ("eu", "us")),
        )  # fmt: skip

    with open_store(9) as store:
        request = msgspec.msgpack.encode(Synchronize())
        reply = trio.run(source("eu-0").serve, request, 1, clock=MockClock(autojump_threshold=0.01))
    return msgspec.msgpack.decode(reply, type=Position).missing, awaited


def test_another_region_is_polled_through_its_gateways():
    gateways = {"eu-1": ["us/us-0"], "eu-2": ["us/us-1", "us/us-2"]}
    assert synchronize(gateways) == ([], {*NEIGHBOURS, "us/us-0", "us/us-1", "us/us-2"})
    assert synchronize(gateways, late=["us/us-1"])[0] == ["us"]


def test_a_node_that_answers_twice_counts_once():
    assert synchronize({"eu-0": ["us/us-0"], "eu-1": ["us/us-0"]})[0] == ["us"]


@pytest.mark.parametrize("trouble", [{"neighbours": []}, {"late": ["eu-2"]}])
def test_a_node_that_may_lack_writes_of_its_own_region_refuses(trouble):
    with pytest.raises(BackupError, match="may lack acknowledged writes"):
        synchronize({}, **trouble)

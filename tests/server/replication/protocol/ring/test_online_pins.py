"""Pins that are added while a simulated cluster runs."""

from __future__ import annotations

from collections.abc import Iterable

import pytest

from everwrite.crdt.placement import PlacementRule
from everwrite.errors import ConfigError
from everwrite.replica.identity import PlacementState
from everwrite.replica.repair.leaf_scan import rebuild
from everwrite.server.common.placement.plan import Change, surplus_nodes
from everwrite.server.common.placement.ring import RingNode
from everwrite.server.common.settings.config import NodeConfig
from everwrite.server.replication.protocol.ring.membership import RingSetup
from everwrite.server.replication.protocol.ring.online_pins import HOLD_SECONDS, OnlinePins, ordered_pins
from everwrite.server.replication.protocol.ring.placement_agreement import choose_placement
from everwrite.server.replication.protocol.ring.placement_migration import migrate
from everwrite.server.replication.replicator.repair.hand_off import HandOff
from tests.support.bootstrap import BITS, PARTITIONS
from tests.support.placement import PlacedNetwork, PlacedNode
from tests.support.replication import Node

TAGS, PINNED = PlacementRule(BITS), PlacementRule(BITS, [b"jobs:"])
KEYS = [b"%s:%d" % (bucket, number) for bucket in (b"jobs", b"cache") for number in range(30)]
US = ["us-a", "us-b", "us-c"]
NEWCOMER = RingNode("us-d-0", "us-d:1")


class Cluster(PlacedNetwork):
    """`us-d` starts outside of the ring. All nodes but those in `deaf` follow orders."""

    def __init__(self, names: Iterable[str], rule: PlacementRule = TAGS) -> None:
        super().__init__(dict.fromkeys(names, (rule, PlacementState.FINAL)))
        self.deaf: set[str] = set()
        self.wait_filled()
        for key in KEYS:
            partition = rule.partition_of(key, BITS)
            next(n for n in self.nodes.values() if partition in n.replicator.membership.holdings()).set(key, key)
        self._follow()
        self.run(0.5)

    def _follow(self) -> None:
        for name in self.nodes.keys() - self.deaf:
            self.nodes[name].call("follow_pins")
        self.after(1.0, self._follow)

    def _setup(self, node: Node) -> RingSetup:
        assert isinstance(node, PlacedNode)
        if node.name == "us-d":
            return RingSetup(None, PARTITIONS, node.ring_memory, node.votes, node.store)
        return super()._setup(node)

    def pins(self, name: str = "us-a") -> OnlinePins:
        pins = self.nodes[name].replicator.pins
        assert pins is not None
        return pins

    def order(self, pin: bytes = b"jobs:", at: str = "us-a") -> None:
        self.pins(at).order([pin])
        self.nodes[at].call("local_write")

    def change(self, change: Change) -> None:
        """Start `us-d` with the first rule, and have the change accepted."""
        self.starts["us-d"], self.region_of["us-d"] = self.starts["us-a"], "us"
        self.start("us-d")
        request, effects = self.nodes["us-a"].replicator.change_ring(self.now, change)
        self.nodes["us-a"].perform(effects)
        self.run_until(lambda: request.done)

    def settle(self) -> None:
        up = [node for node in self.nodes.values() if node.up]
        self.run_until(lambda: self.nodes["us-a"].ring.target is None, seconds=120.0)
        self.run_until(lambda: not any(node.figures()["leaving"] or node.figures()["purging"] for node in up))

    def rules(self) -> set[PlacementRule]:
        return {node.store.placement for node in self.nodes.values() if node.up}

    def check_keys(self) -> None:
        for node in (node for node in self.nodes.values() if node.up):
            holdings = node.replicator.membership.holdings()
            assert node.keys().keys() == {key for key in KEYS if PINNED.partition_of(key, BITS) in holdings}, node.name


@pytest.mark.slow
def test_no_partition_moves_until_every_region_has_the_pin() -> None:
    cluster = Cluster([*US, "eu-a"])
    cluster.deaf = {"eu-a"}
    cluster.order()
    cluster.run(1.5)
    assert cluster.pins().awaited() == ["eu/eu-a-0"]
    cluster.change(Change(add=(NEWCOMER,)))
    cluster.run(3.0)
    assert not cluster.nodes["us-a"].ring.holdings("us-d-0")
    cluster.deaf = set()
    cluster.settle()
    assert cluster.rules() == {PINNED}
    assert cluster.nodes["us-a"].ring.sharded
    cluster.check_keys()


def test_a_node_that_was_down_adds_the_pin_when_it_connects() -> None:
    cluster = Cluster(US)
    cluster.deaf = {"us-c"}
    late = cluster.nodes["us-c"]
    late.halt()
    cluster.order()
    cluster.run(1.5)
    cluster.nodes["us-b"].restart(crash=True)
    late.restart(crash=True)
    cluster.run(1.5)
    assert cluster.rules() == {PINNED}
    for node in cluster.nodes.values():
        assert not node.errors()
        assert node.store.digest_leaves() == rebuild(late.store)


@pytest.mark.slow
def test_a_node_that_died_before_it_confirmed_can_be_replaced() -> None:
    cluster = Cluster(US)
    cluster.nodes["us-c"].halt()
    cluster.order()
    cluster.run(1.5)
    cluster.change(Change(replace=(("us-c-0", NEWCOMER),)))
    cluster.settle()
    assert (cluster.rules(), cluster.pins().awaited()) == ({PINNED}, [])
    cluster.check_keys()
    # The new node's log still has the marks of its fill, which must not be replayed under another rule.
    cluster.order(b"cache:")
    cluster.run(2.5)
    cluster.nodes["us-d"].restart(crash=True)
    assert cluster.rules() == {PlacementRule(BITS, [b"jobs:", b"cache:"])}
    assert cluster.nodes["us-d"].keys().keys() == set(KEYS)


@pytest.mark.parametrize("slots", [False, True])
def test_concurrent_orders_add_up(slots: bool) -> None:
    cluster = Cluster(["us-a", "eu-a"], PlacementRule(BITS, (), slots))
    cluster.cut("us-a", "eu-a")
    cluster.break_connections("us-a", "eu-a")
    cluster.order(b"jobs:", at="us-a")
    cluster.order(b"cache:", at="eu-a")
    cluster.run(1.5)
    cluster.heal("us-a", "eu-a")
    cluster.run_until(lambda: cluster.rules() == {PlacementRule(BITS, [b"jobs:", b"cache:"], slots)})
    cluster.run_until(lambda: not cluster.pins().awaited())


@pytest.mark.slow
def test_a_survey_holds_moves_back_for_a_while_and_a_late_order_disconnects() -> None:
    cluster = Cluster([*US, "eu-a"])
    assert [cluster.pins(name).prepare(cluster.now) for name in cluster.nodes] == [None] * 4
    cluster.change(Change(add=(NEWCOMER,)))
    assert "region us is rebalancing" in str(cluster.pins().prepare(cluster.now))
    assert cluster.run_until(lambda: bool(cluster.nodes["us-a"].ring.holdings("us-d-0"))) > HOLD_SECONDS - 1
    cluster.settle()
    assert "region us is sharded" in str(cluster.pins("eu-a").prepare(cluster.now))
    cluster.order(at="eu-a")
    cluster.run(4.0)
    assert {name for name, node in cluster.nodes.items() if node.store.placement == PINNED} == {"eu-a"}
    assert not any(peer.receiver or peer.sender for peer in cluster.nodes["eu-a"].replicator.peers)
    assert "pin_failed" in {log.event for log in cluster.nodes["us-a"].logs}


@pytest.mark.slow
def test_a_removed_node_switches_only_once_it_has_dropped_its_keys() -> None:
    cluster = Cluster([*US, "us-e"])
    (surplus,) = surplus_nodes(cluster.nodes["us-a"].ring)
    assert f"ring apply --remove {surplus.name} --wait" in str(cluster.pins().prepare(cluster.now))
    removed = cluster.nodes[surplus.name.removesuffix("-0")]
    staying = next(name for name, node in cluster.nodes.items() if node is not removed)

    def change(wanted: Change) -> None:
        request, effects = cluster.nodes[staying].replicator.change_ring(cluster.now, wanted)
        cluster.nodes[staying].perform(effects)
        cluster.run_until(lambda: request.done)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(HandOff, "ready", lambda _self, _busy: set())
        change(Change(remove=(surplus.name,)))
        cluster.run_until(lambda: surplus.name not in removed.ring.nodes, seconds=120.0)
        assert "still dropping the partitions" in str(cluster.pins(removed.name).prepare(cluster.now))
        cluster.order(at=staying)
        cluster.run(2.5)
        assert (removed.store.placement, cluster.nodes[staying].store.placement) == (TAGS, PINNED)
    cluster.run_until(lambda: cluster.rules() == {PINNED})
    change(Change(add=(surplus,)))
    cluster.settle()
    assert cluster.nodes[staying].ring.sharded
    cluster.check_keys()


def test_settings_may_lack_an_ordered_pin_and_a_migration_removes_it() -> None:
    cluster = Cluster(["us-a"])
    cluster.order()
    cluster.run(1.5)
    node = cluster.nodes["us-a"]
    node.halt()
    choose_placement(NodeConfig(placement="hash-tags", partitions=PARTITIONS), node.store)
    with pytest.raises(ConfigError, match="ask for"):
        choose_placement(NodeConfig(pinned_buckets=("other:",), partitions=PARTITIONS), node.store)
    assert node.store.placement == PINNED
    migrate([node.store], None)
    node.restart(crash=False)
    cluster.run(1.5)
    assert (node.store.placement, ordered_pins(node.store)) == (TAGS, {})

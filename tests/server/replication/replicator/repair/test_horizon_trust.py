"""A region loses the only replica of some partitions, and moves them before another region has restored them."""

import pytest

from everwrite.server.common.placement.plan import Change
from everwrite.server.common.placement.ring import RingNode, initial_ring, partitions_in
from everwrite.server.replication.protocol.ring.membership import RingSetup
from everwrite.server.replication.protocol.settings import ReplicationSettings
from tests.support.bootstrap import PARTITIONS, FillingNetwork, StoreNode

KEYS = [b"key-%d" % number for number in range(50)]
FOUNDERS = ["eu-a", "eu-b", "eu-c", "eu-d", "eu-e"]
STAYING = FOUNDERS[:3]


class TwoRegions(FillingNetwork):
    """Region us is unsharded. Region eu has one replica of each partition."""

    def __init__(self, durability):
        super().__init__(2, 2, settings=ReplicationSettings(collection_interval=1.0))
        self.durability = durability
        self.every(1.0, self.maintain)
        ring = initial_ring("eu", [RingNode(f"{name}-0", f"{name}:1") for name in FOUNDERS], PARTITIONS, 1)
        near = self.ring_setup
        self.ring_setup = lambda node: (
            near(node)
            if node.name in self.members
            else RingSetup(
                ring if node.name in FOUNDERS else None, PARTITIONS, node.ring_memory, node.votes, node.store
            )
        )
        self.region_of.update(dict.fromkeys([*FOUNDERS, "eu-f"], "eu"))
        for number, name in enumerate(FOUNDERS):
            self.start(name, 10 + number, FOUNDERS)
        self.run(15.0)

    def start(self, name, store_id, neighbours):
        peers = [*self.members, *(other for other in neighbours if other != name)]
        self.nodes[name] = StoreNode(self, name, store_id, peers, "test", "eu", durability=self.durability)

    def maintain(self):
        for node in self.alive():
            node.store.set_time(node.clock_ms())
            node.store.maintain()

    def rebalance(self, change):
        node = self.nodes["eu-c"]
        request, effects = node.replicator.change_ring(self.now, change)
        node.perform(effects)
        self.run_until(lambda: request.done and node.ring.target is None)

    def add_to_all(self, member):
        for key in KEYS:
            self.nodes["us-a"].store.set(key).add(member)
        self.nodes["us-a"].call("local_write")
        self.run(10.0)


@pytest.mark.slow
def test_a_crash_that_keeps_the_disk_leaves_no_partition_unverified():
    network = TwoRegions("interval")
    network.add_to_all(b"old")
    network.nodes["us-b"].halt()  # keeps the surveys pending
    crashed = network.nodes["eu-a"]
    assert crashed.store.horizon
    crashed.restart(crash=True)
    network.run(10.0)
    assert crashed.replicator.statistics()["partitions_filled_total"] == crashed.figures()["held"] > 0
    assert not crashed.replicator.membership.unverified


@pytest.mark.parametrize(
    ("heir", "durability"),
    [("a new node", "always"), ("members that restart", "always"), ("members that restart", "interval")],
)
@pytest.mark.soak
def test_keys_that_a_region_has_lost_do_not_count_as_deleted(heir, durability):
    network = TwoRegions(durability)
    network.rebalance(Change(remove=("eu-d-0", "eu-e-0")))
    network.run(40.0)
    for name in ("eu-d", "eu-e"):
        network.nodes[name].halt()
    network.add_to_all(b"old")

    # With an empty disk and the first ring, the streams to eu-a skip the partitions that it had gained.
    network.nodes["eu-a"].halt()
    for other in STAYING[1:]:
        network.cut("eu-a", other)
    network.start("eu-a", 20, STAYING)
    network.run(3.0)
    network.nodes["us-b"].halt()  # keeps the surveys pending
    network.cut("eu-a", "us-a")
    network.break_connections("eu-a", "us-a")
    for other in STAYING[1:]:
        network.heal("eu-a", other)
    network.run(30.0)

    if heir == "a new node":
        network.start("eu-f", 30, STAYING)
        network.run(5.0)
        network.rebalance(Change(replace=(("eu-a-0", RingNode("eu-f-0", "eu-f:1")),)))
    else:
        network.rebalance(Change(remove=("eu-a-0",)))
    heirs = [node for node in network.alive() if node.name.startswith("eu") and node.name != "eu-a"]
    for node in heirs if heir == "members that restart" else ():
        node.restart(crash=True)
    assert 0 < sum(len(node.store.set(key)) for node in heirs for key in KEYS) < len(KEYS)
    network.add_to_all(b"new")

    network.heal("eu-a", "us-a")
    network.nodes["us-b"].boot()
    network.run(90.0)
    for nodes in (heirs, [network.nodes["us-a"]]):
        held = {key: {*node.store.set(key)} for node in nodes for key in KEYS if node.store.set(key)}
        assert held == {key: {b"old", b"new"} for key in KEYS}
    for node in heirs:
        assert not node.replicator.membership.unverified
        assert not node.replicator.membership.filled & partitions_in(node.store.unfilled_partitions(node.ring.bits))

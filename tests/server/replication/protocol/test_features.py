"""When optional features become active and inactive, in a simulated region of three nodes and across regions."""

from __future__ import annotations

from dataclasses import replace

from everwrite.server.common.placement.ring import PARTITIONS, RingNode, initial_ring
from everwrite.server.replication.protocol.features import Feature
from everwrite.server.replication.protocol.membership import RingSetup
from tests.simulation.lease_region import Region
from tests.simulation.leases import LeaseNode
from tests.support.replication import Network, Node, RingMemory


def leased(region: Region) -> list[bool]:
    return [node.leaders.leased for node in region.nodes if node.up]


def restart(region: Region, node: LeaseNode, *, upgraded: bool) -> None:
    node.stop()
    node.upgraded = upgraded
    node.start()
    region.wait(0.5)


def test_a_feature_becomes_active_when_the_last_node_has_it() -> None:
    region = Region(3, old=2)
    restart(region, region.nodes[0], upgraded=True)
    assert leased(region) == [False] * 3
    assert region.incr(region.nodes[0]) == 1
    restart(region, region.nodes[1], upgraded=True)
    assert leased(region) == [True] * 3
    assert region.incr(region.nodes[1]) == 2


def test_a_feature_stays_active_across_a_restart_while_other_nodes_are_down() -> None:
    region = Region(3)
    for node in region.nodes:
        node.crash()
    region.nodes[0].start()
    assert leased(region) == [True]


def test_a_node_that_has_lost_its_file_learns_the_active_features_from_any_peer() -> None:
    region = Region(3)
    region.nodes[0].crash()
    region.nodes[1].features.data = None
    restart(region, region.nodes[1], upgraded=True)
    assert leased(region) == [True, True]


def test_a_downgrade_and_an_upgrade_reach_a_node_that_is_cut_off_from_the_restarted_one() -> None:
    region = Region(3)
    changed, near, far = region.nodes
    restart(region, changed, upgraded=False)
    assert leased(region) == [False] * 3
    region.network.cut(changed, far)
    restart(region, changed, upgraded=True)
    assert leased(region) == [True] * 3
    restart(region, changed, upgraded=False)
    assert leased(region) == [False] * 3
    assert region.incr(near) == 1


class Cluster(Network):
    """Regions of one node each. The `old` ones have no features."""

    def __init__(self, *old: str) -> None:
        super().__init__()
        self.old = set(old)
        self.files: dict[str, RingMemory] = {}
        self.ring_setup = self._setup

    def _setup(self, node: Node) -> RingSetup:
        ring = initial_ring(node.identity.region, [RingNode(node.identity.node)], PARTITIONS, 1)
        setup = RingSetup(ring, storage=node.ring_memory)
        return (
            setup if node.name in self.old else replace(setup, features=self.files.setdefault(node.name, RingMemory()))
        )

    def restart(self, name: str, *, old: bool = False) -> None:
        self.nodes[name].halt()
        self.old = self.old | {name} if old else self.old - {name}
        self.nodes[name].boot()
        self.run(10.0)

    def with_types(self) -> set[str]:
        nodes = self.nodes.values()
        return {node.name for node in nodes if node.up and node.replicator.features.is_active(Feature.REDIS_TYPES)}


def test_new_data_types_wait_for_the_last_node_of_the_last_region() -> None:
    cluster = Cluster("us", "eu", "ap")
    for name, peers in {"us": ["eu"], "eu": ["us", "ap"], "ap": ["eu"]}.items():
        cluster.add(name, peers)
    cluster.run(5.0)
    cluster.restart("us")
    cluster.restart("eu")
    assert cluster.with_types() == set()
    cluster.nodes["ap"].halt()
    cluster.restart("us")
    assert cluster.with_types() == set()
    cluster.restart("ap")
    assert cluster.with_types() == {"us", "eu", "ap"}
    cluster.nodes["ap"].halt()
    cluster.restart("us")
    assert cluster.with_types() == {"us", "eu"}
    cluster.restart("ap", old=True)
    assert cluster.with_types() == set()


def test_a_new_cluster_has_the_new_data_types_before_all_its_regions_have_started() -> None:
    cluster = Cluster("ap")
    cluster.add("us", ["eu", "ap"])
    told: list[tuple[int, bool]] = []
    cluster.nodes["us"].replicator.features.watch(lambda usable, several: told.append((usable, several)))
    assert told == [(Feature.REDIS_TYPES, True)]
    cluster.add("eu", ["us", "ap"])
    cluster.restart("eu")
    assert cluster.with_types() == {"us", "eu"}
    cluster.add("ap", ["us", "eu"])
    cluster.run(30.0)
    assert cluster.with_types() == set()
    assert told[-1] == (0, True)


def test_a_cluster_that_was_new_under_an_earlier_release_waits_for_later_features() -> None:
    cluster = Cluster()
    cluster.add("us", ["eu"])
    features = cluster.nodes["us"].replicator.features
    assert not features.is_active(Feature.STRING_EDITS | Feature.REPLACEMENTS)
    cluster.add("eu", ["us"])
    cluster.run(5.0)
    assert features.is_active(Feature.STRING_EDITS)
    assert features.is_active(Feature.REPLACEMENTS)


def test_a_single_node_has_the_new_data_types_as_soon_as_it_is_upgraded() -> None:
    cluster = Cluster("us")
    cluster.add("us", [])
    cluster.restart("us")
    assert cluster.with_types() == {"us"}


def test_a_node_advertises_only_the_features_that_it_defines() -> None:
    cluster = Cluster()
    cluster.add("us", [])
    assert cluster.nodes["us"].replicator.features.own.bit_count() == len(Feature)


def test_nodes_of_an_earlier_release_lack_a_feature_also_while_they_are_down() -> None:
    region = Region(3, old=1)
    old, _, new = region.nodes

    def lacking() -> list[str]:
        ring = new.replicator.membership.ring
        assert ring is not None
        return new.replicator.features.lacking(Feature.REPLICA_GROUPS, ring.region, [*ring.nodes, "unmet"])

    assert lacking() == [old.identity.node]
    old.crash()
    restart(region, new, upgraded=True)
    assert lacking() == [old.identity.node]
    old.upgraded = True
    old.start()
    region.wait(0.5)
    assert lacking() == []

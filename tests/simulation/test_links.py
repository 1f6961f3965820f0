"""Roles go to the nodes that can fill them: lost links, and a full disk beside a resync."""

from dataclasses import replace
from itertools import product

import pytest

from everwrite.crdt.clock import covers, merge
from everwrite.server.common.settings.node_config import Bucket
from everwrite.server.replication.protocol.settings import ReplicationSettings
from tests.simulation.harness.cluster import ClusterScenario
from tests.simulation.harness.cuts import Cut
from tests.simulation.harness.disks import EngineDisk
from tests.simulation.harness.runner import run_seeds
from tests.simulation.scenarios.links import LinkScenario
from tests.support.link_history import CUTS, FAR_ENDS, POSITIONS, ends_of
from tests.support.sampling import FIRST_SEED, seeds

pytestmark = pytest.mark.slow
SAMPLE = [*product(["home.leader", "away.follower2"], ["both"], ["dropped"]), ("home.leader", "neighbour", "dropped")]


def cluster_of(*sizes):
    """With `-s`, or after a failure, pytest shows its phases and what the nodes have logged."""

    def tell(line):
        if " == " in line or " logs [" in line:
            print(line)

    return type("Sized", (LinkScenario,), {"sizes": (sizes,)})(FIRST_SEED, EngineDisk, tell)


def holder(cluster, role):
    name = cluster.roles()[role]
    return next(node for node in cluster.nodes if node.name == name)


def cluster_and_cut(position, far, how):
    """Two regions of three nodes and a witness, under load."""
    cluster = cluster_of(3, 3)
    cluster.begin()
    regions = {}
    for site, region in ("home", "r0"), ("away", "r1"):
        leader = holder(cluster, f"leader of {region}")
        regions[site] = sorted(cluster.regions[region], key=lambda node: node is not leader)
    node, others = ends_of(position, far, regions, cluster.witness)
    return cluster, Cut([node], others, how)


@pytest.mark.parametrize(
    ("position", "far", "how"),
    [
        pytest.param(*case, marks=() if case in SAMPLE else pytest.mark.soak)
        for case in product(POSITIONS, FAR_ENDS, CUTS)
    ],
)
def test_a_node_without_some_links_stops_nothing(position, far, how):
    cluster, cut = cluster_and_cut(position, far, how)
    cluster.suffer(cut)
    cluster.heal(cut)
    cluster.check()


@pytest.mark.soak
@pytest.mark.parametrize("far", ["both", "neighbour"])
@pytest.mark.parametrize("position", POSITIONS)
def test_roles_stay_under_a_lasting_cut(position, far):
    cluster, cut = cluster_and_cut(position, far, "dropped")
    cluster.suffer(cut)
    roles = cluster.roles()
    for _ in range(4):
        cluster.suffer(cut)
        assert cluster.roles() == roles
    cluster.check()


@pytest.mark.soak
@pytest.mark.parametrize(("how", "down", "up"), [("refused", 1, 1), ("refused", 3, 5), ("dropped", 6, 3)])
@pytest.mark.parametrize("far", ["both", "neighbour"])
@pytest.mark.parametrize("position", POSITIONS)
def test_roles_do_not_follow_a_flapping_link(position, far, how, down, up):
    cluster, cut = cluster_and_cut(position, far, how)
    cluster.flap(cut, down, up)
    cluster.check()


@pytest.mark.soak
@pytest.mark.parametrize("seed", seeds(100, 2))
@pytest.mark.parametrize("mode", ["links", "homes-cut", "global-cut", "serial-cut"])
def test_drawn_cuts_break_no_promise(mode, seed):
    counts = run_seeds(mode, "engine", [seed])
    assert any(counts[f"{how} cuts"] for how in CUTS)


@pytest.mark.parametrize(
    ("sizes", "far"),
    [
        ((3, 1), "region"),
        ((3, 1), "neighbour"),
        *(pytest.param(sizes, "region", marks=pytest.mark.soak) for sizes in ((3, 3), (3, 3, 1))),
    ],
    ids=str,
)
def test_garbage_is_collected_after_a_restart_without_some_links(sizes, far):
    cluster = cluster_of(*sizes)
    ClusterScenario.begin(cluster)
    node, neighbour, _ = cluster.regions["r0"]
    cluster.ask(node, b"SET", b"key", b"before")
    cluster.wait(1)
    Cut([node], cluster.regions["r1"] if far == "region" else [neighbour], "dropped").apply(cluster.network)
    node.crash()
    node.start()
    cluster.wait(10)
    assert node.replicator.has_recovered()
    assert node.is_sound
    cluster.ask(node, b"DEL", b"key")
    deleted = merge(*(each.store.kept_context(b"key") for each in cluster.nodes))
    assert deleted
    cluster.wait(25)
    for each in cluster.nodes:
        assert covers(each.store.horizon, deleted)
        assert not any(report.asked or report.answers for report in each.replicator.monitor.reports.by_place.values())


@pytest.mark.parametrize("how", [pytest.param(how, marks=() if how == "dropped" else pytest.mark.soak) for how in CUTS])
def test_writes_at_one_bypass_a_lost_link_of_a_sharded_region(how):
    shape = {"sizes": ((4,),), "buckets": (Bucket("k:", consistency="ONE"),)}
    cluster = type("Sharded", (ClusterScenario,), shape)(FIRST_SEED, EngineDisk)
    for node in cluster.nodes:
        node.settings = replace(node.settings, anti_entropy_interval=ReplicationSettings().anti_entropy_interval)
    cluster.begin()
    ends = cluster.nodes[:2]
    Cut(ends[:1], ends[1:], how).apply(cluster.network)
    for turn in range(3):
        for node, number in product(ends, range(20)):
            cluster.ask(node, b"SET", f"k:{node.name}:{number}".encode(), b"%d" % turn)
        cluster.wait(20)
        assert cluster.agree()


def test_a_full_leader_does_not_yield_to_a_node_in_a_resync():
    cluster = cluster_of(3)
    ClusterScenario.begin(cluster)
    leader = holder(cluster, "leader of r0")
    away, follower = (node for node in cluster.nodes if node is not leader)
    keys = [b"item:%d" % number for number in range(300)]
    cluster.ask(leader, b"SET", keys[0], b"first")
    cluster.wait(1)
    away.crash()
    for key in keys[1:]:
        cluster.ask(leader, b"SET", key, cluster.random.randbytes(10_000))
    for node in leader, follower:
        node.enter()
        node.store.compact()
        cluster.network.limit((node, away), 100_000)
    away.start()
    cluster.wait(3)

    def is_resyncing():
        senders = (peer.sender for node in (leader, follower) for peer in node.replicator.peers)
        return any(sender is not None and sender.resyncing for sender in senders)

    assert is_resyncing()
    for node in leader, follower:
        node.replica.disk.is_full = True
    replies = []
    for key in keys[1:21]:
        cluster.send(follower, [[b"GET", keys[0]], [b"DEL", key]], replies.append)
        cluster.wait(0.5)
        assert not away.leaders.tenure, "the node in a resync was elected"
    cluster.wait(2)
    assert is_resyncing()
    assert replies == [[b"first", 1]] * 20

"""Purges beside an unsharded region, where only one node follows each log."""

import pytest

from everwrite.crdt.clock import covers
from everwrite.server.common.placement.plan import Change
from everwrite.server.common.placement.ring import RingNode
from tests.server.replication.replicator.repair.test_horizon_trust import FOUNDERS, TwoRegions


def grow(network, role="data"):
    def answer_requests_for_reports():
        for node in network.alive():
            node.store.set_time(node.clock_ms())
            node.perform(node.replicator.expire(network.now, 5)[1])

    network.every(0.5, answer_requests_for_reports)
    network.start("eu-f", 20, FOUNDERS)
    network.rebalance(Change(add=(RingNode("eu-f-0", "eu-f:1", roles=(role,)),)))


def figure(network, name):
    return sum(node.replicator.statistics()[f"partitions_{name}"] for node in network.alive())


@pytest.mark.slow
def test_an_idle_region_purges_and_garbage_collection_resumes():
    network = TwoRegions("always")
    network.add_to_all(b"old")
    grow(network)
    network.run(10.0)
    assert figure(network, "purged_total") == network.nodes["eu-f"].figures()["held"] > 0
    writer = network.nodes["us-a"]
    written = {writer.store.origin: writer.set(b"key", b"new")}
    network.run_until(lambda: covers(writer.store.horizon, written), seconds=60)


@pytest.mark.slow
def test_a_purge_does_not_wait_for_the_fsync_of_a_peer_with_weaker_durability():
    network = TwoRegions("always")
    for name in network.members:
        network.nodes[name].durability = "os"
        network.nodes[name].restart(crash=False)
    network.run(5.0)
    grow(network)
    network.run(10.0)
    assert figure(network, "purged_total") == network.nodes["eu-f"].figures()["held"] > 0


@pytest.mark.slow
@pytest.mark.parametrize("absent", ["us-a", "us-b"])
def test_a_purge_waits_for_a_peer_that_is_down(absent):
    network = TwoRegions("always")
    network.nodes[absent].halt()
    grow(network)
    network.run(10.0)
    assert figure(network, "purging") > 0 == figure(network, "purged_total")
    network.nodes[absent].restart(crash=True)
    network.run_until(lambda: not figure(network, "purging"), seconds=30)


@pytest.mark.slow
def test_a_purge_does_not_wait_for_a_remote_node_without_data():
    network = TwoRegions("always")
    grow(network, "api")
    added = network.join("us-c", FOUNDERS)
    network.change(Change(add=(RingNode("us-c-0", "us-c:1"),)))
    network.run(15.0)
    assert figure(network, "purged_total") == added.figures()["held"] > 0

"""Deletes that were acknowledged stay so, whoever replaces whom and fills from whom."""

from __future__ import annotations

import itertools

import pytest

from everwrite.crdt.clock import covers
from everwrite.crdt.digest import partition_of
from everwrite.crdt.stability import Stability
from everwrite.server.common.placement.plan import Change
from everwrite.server.common.placement.ring import RingNode, initial_ring
from everwrite.server.replication.protocol.ring.membership import RingSetup
from everwrite.server.replication.protocol.settings import ReplicationSettings
from everwrite.server.replication.replicator.cleanup.garbage_collection import Collection
from tests.support.bootstrap import BITS, PARTITIONS, FillingNetwork, StoreNode


def replicas(network: FillingNetwork, key: bytes, *names: str) -> list[StoreNode]:
    """Of these nodes, those that hold a key by the newest ring."""
    ring = max((node.ring for node in network.alive()), key=lambda ring: ring.epoch)
    held = ring.read_set(partition_of(key, BITS))
    return [network.nodes[name] for name in names if network.nodes[name].identity.node in held]


def shown(node: StoreNode, other: StoreNode, key: bytes) -> bool:
    """Whether a read at `node` that asks `other` shows a key."""
    return key in node.store and not (key not in other.store and other.store.answer(node.store.question([key])))


@pytest.mark.slow
def test_a_quorum_has_each_acknowledged_delete_after_a_node_was_replaced() -> None:
    network = FillingNetwork(5, 3)
    coordinator, lagging = network.nodes["us-a"], network.nodes["us-e"]
    others = [node for name, node in network.nodes.items() if name not in ("us-a", "us-e")]
    new = network.join("us-g")
    network.run(2.0)
    keys = [b"k%d" % number for number in range(40)]
    keys = [key for key in keys if len(replicas(network, key, "us-a", "us-e")) == 2]
    for key in keys:
        coordinator.set(key, b"v")
    network.run(1.0)
    assert all(key in lagging.store for key in keys)
    network.cut("us-a", "us-e")
    for key in keys:
        del coordinator.store[key]
    coordinator.call("local_write")
    network.run(0.15)
    deleted_at = coordinator.store.last_timestamp
    acked = {str(peer) for peer in coordinator.replicator.peers if peer.acked[coordinator.store.origin] >= deleted_at}
    assert acked >= {f"us/{node.identity.node}" for node in others}
    compared = [node.replicator.statistics()["partitions_compared_total"] for node in (*others, lagging)]
    coordinator.halt()
    request, effects = others[0].replicator.change_ring(
        network.now, Change(replace=(("us-a-0", RingNode("us-g-0", "us-g:1")),))
    )
    others[0].perform(effects)
    stale: set[bytes] = set()
    checked: set[bytes] = set()

    def check() -> None:
        for key in keys:
            partition = partition_of(key, BITS)
            asked = replicas(network, key, "us-g", "us-e")
            able = [node for node in asked if partition in node.replicator.membership.filled]
            if len(able) == 2:
                checked.add(key)
                if shown(lagging, new, key) or shown(new, lagging, key):
                    stale.add(key)

    network.every(0.01, check)
    network.run_until(lambda: network.settled() and request.done, seconds=120.0)
    assert checked
    assert not stale
    network.run(2.0)
    assert not [key for node, key in itertools.product(network.alive(), keys) if key in node.store]
    # Those that the dead node has left behind compare what they had in common with it, without waiting for it.
    now = [node.replicator.statistics()["partitions_compared_total"] for node in (*others, lagging)]
    assert sum(now) > sum(compared)


@pytest.mark.slow
@pytest.mark.parametrize("restarts", [pytest.param(False, marks=pytest.mark.slow), True])
def test_a_log_that_arrives_after_the_fill_does_not_resurrect_collected_keys(restarts, monkeypatch) -> None:
    # Sharded, so that no neighbour passes the remote log on to a node that is not in the ring.
    network = FillingNetwork(3, 2, settings=ReplicationSettings(collection_interval=1.0))
    far_ring = initial_ring("eu", [RingNode("eu-a-0", "eu-a:1")], PARTITIONS, 1)
    setup = network.ring_setup
    network.ring_setup = lambda node: (
        RingSetup(far_ring, PARTITIONS, node.ring_memory, node.votes, node.store)
        if node.name == "eu-a"
        else setup(node)
    )
    network.region_of["eu-a"] = "eu"
    far = network.nodes["eu-a"] = StoreNode(network, "eu-a", 9, network.members, "test", "eu")
    # Once it has collected too, it sends states instead of its log.
    monkeypatch.setattr(far.store, "collect", lambda *_, **__: Stability())
    network.run(2.0)
    deleted = [b"deleted-%d" % number for number in range(20)]
    kept = [b"kept-%d" % number for number in range(20)]
    for key in deleted + kept:
        far.set(key, b"v")
    far.store.system_set(b"example", b"only in the log")
    network.run(1.0)
    members = [network.nodes[name] for name in network.members]
    tombstones = {}
    for key in deleted:
        deleter = next(node for node in members if key in node.store)
        del deleter.store[key]
        tombstones[deleter.store.origin] = deleter.store.last_timestamp
        deleter.call("local_write")
    network.run(1.0)
    # Nodes report their positions only after a change of their own keys.
    for key in kept[10:]:
        far.set(key, b"again")
    network.run_until(lambda: all(covers(node.store.horizon, tombstones) for node in members))

    new = network.join("us-d")
    network.cut("us-d", "eu-a")
    network.change(Change(add=(RingNode("us-d-0", "us-d:1"),)))
    network.run_until(lambda: new.figures()["filled"] > 0 and new.ring.target is None)
    if restarts:
        new.restart(crash=True)
    network.heal("us-d", "eu-a")
    resurrected: set[bytes] = set()

    def has_the_log() -> bool:
        resurrected.update(key for key in deleted if key in new.store)
        return covers(new.store.applied, {far.store.origin: far.store.last_timestamp})

    network.run_until(has_the_log)
    assert not resurrected
    assert new.keys().keys() == {key for key in kept if partition_of(key, BITS) in new.ring.holdings("us-d-0")}
    assert new.store.system_get(b"example") == b"only in the log"


def test_a_new_region_does_not_collect_keys_that_the_logs_have_skipped(monkeypatch) -> None:
    network = FillingNetwork(2, 1, settings=ReplicationSettings(collection_interval=1.0))
    with monkeypatch.context() as patch:
        # A node that has collected sends states instead of its log.
        patch.setattr(Collection, "_collect", lambda *_: Stability())
        written = network.write(20, b"key")
        network.join("us-c")
        network.change(Change(add=(RingNode("us-c-0", "us-c:1"),)))
        network.run(1.0)
        network.settle()
        far_ring = initial_ring("eu", [RingNode("eu-a-0", "eu-a:1")], PARTITIONS, 1)
        network.ring_setup = lambda node: RingSetup(far_ring, PARTITIONS, node.ring_memory, node.votes, node.store)
        network.region_of["eu-a"] = "eu"
        far = network.nodes["eu-a"] = StoreNode(network, "eu-a", 9, network.members, "test", "eu")
        network.run(1.0)
    for key in (b"later-%d" % number for number in range(10)):
        far.set(key, b"v")
        written[key] = b"v"
    author = network.nodes["us-a"].store.origin
    network.run_until(lambda: author in far.store.horizon)
    far.replicator.filling.request_survey()
    network.run_until(lambda: far.replicator.filling.survey_left() is None)
    network.check(written)

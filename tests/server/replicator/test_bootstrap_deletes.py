"""Deletes that were acknowledged stay so, whoever replaces whom and fills from whom."""

from __future__ import annotations

import itertools

from everwrite.crdt.digest import partition_of
from everwrite.server.placement.plan import Change
from everwrite.server.placement.ring import RingNode
from tests.support.bootstrap import BITS, FillingNetwork, StoreNode


def replicas(network: FillingNetwork, key: bytes, *names: str) -> list[StoreNode]:
    """Of these nodes, those that hold a key by the newest ring."""
    ring = max((node.ring for node in network.alive()), key=lambda ring: ring.epoch)
    held = ring.read_set(partition_of(key, BITS))
    return [network.nodes[name] for name in names if network.nodes[name].identity.node in held]


def shown(node: StoreNode, other: StoreNode, key: bytes) -> bool:
    """Whether a read at `node` that asks `other` shows a key."""
    return key in node.store and not (key not in other.store and other.store.answer(node.store.question([key])))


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

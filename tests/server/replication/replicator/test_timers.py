"""An idle node skips most reviews, but keeps its heartbeats and its failure detection."""

from __future__ import annotations

from itertools import pairwise

import pytest

from everwrite.server.replication.protocol.wire.messages import Heartbeat
from everwrite.server.replication.replicator.timers import IDLE_AFTER_SECONDS
from tests.support.replication import Node, messages, one_region


def record_reviews(node: Node) -> list[float]:
    times: list[float] = []
    tick = node.replicator.filling.tick
    node.replicator.filling.tick = lambda now, detours: (times.append(now), tick(now, detours))
    return times


def test_an_idle_node_sends_every_heartbeat_and_reviews_once_a_second() -> None:
    network, [a, _, _] = one_region(3)
    network.run(IDLE_AFTER_SECONDS + 2)
    reviews, before = record_reviews(a), len(messages(a, Heartbeat))
    network.run(4)
    beats = sorted({at for at, *_ in messages(a, Heartbeat)[before:]})
    assert len(beats) >= 19
    assert max(later - earlier for earlier, later in pairwise(beats)) < 0.201
    assert 3 <= len(reviews) <= 5


def test_a_changed_part_ends_idleness_but_a_write_does_not() -> None:
    network, [a, b, c] = one_region(3)
    network.run(IDLE_AFTER_SECONDS + 2)
    changed, written = record_reviews(c), record_reviews(b)
    c.call("part_changed")
    assert changed == [network.now]
    a.set(b"key", b"value")
    network.run(1)
    assert b.store.applied[a.store.origin] == a.store.applied[a.store.origin]
    assert len(written) <= 3 < len(changed)


@pytest.mark.sample(default=1)
@pytest.mark.parametrize("writer", range(3))
def test_a_write_that_was_not_announced_leaves_with_the_next_heartbeat(writer: int) -> None:
    network, nodes = one_region(3)
    network.run(IDLE_AFTER_SECONDS + 60)
    store = nodes[writer].store
    store.system_set(b"entry", b"value")
    network.run(0.4)
    assert [each.store.system_get(b"entry") for each in nodes] == [b"value"] * 3


def test_an_idle_node_suspects_a_silent_peer_as_soon_as_a_busy_one() -> None:
    def seconds_to_suspicion(*, busy: bool) -> float:
        network, [a, b, _] = one_region(3)
        for _ in range(10):
            if busy:
                a.set(b"key", b"value")
            network.run(0.5)
        network.cut(a.name, b.name)
        last_heard = next(peer for peer in a.replicator.peers if peer.address == b.name).receiver.session.heard_at
        network.run_until(lambda: a.region[-1].living == 2)
        return network.now - last_heard

    assert seconds_to_suspicion(busy=False) == pytest.approx(seconds_to_suspicion(busy=True), abs=0.05)

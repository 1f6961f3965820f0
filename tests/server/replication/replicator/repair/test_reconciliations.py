"""Reconciliations as messages between nodes: they wait where they have to, leave room, and begin again."""

from __future__ import annotations

import random
from collections.abc import Generator
from unittest import mock

import pytest

from everwrite.api.database import open_database
from everwrite.reconcile import Initiator, Responder
from everwrite.server.common.placement.ring import RingNode, initial_ring
from everwrite.server.replication.protocol.ring.membership import RingSetup
from everwrite.server.replication.protocol.sender import Sender
from everwrite.server.replication.protocol.settings import ReplicationSettings
from everwrite.server.replication.protocol.wire.messages import Reconcile, Reconciling
from everwrite.server.replication.replicator.background_pace import SLOWDOWN_IDLE, BackgroundPace
from everwrite.server.replication.replicator.repair import backlog_waits
from tests.support.bootstrap import PARTITIONS, FillingNetwork, StoreNode
from tests.support.native import MemoryFiles
from tests.support.replication import messages

OFTEN = ReplicationSettings(anti_entropy_interval=2.0)


def pair(settings: ReplicationSettings) -> tuple[FillingNetwork, StoreNode, StoreNode]:
    network = FillingNetwork(2, 2, settings=settings)
    network.run(1.0)
    return network, network.nodes["us-a"], network.nodes["us-b"]


def add_states(node: StoreNode, keys: int, size: int) -> None:
    """Let a node hold keys that are in nobody's log, as those of a node that is gone."""
    with open_database("/data", "os", files=MemoryFiles(), background=False, now_ms=node.clock_ms()) as gone:
        random_bytes = random.Random(keys).randbytes
        for number in range(keys):
            gone[b"key-%d" % number] = random_bytes(size)
        question = node.store.question([b"key-%d" % number for number in range(keys)])
        node.store.join_states(gone.answer(question))


def sender_to(node: StoreNode) -> Sender:
    link = next(peer.sender for peer in node.replicator.peers)
    assert link is not None
    return link


def equal(one: StoreNode, other: StoreNode) -> bool:
    return bool(one.store.digest() == other.store.digest())


def test_replicas_compare_at_intervals_and_mend_what_differs() -> None:
    network, one, other = pair(OFTEN)
    add_states(other, 100, 10)
    assert not equal(one, other)
    network.run_until(lambda: equal(one, other), seconds=4.0)
    assert one.replicator.statistics()["reconciliation_keys"] == 100
    assert other.replicator.statistics()["reconciliation_keys"] == 0, "one of a pair asks"
    before = one.figures()["bytes_moved"]
    network.run(6.0)
    assert one.figures()["bytes_moved"] - before < 1000, "what is equal costs next to nothing"


@pytest.mark.slow
@pytest.mark.parametrize("stops", [False, True])
def test_many_keys_are_looked_at_in_portions(stops: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    # A report that is in flight after a pause would postpone a job, which counts as unfinished too.
    monkeypatch.setattr(backlog_waits, "BACKLOG_MS", 60_000)
    network, one, other = pair(OFTEN)
    add_states(other, 5000, 10)
    events = 0

    def done() -> bool:
        nonlocal events
        events += other.replicator.statistics()["reconciliations_working"]
        if stops and events == 3:
            # It has to begin again: what was asked isn't held any more.
            reconciliations = other.replicator.filling.reconciliations
            with mock.patch.object(reconciliations, "_holds", return_value=False):
                reconciliations.drop_unheld()
            other.call("timer")
            events += 1
        return equal(one, other)

    network.run_until(done, seconds=10.0)
    assert events >= 5, "5,000 keys in fewer than so many portions"
    assert one.replicator.statistics()["reconciliations_unfinished"] == (1 if stops else 0)
    assert one.replicator.statistics()["reconciliations_working"] == 0


@pytest.mark.slow
def test_portions_have_a_bounded_share_of_the_time_however_much_happens(monkeypatch: pytest.MonkeyPatch) -> None:
    network, one, other = pair(OFTEN)
    add_states(other, 5000, 10)
    portions = 0
    begin = Responder.portions

    def counted(responder: Responder, data: bytes) -> Generator[None, None, bytes]:
        nonlocal portions
        work = begin(responder, data)
        while True:
            portions += 1
            try:
                next(work)
            except StopIteration as end:
                return bytes(end.value)
            yield

    monkeypatch.setattr(Responder, "portions", counted)
    network.run_until(lambda: other.replicator.statistics()["reconciliations_working"] > 0)
    before = portions
    for _ in range(20):
        other.call("local_write")
        other.call("timer")
    assert portions - before <= 1
    network.run_until(lambda: equal(one, other), seconds=10.0)


def test_the_pace_follows_the_99th_percentile_of_the_last_requests() -> None:
    counts = [0, 0]
    pace, found = BackgroundPace(lambda: ((0.01,), {"write": counts})), []
    for second, slow in enumerate((10, 11, 11, 11, 500, 10, 0, 0, 0)):
        counts[:] = counts[0] + 1000 - slow, counts[1] + slow
        found.append(pace.slowdown(second))
    assert found == [1, 2, 4, 8, 8, 4, 2, 1, 1]


def test_the_pace_is_highest_without_requests() -> None:
    counts = [0, 0]
    pace = BackgroundPace(lambda: ((0.01,), {"read": counts}))
    assert pace.slowdown(0) == SLOWDOWN_IDLE
    counts[0] = 1
    assert pace.slowdown(1) == 1
    assert pace.slowdown(2) == SLOWDOWN_IDLE


@pytest.mark.slow
def test_they_hold_back_while_requests_are_slow_and_end_all_the_same() -> None:
    def virtual_seconds(*, crowded: bool) -> float:
        network, one, other = pair(OFTEN)
        add_states(other, 5000, 10)
        other.replicator.filling.reconciliations.pace = BackgroundPace(crowded=lambda: crowded)
        network.run_until(lambda: equal(one, other), seconds=10.0)
        return network.now

    assert virtual_seconds(crowded=True) > virtual_seconds(crowded=False)


@pytest.mark.slow
def test_they_leave_room_for_other_traffic() -> None:
    rate = 1 << 20
    network, one, other = pair(ReplicationSettings(anti_entropy_interval=2.0, reconcile_bytes_per_second=rate))
    add_states(other, 600, 10_000)
    network.run_until(lambda: one.figures()["reconciliations"] > 0)
    seconds = network.run_until(lambda: equal(one, other), seconds=60.0)
    assert seconds > 3.0, "6 MB went faster than 1 MiB a second, give or take a message and both sides' parts"
    network.run(1.0)
    assert all(len(message.payload) < 3 << 20 for _, message in messages(other, Reconciling))  # type: ignore[union-attr]


@pytest.mark.soak
def test_a_repair_and_the_log_share_the_limit_of_a_link() -> None:
    rate = 1 << 20
    network = FillingNetwork(1, 1, settings=ReplicationSettings(link_bytes_per_second=rate))
    ring = initial_ring("eu", [RingNode("eu-a-0")], PARTITIONS, 1)
    network.ring_setup = lambda node: RingSetup(ring, PARTITIONS, database=node.store)
    network.region_of["eu-a"] = "eu"
    network.heal("eu-a", "us-a", 0.001)
    us = network.nodes["us-a"]
    eu = network.nodes["eu-a"] = StoreNode(network, "eu-a", 2, ["us-a"], "test", "eu")
    network.run(1.0)
    us.store.set_time(us.clock_ms())
    add_states(us, 1500, 10_000)
    for number in range(1500):
        us.set(b"logged-%d" % number, random.Random(number).randbytes(10_000))
    assert eu.replicator.filling.repair(dry_run=False, thorough=False)
    network.run(10.0)
    assert 8 * rate < sender_to(us).session.bytes_sent < 12 * rate
    assert 3 * rate < us.figures()["bytes_moved"] < 8 * rate, "half, and a message, and what was received"
    network.run_until(lambda: equal(us, eu), seconds=60.0)


def test_one_that_a_lost_link_ends_is_begun_again() -> None:
    network, one, other = pair(ReplicationSettings(anti_entropy_interval=2.0, reconcile_bytes_per_second=1 << 20))
    add_states(other, 300, 10_000)
    network.run_until(lambda: one.figures()["reconciliations"] > 0)
    network.run(0.1)
    network.break_connections("us-a", "us-b")
    assert one.replicator.statistics()["reconciliations_unfinished"] == 1
    network.run_until(lambda: equal(one, other), seconds=30.0)


@pytest.mark.slow
def test_who_is_asked_waits_until_it_is_far_enough() -> None:
    network, one, other = pair(ReplicationSettings())
    reconciliations = one.replicator.filling.reconciliations
    ahead = other.store.last_timestamp + (1000 << 16)
    question = Reconcile(7, Initiator(other.store).start(), {other.store.origin: ahead})
    reconciliations.take_question(network.now, sender_to(one), question)
    network.run(0.5)
    assert not messages(one, Reconciling)
    network.run(1.0)
    other.set(b"key", b"value")
    network.run(0.5)
    [(_, answer)] = messages(one, Reconciling)
    assert isinstance(answer, Reconciling)
    assert answer.number == 7
    assert answer.payload


def test_who_does_not_get_far_enough_says_so() -> None:
    network, one, other = pair(ReplicationSettings())
    reconciliations = one.replicator.filling.reconciliations
    question = Reconcile(7, Initiator(other.store).start(), {other.store.origin: 1 << 63})
    reconciliations.take_question(network.now, sender_to(one), question)
    one.call("timer")
    network.run(4.9)
    assert not messages(one, Reconciling)
    network.run(0.3)
    assert [message for _, message in messages(one, Reconciling)] == [Reconciling(7, b"")]
    assert one.replicator.statistics()["reconciliations_refused"] == 1

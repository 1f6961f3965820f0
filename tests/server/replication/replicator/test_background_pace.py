"""Backlogs yield to requests, and still outrun the writes."""

from __future__ import annotations

import random

import pytest

from everwrite.server.replication.protocol.sender import Sender
from everwrite.server.replication.replicator.background_pace import SPEEDUP_MAX, STEP_INTERVAL, BackgroundPace, Throttle
from tests.server.replication.replicator.test_atomic_visibility import Bank
from tests.support.bootstrap import FillingNetwork

SLOW_PAUSE = 4 * STEP_INTERVAL


def slow_pace() -> BackgroundPace:
    pace = BackgroundPace(crowded=lambda: True)
    for second in range(-4, 0):
        pace.slowdown(second)
    return pace


def test_an_idle_node_takes_full_steps_without_pauses() -> None:
    throttle = Throttle(BackgroundPace(), lambda: 0, 10, 1000, lead=1)
    assert (throttle.begin_step(5), throttle.end_step(5, 1000)) == (1000, 5)


def test_batches_wait_for_the_indexes_of_their_node_and_of_a_leader() -> None:
    gateway, other = BackgroundPace(), BackgroundPace()

    def waits(now: float, *, lags: bool, leads: bool) -> bool:
        other.note_indexing(lags=lags, leads=leads)
        assert other.awaits_indexes() == lags
        gateway.note_neighbour(now, "other", other.announced(now, of_region=False))
        gateway.announced(now, of_region=False)
        return gateway.awaits_indexes()

    assert not waits(0, lags=True, leads=False)
    assert waits(1, lags=True, leads=True)
    assert not waits(2, lags=False, leads=True)
    assert waits(3, lags=True, leads=True)
    gateway.announced(5, of_region=False)
    assert not gateway.awaits_indexes(), "a silent leader holds nothing back"


def test_a_follower_yields_while_it_gets_writes() -> None:
    written = 0
    throttle = Throttle(BackgroundPace(), lambda: written, 10, 1000, lead=1)
    written = 5
    assert (throttle.begin_step(0), throttle.end_step(0, 10)) == (10, STEP_INTERVAL / 2)
    assert throttle.begin_step(1) == 1000


def test_backlogs_share_one_budget_and_earn_nothing_by_their_own_writes() -> None:
    pace, written, found = slow_pace(), [0], []
    for _ in range(3):
        throttle = Throttle(pace, lambda: written[0], 10, 1000, lead=1)
        size = throttle.begin_step(0)
        written[0] += 500
        found.append(throttle.end_step(0, size) / SLOW_PAUSE)
        assert throttle.begin_step(0) == 10
    assert found == pytest.approx([1, 2, 3])


def test_a_sender_slows_down_at_once_for_its_receiver_and_speeds_up_gradually() -> None:
    throttle, pauses = Throttle(BackgroundPace(), lambda: 0, 10, 1000, lead=1), []
    for announced in (1, 8, 1, 0):
        throttle.note_receiver(announced)
        pauses.append(throttle.end_step(5, throttle.begin_step(5)) - 5)
    assert pauses == pytest.approx([STEP_INTERVAL, SLOW_PAUSE, SLOW_PAUSE / SPEEDUP_MAX, 0])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("busy", "cut"),
    [(None, False), ("b2", True), *(pytest.param(name, False, marks=pytest.mark.soak) for name in ("b0", "b1"))],
)
def test_a_backlog_yields_to_the_requests_at_any_node_of_the_receiving_region(busy: str | None, cut: bool) -> None:
    bank = Bank(1, 3)
    sender, receivers = bank.all[0], bank.of("b")
    for node in bank.all:
        node.replicator.set_pace(slow_pace() if node.name == busy else BackgroundPace())
    bank.set_delay("a", "b", None)
    for node in receivers:
        bank.break_connections(sender.name, node.name)
    for number in range(1000):
        sender.db[b"%d" % number] = random.Random(number).randbytes(12_000)
    if cut:
        sender.db.compact(keep_log=False)
    bank.run(1.0)
    bank.set_delay("a", "b", 0.001)
    bank.run_until(lambda: any(len(node.db) for node in receivers), seconds=30.0)
    seconds = bank.run_until(lambda: any(len(node.db) == 1000 for node in receivers), seconds=30.0)
    assert (seconds > 1.2) == (busy is not None), seconds


@pytest.mark.slow
@pytest.mark.parametrize("cut", [False, True])
def test_the_backlogs_of_two_regions_do_not_speed_each_other_up(cut: bool) -> None:
    bank = Bank(1, 1)
    bank.set_delay("a", "b", None)
    bank.break_connections("a0", "b0")
    for node in bank.all:
        node.replicator.set_pace(slow_pace())
        for number in range(1000):
            node.db[f"{node.name}:{number}".encode()] = random.Random(number).randbytes(12_000)
        if cut:
            node.db.compact(keep_log=False)
    bank.run(10.0)
    bank.set_delay("a", "b", 0.001)
    bank.run_until(lambda: all(len(node.db) > 1000 for node in bank.all), seconds=30.0)
    assert bank.run_until(lambda: any(len(node.db) == 2000 for node in bank.all), seconds=30.0) > 1.2


@pytest.mark.parametrize("rate", [0, 1000, 100_000, 400_000])
def test_a_backlog_shrinks_at_any_write_rate(rate: int) -> None:
    now, done = 0.0, 0
    throttle = Throttle(slow_pace(), lambda: int(rate * now), 10, 1000, lead=2)
    while now < 2:
        done += (size := throttle.begin_step(now))
        now = max(throttle.end_step(now, size), now + 0.001)
    assert 1.99 * rate < done / now <= 2 * rate + 11 / SLOW_PAUSE


@pytest.mark.slow
@pytest.mark.parametrize(
    ("busy", "awaited", "paced"), [(True, False, True), (True, True, False), (False, False, False)]
)
def test_a_busy_node_sends_its_backlog_in_small_steps_unless_a_quorum_waits(
    busy: bool, awaited: bool, paced: bool
) -> None:
    network = FillingNetwork(2, 2)
    one, other = network.alive()
    one.replicator.set_pace(slow_pace() if busy else BackgroundPace())
    other.halt()
    network.run(1)
    for number in range(1000):
        one.store[b"%d" % number] = random.Random(number).randbytes(6000)
    other.boot()

    def sender() -> Sender | None:
        return next(iter(one.replicator.peers)).sender

    if awaited:
        network.every(0.005, lambda: one.call("local_write"))
    network.run_until(lambda: other.store.key_count() == 1000)
    assert (link := sender()) is not None
    assert (link.batches > 70) == paced, link.batches


@pytest.mark.slow
def test_a_quorum_ends_the_pause_of_a_backlog() -> None:
    network, pace = FillingNetwork(2, 2), slow_pace()
    one, other = network.alive()
    pace.reserve(0, 1e12)
    one.replicator.set_pace(pace)
    other.halt()
    network.run(1)
    for number in range(500):
        one.store[b"%d" % number] = random.Random(number).randbytes(6000)
    other.boot()
    network.run_until(lambda: other.store.key_count() > 0)
    network.run(0.2)
    assert other.store.key_count() < 500
    one.call("local_write")
    network.run(0.5)
    assert other.store.key_count() == 500

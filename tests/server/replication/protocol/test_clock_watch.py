"""Which clock steps a node follows, and when it refuses writes."""

from __future__ import annotations

import pytest

from everwrite.replica.store import clock_of
from everwrite.server.replication.protocol.clock_watch import EVIDENCE_MS, ClockWatch
from everwrite.server.replication.protocol.protocol import Identity
from everwrite.server.replication.protocol.wire.messages import Goodbye, Heartbeat, Hello
from tests.support.stores import open_store

NOW_MS = 1_700_000_000_000
STEP_MS = 8 * 3_600_000


class Watched:
    """A node of the region `a`. A peer's name is its region and a digit."""

    def __init__(self, *, has_peers: bool = True) -> None:
        self.store = open_store(1, now_ms=NOW_MS)
        self.clock = clock_of(self.store)
        self.watch = ClockWatch(self.clock, "a", lambda: has_peers)
        self.at(0)

    def at(self, elapsed_ms: int, step_ms: int = 0) -> None:
        self.elapsed_ms = elapsed_ms
        self.clock.simulate(NOW_MS + elapsed_ms + step_ms, elapsed_ms)
        self.watch.check()

    def heartbeat(self, peer: str, off_ms: int = 0, held_step_ms: int = 0) -> None:
        now_ms = NOW_MS + self.elapsed_ms + off_ms
        system_ms = now_ms + held_step_ms if held_step_ms else 0
        self.watch.heard(Identity("test", peer[0], peer), Heartbeat(now_ms, 0, 0, True, (), system_ms))

    def refused_by(self, peer: str) -> None:
        self.watch.heard(Identity("test", peer[0], peer), Goodbye("clock_drift", ""))


@pytest.mark.parametrize("step_ms", [STEP_MS, -STEP_MS])
@pytest.mark.parametrize(
    ("confirm", "contradict", "followed"),
    [
        ("", "", False),
        ("", "b1", False),
        ("b1", "", True),
        ("a1 a2", "", True),
        ("a1", "a2", False),
        ("a1 a2", "b1", False),
        ("b1 c1", "a1 a2", True),
        ("b1 b2", "b3", True),
    ],
)
def test_a_step_is_followed_when_most_regions_confirm_it(
    confirm: str, contradict: str, followed: bool, step_ms: int
) -> None:
    node = Watched()
    for peer in contradict.split():
        node.heartbeat(peer)
    for peer in confirm.split():
        node.heartbeat(peer, step_ms)
    node.at(1000, step_ms)
    assert node.store.now_ms() == NOW_MS + 1000 + (step_ms if followed else 0)
    assert node.watch.step_ms == (0 if followed else step_ms)


def test_a_step_of_the_whole_cluster_is_followed() -> None:
    node = Watched()
    node.heartbeat("b1")
    node.at(1000, STEP_MS)
    assert node.watch.unconfirmed_ms() == NOW_MS + 1000 + STEP_MS
    node.heartbeat("b1", held_step_ms=STEP_MS)
    assert node.store.now_ms() == NOW_MS + 1000 + STEP_MS
    assert node.watch.unconfirmed_ms() == 0


def test_nodes_that_refuse_each_other_confirm_a_step_by_their_hellos() -> None:
    node = Watched()
    node.at(0, STEP_MS)
    hello = Hello(1, "test", "b", "b1", 2, 2 << 16, NOW_MS - 60_000, {}, system_ms=NOW_MS + STEP_MS)
    node.watch.heard(Identity("test", "b", "b1"), hello)
    assert node.store.now_ms() == NOW_MS + STEP_MS


def test_old_readings_and_unrelated_times_confirm_nothing() -> None:
    node = Watched()
    node.heartbeat("b1", STEP_MS)
    node.at(EVIDENCE_MS + 1, STEP_MS)
    node.heartbeat("c1", STEP_MS - 60_000)
    assert node.watch.step_ms == STEP_MS


def test_a_held_step_is_reported_once_and_the_node_keeps_serving(caplog: pytest.LogCaptureFixture) -> None:
    node = Watched()
    node.at(1000, STEP_MS)
    node.at(2000, STEP_MS)
    assert caplog.text.count("event=clock_step_held") == 1
    assert "stepped by +28800.0 s" in node.watch.health_reasons()[0]
    assert (node.watch.ready_reasons(), node.watch.write_refusal()) == ([], "")
    node.at(3000)
    assert node.watch.health_reasons() == []


@pytest.mark.parametrize("has_peers", [True, False])
def test_a_node_that_is_ahead_is_not_ready_until_the_wall_clock_catches_up(
    has_peers: bool, caplog: pytest.LogCaptureFixture
) -> None:
    node = Watched(has_peers=has_peers)
    node.store.set_time(NOW_MS + STEP_MS)
    node.store[b"key"] = b"1"
    node.at(0)
    assert "event=clock_ahead" in caplog.text
    assert "28800.0 s ahead" in node.watch.ready_reasons()[0]
    assert bool(node.watch.write_refusal()) == has_peers
    assert node.watch.statistics() == {"clock_ahead_ms": STEP_MS, "clock_step_ms": 0, "clock_refuses_writes": has_peers}
    node.at(STEP_MS - 500)
    assert (node.watch.ready_reasons(), node.watch.write_refusal()) == ([], "")


@pytest.mark.parametrize(
    ("refuse", "accept", "outvoted"),
    [("b1", "", False), ("b1 b2 b3", "", False), ("b1 c1", "", True), ("a1 a2", "", True), ("a1", "a2", False)],
)
def test_a_node_that_most_regions_refuse_takes_no_writes(refuse: str, accept: str, outvoted: bool) -> None:
    node = Watched()
    for peer in accept.split():
        node.heartbeat(peer)
    for peer in refuse.split():
        node.refused_by(peer)
    assert bool(node.watch.write_refusal()) == bool(node.watch.ready_reasons()) == outvoted
    node.at(EVIDENCE_MS + 1)
    assert node.watch.write_refusal() == ""

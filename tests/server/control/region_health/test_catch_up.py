"""Whether a node knows what it lacks of what others had, and gets it also when nobody sends it."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from everwrite.server.control.region_health.catch_up import (
    PASSES_MAX,
    PATIENCE_SECONDS,
    STUCK_SECONDS,
    Agreement,
    Arrears,
)
from everwrite.server.control.region_health.health import Finding, Health, HealthReport, State

OWN, US, EU = 1 << 16 | 1, 2 << 16 | 1, 3 << 16 | 1


class Comparison:
    """As `Repairs`: one that was begun goes on until `running` is unset."""

    def __init__(self) -> None:
        self.begun = 0
        self.running = False
        self.left = 256
        self.keys = self.postponed = 0
        self.gone = frozenset[str]()
        self.cut_short = set()

    def begin(self) -> bool:
        self.begun += 1
        self.cut_short = set()
        self.running = True
        return True

    def cancel(self) -> None:
        self.running = False

    def result(self) -> tuple[dict[str, frozenset[int]], int] | None:
        return None if self.running else ({}, self.keys)

    def broken_off(self) -> frozenset[str]:
        return self.gone


class Store:
    """What there is of each log, and the names of who writes them."""

    origin = OWN

    def __init__(self) -> None:
        self.applied = {OWN: 5}

    def system_items(self, _prefix: bytes) -> list[tuple[bytes, bytes]]:
        names = {US: "us", EU: "eu"}
        return [
            (b"origin/%016x" % origin, msgspec.msgpack.encode({"region": region, "node": f"{region}-0"}))
            for origin, region in names.items()
        ]


def peer(region: str, origin: int, connection: int, applied: dict[int, int]) -> Any:
    """One that is connected, and has said how far it has each log."""
    session = SimpleNamespace(connection=connection, hello=SimpleNamespace(applied=applied))
    receiver = SimpleNamespace(session=session, resyncing=False)
    return SimpleNamespace(region=region, origin=origin, receiver=receiver, sender=None)


def arrears(peers: list[Any]) -> tuple[Arrears, Any, Comparison]:
    store, comparison = Store(), Comparison()
    replicator: Any = SimpleNamespace(peers=peers, filling=SimpleNamespace(catching_up=comparison))
    return Arrears(store, replicator, comparison.begin), store, comparison  # type: ignore[arg-type]


def test_a_node_waits_for_the_logs_of_those_it_is_connected_with() -> None:
    peers = [peer("us", US, 1, {US: 100}), peer("eu", EU, 2, {US: 90, EU: 50})]
    node, store, comparison = arrears(peers)
    assert node.look(0.0) == ("eu", "us")
    store.applied |= {EU: 50}
    assert node.look(60.0) == ("us",)
    store.applied |= {US: 100}
    assert node.look(61.0) == ()
    peers[0] = peer("us", US, 3, {US: 130})
    assert node.look(62.0) == ("us",), "it has connected anew"
    assert comparison.begun == 0


def test_what_nobody_sends_is_got_by_a_comparison_with_those_who_have_it() -> None:
    node, store, comparison = arrears([peer("eu", EU, 2, {US: 90, EU: 50})])
    store.applied |= {EU: 50}
    assert [node.look(at) for at in (0.0, 4.0)] == [("us",)] * 2
    assert comparison.begun == 0
    assert [node.look(at) for at in (6.0, 30.0)] == [("us",)] * 2
    comparison.running = False
    assert node.look(31.0) == ("us",), "its neighbours are to get it, too"
    comparison.running = False
    assert node.look(32.0) == ()
    assert comparison.begun == 2


def test_a_comparison_brings_nothing_from_a_region_that_it_has_left_out() -> None:
    node, _, comparison = arrears([peer("eu", EU, 2, {US: 90})])
    assert node.look(0.0) == node.look(6.0) == ("us",)
    for at in 7.0, 8.0:
        comparison.cut_short = {"eu"}
        comparison.running = False
        assert node.look(at) == ("us",)
    assert node.look(8.0 + STUCK_SECONDS) == ("us",)
    assert comparison.running


def test_a_tail_that_its_writer_has_lost_is_got_by_a_comparison() -> None:
    node, _, comparison = arrears([peer("us", US + 1, 1, {}), peer("eu", EU, 2, {US: 90})])
    assert node.look(0.0) == node.look(6.0) == ("us",)
    assert comparison.begun == 1


def test_a_node_doesnt_wait_for_those_that_only_its_gateway_can_compare_with() -> None:
    follower = peer("eu", EU, 2, {US: 90})
    follower.sender, follower.receiver = follower.receiver, None
    assert arrears([follower])[0].look(0.0) == ()


def agreement() -> tuple[Agreement, Comparison]:
    comparison = Comparison()
    return Agreement(comparison, comparison.begin), comparison  # type: ignore[arg-type]


def test_digests_are_compared_once_for_each_recovery_and_after_the_logs() -> None:
    node, comparison = agreement()
    for before, at in enumerate((0.0, 5000.0)):
        assert not node.look(at, awaited=False, level=True)
        assert all(node.look(at + seconds, awaited=True, level=False) for seconds in (1, 1000))
        assert comparison.begun == before
        assert all(node.look(at + seconds, awaited=True, level=True) for seconds in (1001, 1002, 1003))
        comparison.running = False
        assert not any(node.look(at + seconds, awaited=True, level=True) for seconds in (1004, 1005))
        assert comparison.begun == before + 1


def test_a_comparison_that_began_before_a_backlog_appeared_starts_over_once() -> None:
    node, comparison = agreement()
    seen = []
    for at, level in enumerate((True, False, False, True, False)):
        assert node.look(at, awaited=True, level=level)
        seen.append((comparison.begun, comparison.running))
    assert seen == [(1, True), (1, False), (1, False), (2, True), (2, True)]


@pytest.mark.parametrize(("gone", "keys", "passes"), [((), 0, 1), ((), 5, 2), (("eu",), 0, PASSES_MAX)])
def test_one_that_found_something_or_was_broken_off_is_repeated(gone: tuple[str, ...], keys: int, passes: int) -> None:
    node, comparison = agreement()
    comparison.gone, comparison.keys = frozenset(gone), keys
    for at in range(20):
        comparing = node.look(at, awaited=True, level=True)
        comparison.running = False
    assert (comparing, comparison.begun) == (False, passes)


@pytest.mark.parametrize(("compared", "postponed"), [(16, 0), (0, 1)])
def test_a_comparison_is_waited_for_as_long_as_it_or_a_backlog_gets_on(compared: int, postponed: int) -> None:
    node, comparison = agreement()
    for step in range(5):
        comparison.left -= compared
        comparison.postponed += postponed
        assert node.look(step * PATIENCE_SECONDS, awaited=True, level=True)
    assert node.look(4.9 * PATIENCE_SECONDS, awaited=True, level=True)
    assert not node.look(5 * PATIENCE_SECONDS, awaited=True, level=True)


def report(region: str, **said: Any) -> HealthReport:
    finds = {"eu" if region == "us" else "us": said.pop("finds", Finding.WELL)}
    return HealthReport(region, f"{region}-0", True, Finding.WELL, (), 0.0, finds, {}, **said)


def hear(health: Health, seconds: range, *reports: HealthReport) -> None:
    for now in seconds:
        for each in reports:
            health.heard(now, each)
        health.look(now, ("us", "eu"))


def test_a_gap_in_what_is_heard_ends_no_recovery() -> None:
    health = Health("us", "us-0", 0.0)
    hear(health, range(2), report("us"), report("eu", recovering=("us",)))
    hear(health, range(2, 10), report("us"))
    assert health.is_awaited(10.0)
    hear(health, range(10, 11), report("us"), report("eu"))
    assert not health.is_awaited(11.0)


@pytest.mark.parametrize(("found", "state"), [(Finding.WELL, State.RECOVERING), (Finding.DOWN, State.HEALTHY)])
def test_who_compares_stands_back_unless_the_other_was_away_too(found: Finding, state: State) -> None:
    health = Health("us", "us-0", 0.0)
    hear(health, range(5), report("us", finds=found))
    hear(health, range(5, 30), report("us", comparing=True), report("eu", recovering=("us",), returning=("us",)))
    assert health.states() == {"us": state, "eu": State.HEALTHY}

"""What a node begins, against a server whose event loop has just so much time, on a virtual clock."""

from __future__ import annotations

import heapq
import itertools
import math
import random
from collections import Counter
from dataclasses import dataclass, field

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from everwrite.server.requests.overload.admission import IDLE_TURNS, LIMIT_MIN, Disposition, Entry, LoadShedder
from tests.support.sampling import examples

# A request has a few steps, each in its own turn of the loop, with a wait for other nodes between them.
STEPS = 4
STEP_SECONDS = 0.0008
CAPACITY = 1 / (STEPS * STEP_SECONDS)
REFUSING_SECONDS = 0.0001
LOOK_SECONDS = 0.02
PATIENCE = 0.5
SLOW_SECONDS = 2.0


@dataclass
class Server:
    """An event loop. `outcomes`: the arrivals in order, each with how it ended, "late" among the ways.

    `share`: of the processor, which other processes want, too. `stalls`: when the loop takes 0.1 s more for a turn.
    Each `slow_every`th request waits for `SLOW_SECONDS` for a slow region.
    """

    remote_seconds: float = 0.003
    share: float = 1.0
    stalls: list[float] = field(default_factory=list)
    slow_every: int = 0
    admission: LoadShedder = field(default_factory=LoadShedder)
    outcomes: list[tuple[float, bool, str]] = field(default_factory=list)
    now: float = 0.0

    def run(self, arrivals: list[tuple[float, bool]], rng: random.Random) -> None:
        """Serve what comes at these times, each of low priority or not."""
        coming = sorted(arrivals)
        coming.reverse()
        came: dict[Entry, float] = {}
        ready: list[tuple[Entry, int]] = []
        away: list[tuple[float, int, Entry, int]] = []
        numbers = itertools.count()
        look_at = 0.0
        turns = looked_at = 0
        # In which turn those that are away have gone, and which of them are set aside.
        left: dict[Entry, int] = {}
        aside: set[Entry] = set()

        def settle(entries: list[Entry]) -> None:
            for entry in entries:
                if entry.place is Disposition.BEGUN:
                    ready.append((entry, STEPS))
                elif entry.place is not Disposition.WAITS:
                    self.outcomes.append((came.pop(entry), entry.low, entry.place.value))

        while coming or ready or away or self.admission.waiting:
            began = self.now
            turns += 1
            while away and away[0][0] <= began:
                _, _, entry, steps = heapq.heappop(away)
                ready.append((entry, steps))
                del left[entry]
                if entry in aside:
                    aside.remove(entry)
                    self.admission.resume()
            turn, ready[:] = ready[:], []
            worked = 0.0
            if self.stalls and self.stalls[0] <= began:
                self.stalls.pop(0)
                worked += 0.1
                self.now += 0.1
            while coming and coming[-1][0] <= began:
                time, low = coming.pop()
                worked += REFUSING_SECONDS
                self.now += REFUSING_SECONDS / self.share
                entry = self.admission.enter(self.now, low=low, until=time + 2.0)
                came[entry] = time
                settle([entry])
            for entry, steps in turn:
                worked += STEP_SECONDS
                self.now += STEP_SECONDS / self.share
                if steps > 1:
                    number = next(numbers)
                    slow = steps == STEPS and self.slow_every and number % self.slow_every == 0
                    back = self.now + (SLOW_SECONDS if slow else rng.expovariate(1 / self.remote_seconds))
                    heapq.heappush(away, (back, number, entry, steps - 1))
                    left[entry] = turns
                    continue
                waited = self.now - came[entry]
                self.outcomes.append((came.pop(entry), entry.low, "good" if waited <= PATIENCE else "late"))
                settle(self.admission.leave(self.now))
            if self.now >= look_at:
                before = min(looked_at, turns - IDLE_TURNS)
                idle = {entry for entry, since in left.items() if since < before} - aside
                aside |= idle
                settle(self.admission.set_aside(self.now, len(idle)))
                looked_at = turns
                settle(self.admission.turned(self.now, worked))
                look_at = self.now + LOOK_SECONDS
            if self.now == began:
                self.now = min([look_at, *(each[0] for each in coming[-1:]), *(each[0] for each in away[:1])])

    def counted(self, begin: float, end: float, *, low: bool | None = None) -> Counter[str]:
        """How those have ended that came between two moments."""
        return Counter(how for time, is_low, how in self.outcomes if begin <= time < end and low in (None, is_low))


def poisson(
    rng: random.Random, load: float, begin: float, end: float, *, low: bool = False
) -> list[tuple[float, bool]]:
    """Arrivals at so many times what the server can do."""
    times, time = [], begin
    while (time := time + rng.expovariate(load * CAPACITY)) < end:
        times.append((time, low))
    return times


@pytest.mark.parametrize("load", [1.5, 3.0, 5.0])
def test_too_much_leaves_most_of_what_can_be_done(load: float) -> None:
    rng, server = random.Random(7), Server()
    server.run(poisson(rng, load, 0, 8) + poisson(rng, 0.7, 8, 16), rng)
    assert server.counted(2, 8)["good"] >= 0.8 * 6 * CAPACITY
    # Soon after it all are answered again.
    after = server.counted(10, 16)
    assert after["good"] == after.total() > 0


@pytest.mark.parametrize("load", [0.9, 3.0])
def test_those_that_wait_for_a_slow_region_take_nothing_from_others(load: float) -> None:
    rng, server = random.Random(7), Server(slow_every=20)
    server.run(poisson(rng, load, 0, 12), rng)
    counted = server.counted(4, 10)
    assert counted["good"] >= 0.8 * min(1.0, load) * 6 * CAPACITY
    assert server.admission.running == server.admission.aside == 0


@pytest.mark.parametrize("share", [0.5, 0.25])
def test_so_it_does_while_others_have_the_processor(share: float) -> None:
    rng, server = random.Random(7), Server(share=share)
    server.run(poisson(rng, 3 * share, 0, 8), rng)
    assert server.counted(2, 8)["good"] >= 0.8 * 6 * CAPACITY * share


@settings(max_examples=examples(20))
@given(st.integers(0, 2**32), st.lists(st.floats(0.5, 3), max_size=5).map(sorted))
def test_a_node_that_has_little_to_do_refuses_nothing_after_it_stood_still(seed: int, stalls: list[float]) -> None:
    rng, server = random.Random(seed), Server(remote_seconds=0.15, stalls=stalls)
    server.run(poisson(rng, 0.5, 0, 4), rng)
    assert not {"refused", "expired"} & server.counted(0, math.inf).keys()


def test_who_comes_at_one_moment_is_not_measured_by_how_few_came_before() -> None:
    admission, now = LoadShedder(), 0.0
    admission.enter(now)  # a slow one, so that the node looks all the time
    for _ in range(50):
        admission.enter(now)
        admission.leave(now)
        for _ in range(10):
            now += LOOK_SECONDS
            admission.turned(now, 0.0001)
    for _ in range(20):
        now += LOOK_SECONDS
        admission.turned(now, 0.006)
    assert {admission.enter(now).place for _ in range(100)} == {Disposition.BEGUN, Disposition.WAITS}


@settings(max_examples=examples(20))
@given(st.integers(0, 2**32), st.sampled_from([0.2, 0.5, 0.8]), st.sampled_from([0.0005, 0.003, 0.4]))
def test_nothing_is_refused_below_capacity_however_slow_others_are(seed: int, load: float, remote: float) -> None:
    rng, server = random.Random(seed), Server(remote_seconds=remote)
    server.run(poisson(rng, load, 0, 1.5), rng)
    assert not {"refused", "expired"} & server.counted(0, math.inf).keys()


@settings(max_examples=examples(20))
@given(st.integers(0, 2**32))
def test_a_burst_waits_and_is_served(seed: int) -> None:
    rng, server = random.Random(seed), Server()
    server.run(poisson(rng, 0.3, 0, 3) + [(1.0, False)] * int(CAPACITY / 3), rng)
    assert not {"refused", "expired"} & server.counted(0, math.inf).keys()


def test_low_priority_goes_first() -> None:
    rng, server = random.Random(3), Server(admission=LoadShedder(low_seconds=0.05))
    server.run(poisson(rng, 0.6, 0, 8) + poisson(rng, 2, 0, 8, low=True), rng)
    normal, low = server.counted(2, 8, low=False), server.counted(2, 8, low=True)
    assert normal["good"] == normal.total()
    assert low["refused"] > 0.5 * low.total()
    assert normal["good"] + low["good"] > 0.8 * 6 * CAPACITY


def test_what_its_client_no_longer_waits_for_is_not_begun() -> None:
    admission = LoadShedder()
    begun = [admission.enter(0.0) for _ in range(int(admission.limit))]
    waits, expired = admission.enter(0.0), admission.enter(0.0, until=0.1)
    gone = admission.enter(0.0)
    assert {each.place for each in begun} == {Disposition.BEGUN}
    assert admission.waiting == 3
    admission.give_up(gone)
    assert admission.leave(0.2) == [waits, expired]
    assert (waits.place, expired.place, gone.place) == (Disposition.BEGUN, Disposition.EXPIRED, Disposition.WAITS)
    assert (admission.running, admission.waiting, admission.expired) == (len(begun), 0, 1)


def test_slow_turns_leave_room_for_some() -> None:
    admission = LoadShedder()
    for step in range(100):
        admission.turned(step * 0.1, 1.0)
    assert admission.limit == LIMIT_MIN


@pytest.mark.parametrize("parsed", [True, False])
def test_of_many_that_come_in_one_turn_none_is_refused_after_it_was_parsed(parsed: bool) -> None:
    admission, now = LoadShedder(), 0.0
    for _ in range(200):  # 500 a second, with slow turns and a standing queue
        now += LOOK_SECONDS
        for _ in range(30):
            admission.enter(now)
        admission.turned(now, 0.01)
        for _ in range(10):
            admission.leave(now)
    while admission.waiting > 5:
        admission.leave(now)
    through = 0
    for _ in range(300):
        if not admission.turns_away(now):
            admission.expect(now)
            through += 1
    assert 20 < through < 80
    if parsed:
        assert {admission.enter(now + 0.05).place for _ in range(through)} == {Disposition.WAITS}
    else:
        assert not admission.turns_away(now + 0.15), "places of those that never come are free again"


def test_a_host_with_a_small_backlog_goes_ahead_of_a_flood():
    admission = LoadShedder()
    flood = [admission.enter(0.0, host="flood") for _ in range(300)]
    quiet = [admission.enter(1.0, host="quiet") for _ in range(3)]
    assert (admission.wait(1.0, host="flood"), admission.wait(1.0, host="quiet")) == (1.0, 0.0)
    assert [entry for _ in range(4) for entry in admission.leave(1.0)] == [*quiet, flood[int(admission.limit)]]

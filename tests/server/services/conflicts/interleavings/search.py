"""Runs pairs of sequences in two regions that cannot hear each other, merges them, and judges each outcome."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from functools import cache
from itertools import product
from pathlib import Path
from random import Random
from typing import NamedTuple

from everwrite.server.requests.routing.order_classes import OrderClasses
from tests.reference.resp_twin import split_reply
from tests.server.requests.eviction.conftest import limit
from tests.server.services.conflicts.interleavings.domains import Domain
from tests.server.services.conflicts.interleavings.oracle import LENGTH_MAX, READS, Observed, Oracle, Unit, units_of
from tests.server.services.conflicts.interleavings.wire import (
    NOW_MS,
    PONG,
    case_names,
    encoded,
    encoded_script,
    run_cases,
)
from tests.support import eventually
from tests.support.regions import Region, regions
from tests.support.stores import stream_changes

BATCH = 500
SOON_MS = 100_000
# The order in time of the regions' units, as (region, index): one region after the other, or in turns.
SUCCESSIVE = tuple((side, at) for side in (0, 1) for at in range(LENGTH_MAX))
ALTERNATING = tuple((side, at) for at in range(LENGTH_MAX) for side in (0, 1))


class Case(NamedTuple):
    """Two regions' commands, and how they run.

    Attributes:
        expires_at: The index in `timing` before which the setup's TTL ends, or -1.
        as_scripts: Each transaction is sent as a script.
        by_states: The regions exchange the keys' whole states before their logs, as in a resync.
    """

    setup: str
    sides: tuple[tuple[Unit, ...], tuple[Unit, ...]]
    timing: tuple[tuple[int, int], ...] = SUCCESSIVE
    expires_at: int = -1
    as_scripts: bool = False
    by_states: bool = False

    def schedule(self) -> list[Unit | None]:
        return [self.sides[side][at] if at < len(self.sides[side]) else None for side, at in self.timing]

    def __str__(self) -> str:
        steps = [
            "EXPIRY " * (slot == self.expires_at) + (f"{'EW'[side]}[{', '.join(unit.commands)}] " if unit else "")
            for slot, ((side, _), unit) in enumerate(zip(self.timing, self.schedule(), strict=True))
        ]
        return f"{self.setup}: {''.join(steps)}{'EXPIRY' * (self.expires_at == len(steps))}"


class Outcome(NamedTuple):
    case: Case
    fits: bool
    final: bytes


class Search:
    """Two regions and a single server, under one policy."""

    def __init__(self, both: list[Region], single: Region, domain: Domain, policy: str) -> None:
        self.oracle = Oracle(single, domain)
        self._both, self._domain, self._policy = both, domain, policy
        self._names, self._now_ms = case_names(), NOW_MS
        self._starts, self._has_home = cache(self.oracle.start), False

    def order_in_first_region(self) -> None:
        """Make that region the home of ordered commands, as by default. All their replies must then fit the order."""
        self._has_home = True
        self._both[0].host.frontend.set_homes({}, {b"": 1})

    def cases(self) -> Iterator[Case]:
        """Every pair of sequences, each as separate commands and as a transaction, from every setup."""
        east, west = self._forms()
        for setup, sides in product(self._domain.setups, product(east, west)):
            yield from self._timed(setup, sides)

    def sample(self, draw: Random, count: int) -> list[Case]:
        """`count` of the cases."""
        (east, west), setups = self._forms(), self._domain.setups
        pairs = ((draw.choice(east), draw.choice(west)) for _ in range(count))
        return [draw.choice(list(self._timed(draw.choice(setups), sides))) for sides in pairs]

    def _forms(self) -> list[list[tuple[Unit, ...]]]:
        """What each region may send."""
        forms = [
            (sequence, atomic)
            for sequence in self.oracle.sequences()
            for atomic in (False, True)
            if (len(sequence) > 1 and "evict" not in sequence if atomic else not _has_reads(sequence))
        ]
        return [[units_of(each, side, atomic=atomic) for each, atomic in forms] for side in (1, 2)]

    def _timed(self, setup: str, sides: tuple[tuple[Unit, ...], tuple[Unit, ...]]) -> Iterator[Case]:
        for timing in (SUCCESSIVE, ALTERNATING) if len(sides[0]) > 1 else (SUCCESSIVE,):
            yield Case(setup, sides, timing, len(timing) if self._domain.expiring else -1)
            for slot, (side, at) in enumerate(timing if self._domain.expiring else ()):
                if at < len(sides[side]):
                    yield Case(setup, sides, timing, slot)

    def judge(self, cases: Iterable[Case]) -> Iterator[Outcome]:
        """The outcome of each case. The cases of a batch share the passing of time and the evictions."""
        batches = defaultdict(list)
        for case in cases:
            evictions = self._domain.eviction and tuple(_evicts(unit) for unit in case.schedule())
            forwarded = tuple(self._is_ordered(unit, case) for unit in case.sides[1])
            forwarded += (False,) * (LENGTH_MAX - len(forwarded))
            batch = batches[case.timing, case.expires_at, case.as_scripts, case.by_states, evictions, forwarded]
            batch.append(case)
            if len(batch) == BATCH:
                yield from self._run(batch)
                batch.clear()
        for batch in batches.values():
            yield from self._run(batch) if batch else ()

    def _is_ordered(self, unit: Unit, case: Case) -> bool:
        return self._has_home and (is_ordered(unit) or (unit.atomic and case.as_scripts))

    def _run(self, cases: list[Case]) -> Iterator[Outcome]:
        names, schedules, first = [next(self._names) for _ in cases], [case.schedule() for case in cases], cases[0]
        setups = [encoded(tuple(case.setup.split(" / "))) if case.setup else b"" for case in cases]
        run_cases(self._both[0], list(zip(names, setups, strict=True)))
        self._merge()
        for region in self._both:
            region.store.raise_horizon(region.store.applied)
        histories: list[list[list[Observed]]] = [[[], []] for _ in cases]
        for slot, (side, _) in enumerate((*first.timing, (0, 0))):
            self._advance(2 * SOON_MS if slot == first.expires_at else 1)
            if slot < len(first.timing):
                units = [(number, unit) for number, each in enumerate(schedules) if (unit := each[slot])]
                send = self._forward if side and units and self._is_ordered(units[0][1], first) else self._send
                received = send(side, names, units, as_scripts=first.as_scripts)
                for (number, unit), replies in zip(units, received, strict=True):
                    every_reply = unit._replace(decisive=tuple(range(len(unit.commands))))
                    judged = every_reply if self._has_home and is_ordered(unit) else unit
                    histories[number][side].append((judged, _decisive_replies(judged, replies)))
        if first.by_states:
            self._swap_states([name + key for name in names for key in (b":k", b":j")])
        self._merge()
        reads = encoded(tuple(self._domain.reads.split(" / ")))
        finals = run_cases(self._both[1], [(name, reads) for name in names])
        for case, observed, final in zip(cases, histories, finals, strict=True):
            # A cache may lose any key.
            evicted = self._domain.eviction and final == self.oracle.empty
            fits = evicted or b"-SIBLINGS" in final or self.oracle.explains(self._starts(case.setup), observed, final)
            yield Outcome(case, bool(fits), final)
        if self._domain.eviction:
            run_cases(self._both[1], [(name, encoded(("del k",))) for name in names])

    def _send(self, side: int, names: list[bytes], units: list[tuple[int, Unit]], *, as_scripts: bool) -> list[bytes]:
        region, policy = self._both[side], self._domain.eviction
        if not (units and _evicts(units[0][1])):
            return run_cases(region, [(names[number], _encoded_unit(unit, as_scripts)) for number, unit in units])
        evictable = [(name, encoded(("pexpiretime k",))) for name in names]
        gone = (b":-2", b":-1") if policy.startswith("volatile") else (b":-2",)
        limit(region, 1, policy)
        eventually(lambda: all(reply.startswith(gone) for reply in run_cases(region, evictable)))
        limit(region, "1gb", policy)
        return [b""] * len(units)

    def _forward(
        self, side: int, names: list[bytes], units: list[tuple[int, Unit]], *, as_scripts: bool
    ) -> list[bytes]:
        """Run ordered commands at the home, between their two waits."""
        home, client = self._both[0].store, self._both[side].store
        stream_changes(client, home)
        replies = self._send(0, names, units, as_scripts=as_scripts)
        stream_changes(home, client)
        return replies

    def _advance(self, milliseconds: int) -> None:
        self._now_ms += milliseconds
        for region in self._both:
            region.store.set_time(self._now_ms)

    def _swap_states(self, keys: list[bytes]) -> None:
        east, west = (region.store for region in self._both)
        for key in keys:
            for_east, for_west = west.answer(east.question([key])), east.answer(west.question([key]))
            east.join_states(for_east)
            west.join_states(for_west)

    def _merge(self) -> None:
        east, west = (region.store for region in self._both)
        while True:
            stream_changes(east, west)
            stream_changes(west, east)
            self._advance(1)
            repairs = [store.run_repairs(1 << 30) for store in (east, west)]
            if east.applied == west.applied and not any(repairs):
                break
        assert east.digest() == west.digest()


@contextmanager
def searching(directory: Path, domain: Domain, policy: str) -> Iterator[Search]:
    """A search on new servers."""
    with regions(directory, 2, shared=True) as both, regions(directory / "single", 1) as (single,):
        for region in (*both, single):
            region.store.set_time(NOW_MS)
        for region in both:
            region.store.set_policies({b"s": policy})
            if domain.eviction:
                limit(region, "1gb", domain.eviction)
        yield Search(both, single, domain, policy)


@cache
def is_ordered(unit: Unit) -> bool:
    """Whether the server runs a command or transaction at its home."""
    transaction = [b"EW.EXEC", b"2", encoded(unit.commands), b"", b"k"]
    return OrderClasses(None).orders(transaction if unit.atomic else unit.commands[0].encode().split())


def _has_reads(sequence: tuple[str, ...]) -> bool:
    return any(each.split()[0] in READS for each in sequence)


def _evicts(unit: Unit | None) -> bool:
    return unit is not None and unit.commands == ("evict",)


@cache
def _encoded_unit(unit: Unit, as_script: bool) -> bytes:
    if not unit.atomic:
        return encoded(unit.commands)
    if as_script:
        return encoded_script(unit.commands)
    return b"multi\r\n" + encoded(unit.commands).replace(b"*1\r\n$4\r\nping\r\n", b"") + b"exec\r\n"


@cache
def _decisive_replies(unit: Unit, received: bytes) -> tuple[bytes, ...]:
    if not unit.atomic:
        return tuple(received.removesuffix(PONG) for _ in unit.decisive)
    replies, rest = [], received.rpartition(b"+QUEUED\r\n")[2].partition(b"\r\n")[2]
    while found := split_reply(rest):
        replies.append(found[0])
        rest = found[1]
    return tuple(replies[at] for at in unit.decisive)

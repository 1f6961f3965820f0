"""Keeps a voter without a home's keys from electing a region that lacks more than the last writes. Sans-I/O.

A witness, or a region that residency rules exclude, has no writes to give the new home, which then has only its own
log. Each node of the home therefore measures the regions that could be elected in this way (`SyncMeter`), and reports
on them in its lease requests. Voters keep the reports (`SyncReports`).

Invariant: every lease is granted by a voter that any later election needs, and that voter has got the lease's report.
Reports are not stored: a voter that was down has missed the later ones, so a stored report proves nothing.
"""

import math
from collections import deque
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Final

from everwrite.crdt.tokens import lack_of
from everwrite.server.requests.homes.home_table import HomeTable
from everwrite.server.requests.homes.moves import Move

__all__ = ["LAG_SECONDS_MAX", "SyncMeter", "SyncReports"]

LAG_SECONDS_MAX: Final = 5.0
# Nodes report on their own logs, each once a second. One node's good report must not hide another's bad one.
AGREEMENT_SECONDS: Final = 2.0


class SyncMeter:
    """How far the other regions lag behind a node of the home, from `now` on. Times are seconds."""

    def __init__(self, now: float) -> None:
        self._began_at = now
        self._samples: deque[tuple[float, Mapping[int, int]]] = deque()
        # By region: it has everything that was written before this time.
        self._synced_at: dict[str, float] = {}

    def sample(self, now: float, written: Mapping[int, int]) -> None:
        """Note the home's log positions."""
        self._samples.append((now, written))
        while self._samples[0][0] < now - LAG_SECONDS_MAX:
            self._samples.popleft()

    def confirm(self, region: str, applied: Mapping[int, int]) -> None:
        """Note what a region has applied."""
        for at, written in self._samples:
            if lack_of(applied, written) is None:
                self._synced_at[region] = at

    def report(self, now: float, regions: Collection[str]) -> dict[str, bool]:
        """Whether each region is in sync. One that is still being measured is left out."""
        is_due = now >= self._began_at + LAG_SECONDS_MAX
        found = {region: now < self._synced_at.get(region, -math.inf) + LAG_SECONDS_MAX for region in regions}
        return {region: is_in_sync for region, is_in_sync in found.items() if is_in_sync or is_due}


@dataclass(slots=True)
class _Heard:
    move: Move
    # By region and verdict, the time of the last such report.
    times: dict[tuple[str, bool], float] = field(default_factory=dict)


class SyncReports:
    """What a voter has heard from the homes since it started."""

    def __init__(self, table: HomeTable) -> None:
        self._table = table
        self._heard: dict[bytes, _Heard] = {}

    def note(self, now: float, move: Move, in_sync: Mapping[str, bool]) -> None:
        """Keep the report that came with a request for the lease of the newest move."""
        heard = self._heard.get(move.prefix)
        if heard is None or heard.move.order != move.order:
            heard = self._heard[move.prefix] = _Heard(move)
        heard.times.update(dict.fromkeys(in_sync.items(), now))

    def may_succeed(self, move: Move, region: str) -> bool:
        """Whether a region has the writes to follow the home of a move, or the last home before a candidacy."""
        home = move.last_home
        if not self._table.must_be_in_sync(move, home, region):
            return True
        if (heard := self._heard.get(move.prefix)) is None or heard.move.region != home:
            return False
        good_at, bad_at = (heard.times.get((region, verdict), -math.inf) for verdict in (True, False))
        return good_at > bad_at + AGREEMENT_SECONDS

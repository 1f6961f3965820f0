"""A voter's side of home leases. Sans-I/O; docs/internals/protocols/homes.md has the protocol.

Invariants:
- A prefix is promised to one region at a time. It passes to another once the promise has expired, or by a move that
  every node has acknowledged.
- A voter grants only the newest move that it knows, and has stored that move and the promise before it answers.
- Where a voter lacks the keys, only a region that the home has reported to be in sync wins a poll or a candidacy.
- A restart extends a stored promise by a full lease. Without a stored promise, the voter grants nothing for as long,
  except an acknowledged move that began after the start.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

import msgspec

from everwrite.api.database import Database
from everwrite.server.common.settings.global_config import region_of
from everwrite.server.requests.homes.home_table import HomeTable
from everwrite.server.requests.homes.in_sync import SyncReports
from everwrite.server.requests.homes.moves import Move, Order

__all__ = ["LEASE_SECONDS", "HomeGrantor", "HomeLeaseRequest", "HomeVote"]

LEASE_SECONDS: Final = 5.0
# A home that has waited for an earlier promise to expire gets this long to take its lease.
FIRST_GRANT_SECONDS: Final = 2.0
_PROMISES: Final = b"home-lease/"


class HomeLeaseRequest(msgspec.Struct, array_like=True, frozen=True):
    """A request to the voters. `wanted`: the moves to the sender's region; one without a cut is a candidacy, which gets
    no promise.

    `polled`: the moves whose home the sender would replace. `region` is the sender's, and `in_sync` its
    `SyncMeter.report`.
    """

    wanted: list[Move]
    polled: list[Move]
    region: str = ""
    in_sync: dict[str, bool] = {}


class HomeVote(msgspec.Struct, array_like=True, frozen=True):
    """The prefixes that a voter agrees to, and the moves that have superseded others.

    `members`: the data nodes of its region. `applied`: its applied vector, for a candidacy or a `SyncMeter`.
    """

    members: list[str]
    granted: list[bytes] = []
    newer: list[Move] = []
    applied: dict[int, int] = {}


@dataclass(slots=True)
class _Promise:
    move: Move | None  # None: unknown
    expires_at: float


class HomeGrantor:
    """The promises of a node that starts at `now`. Times are seconds of a monotonic clock.

    `changed()` is called after the table or the store has changed, and must apply the table before it returns.
    Without `trusts_store`, stored promises count as unknown, since the directory may have been rolled back.
    """

    def __init__(
        self, store: Database, table: HomeTable, now: float, changed: Callable[[], object], *, trusts_store: bool = True
    ) -> None:
        self._trusts_store = trusts_store
        self._store, self._table, self._changed = store, table, changed
        self._started_at, self._reports = now, SyncReports(table)
        self._promises: dict[bytes, _Promise] = {}
        self._stored: dict[bytes, Order] = {}
        # By prefix: its newest move, and since when it is known.
        self._seen: dict[bytes, tuple[Order, float]] = {}

    def answer(self, now: float, request: HomeLeaseRequest, members: Sequence[str]) -> HomeVote:
        """Vote on a request. Raises what writing to the store raises."""
        granted, newer = [], []
        for move in (*request.wanted, *request.polled):
            if (newest := self._table.newest(move.prefix)).order > move.order:
                newer.append(newest)
                continue
            self.adopt(move)
            vacant = now >= self.vacant_at(now, move)
            if move in request.polled:
                agrees = vacant and self._reports.may_succeed(move, request.region)
            elif move.cut is None:
                # Its author may have been away for long since the poll.
                agrees = self._reports.may_succeed(move, request.region) and self._grant(now, move)
            else:
                self._reports.note(now, move, request.in_sync)
                agrees = self._grant(now, move)
            if agrees:
                granted.append(move.prefix)
        needs_applied = any(move.cut is None or self._table.measured_regions(move) for move in request.wanted)
        return HomeVote(list(members), granted, newer, dict(self._store.applied) if needs_applied else {})

    def stale(self) -> dict[bytes, str]:
        """The prefixes of which every possible successor may lack the home's writes, each with one of these."""
        found, table = {}, self._table
        for move in table.automatic():
            if table.region not in map(region_of, move.voters):
                continue  # only voters get the reports
            others = (name for name in move.voting_regions if name != move.last_home)
            successors = [name for name in others if table.may_store(name, move.prefix)]
            if successors and not any(self._reports.may_succeed(move, name) for name in successors):
                found[move.prefix] = successors[0]
        return found

    def adopt(self, move: Move) -> None:
        """Store the newest move of a prefix durably. Raises what writing to the store raises."""
        if self._stored.get(move.prefix) == move.order:
            return
        try:
            self._table.learn([move])
            self._table.take(move)
            self._store.commit()
        finally:
            self._changed()
        self._stored[move.prefix] = move.order

    def vacant_at(self, now: float, move: Move) -> float:
        """From when on the home of the newest move counts as failed, unless it renews its lease."""
        if move.prefix not in self._seen or self._seen[move.prefix][0] != move.order:
            self._seen[move.prefix] = move.order, now
        promise = self._promise_of(move.prefix)
        waiting = promise.move is None or promise.move.region != move.region
        return max(promise.expires_at + waiting * FIRST_GRANT_SECONDS, self._seen[move.prefix][1] + LEASE_SECONDS)

    def _grant(self, now: float, move: Move) -> bool:
        promise = self._promise_of(move.prefix)
        if now < promise.expires_at and not self._may_follow(promise.move, move):
            return False
        if move.cut is not None:
            if promise.move != move:
                self._store.system_set(self._name(move.prefix), msgspec.msgpack.encode(move))
                self._store.commit()
                self._changed()
            self._promises[move.prefix] = _Promise(move, now + LEASE_SECONDS)
        return True

    def _may_follow(self, promised: Move | None, move: Move) -> bool:
        if promised is None:
            # A promise from before the start cannot be for a later move than one that began afterwards.
            return move.acknowledged and self._table.begun.get(move.prefix) == move.order[:2]
        return promised.region == move.region or move.acknowledged

    def _promise_of(self, prefix: bytes) -> _Promise:
        if prefix not in self._promises:
            stored = self._store.system_get(self._name(prefix)) if self._trusts_store else None
            move = None if stored is None else msgspec.msgpack.decode(stored, type=Move)
            self._promises[prefix] = _Promise(move, self._started_at + LEASE_SECONDS)
        return self._promises[prefix]

    def _name(self, prefix: bytes) -> bytes:
        return _PROMISES + b"%012x/" % self._store.store_id + prefix

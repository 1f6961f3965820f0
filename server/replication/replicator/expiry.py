"""When a node removes expired keys. Sans-I/O.

Removal waits until every member has reported a clock past the key's expiry time (`everwrite.crdt.expiry_bound`).
Busy nodes report anyway; an idle one does when another node's report asks for it.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection

from everwrite.api.database import Database
from everwrite.crdt.expiry_bound import ClockReport, ExpiryBound, decode_clock_report, expiry_bound
from everwrite.crdt.stability import report_name
from everwrite.server.replication.protocol.reports import Reporter

__all__ = ["Expiry"]

_REPAIR_REQUEST_MS = 1000


class Expiry:
    """Removes expired keys and repairs expiry conflicts, and exchanges the reports that removal needs.

    `members` returns the store ids of the other nodes that hold keys, or None while these are not all known or their
    reports do not count. Reports are read every `interval` seconds.
    """

    def __init__(self, reporter: Reporter, members: Callable[[], Collection[int] | None], interval: float) -> None:
        self.uncommitted = False  # its updates wait for a commit, which must not block the caller
        self._reporter = reporter
        self._members = members
        self._interval = interval
        self._next_at = -math.inf
        self._read_for: dict[int, int] = {}
        self._reports: list[ClockReport] = []
        self._bound: ExpiryBound | None = None
        self._delay_ms = 0
        self._repairs = 0

    def statistics(self) -> dict[str, int]:
        """Flat counters."""
        return {"expiry_delay_ms": self._delay_ms, "expiry_repairs": self._repairs}

    def step(self, now: float, database: Database, limit: int, until_ms: float = math.inf) -> int:
        """Do about `limit` units of work, and return how many were done. `now`: steady time in seconds.

        Keys that expired after `until_ms` (Unix time) stay. Raises ReadOnlyError when the disk is full.
        """
        # Repairs are rare and exist only in memory until they are committed, so they do wait for the fsync.
        repairs = database.repair_expiry(limit)
        self._repairs += repairs
        due = database.reap_due
        # A node without other members needs no reports, and goes by its own clock.
        alone = self._bound is not None and self._bound.seen is None
        if now >= self._next_at or (due and alone):
            self._next_at = now + self._interval
            self._read_reports(database, due=due)
        bound, commit = self._bound if due else None, database.durability != "always"
        if bound is not None and until_ms < bound.before_ms:
            bound = bound._replace(before_ms=int(until_ms))
        removed = 0 if bound is None else database.reap_expired(limit, bound=bound, commit=commit)
        self.uncommitted |= removed > 0 and not commit
        self._exchange_reports(database, waiting=removed < limit and database.reap_due)
        return repairs + removed

    def _read_reports(self, database: Database, *, due: bool) -> None:
        applied = database.applied_dict()
        if not due and applied == self._read_for:
            return
        self._read_for = applied
        members = self._members()
        # Requests are answered also while this node's own bound is unknown.
        stores = {origin >> 16 for origin in applied} - {database.store_id} if members is None else members
        written = {store: database.system_write(report_name(store)) for store in stores}
        decoded = (decode_clock_report(report[2]) for report in written.values() if report is not None)
        self._reports = [report for report in decoded if report is not None]
        self._bound = None if members is None else expiry_bound(database.origin, applied, database.wall_ms(), written)

    def _exchange_reports(self, database: Database, *, waiting: bool) -> None:
        reporter, now_ms = self._reporter, database.wall_ms()
        if database.expiry_conflicts and abs(now_ms - reporter.wanted_ms) >= _REPAIR_REQUEST_MS:
            # The answer shows that the writer's backlog has arrived.
            reporter.report_clock(wanted_ms=now_ms)
        # A clock that has been set back invalidates what was reported and asked.
        reported_ms = reporter.clock_ms if reporter.clock_ms <= now_ms else 0
        if any(reported_ms < report.wanted_ms <= now_ms for report in self._reports):
            reporter.report_clock()
        oldest_ms = database.next_expiry_ms(0) if waiting else None
        if oldest_ms is None or oldest_ms > now_ms:
            self._delay_ms = 0
            return
        self._delay_ms = now_ms - oldest_ms
        # One request at a time, so that a member that is away does not cause a report every second.
        answered = all(report.clock_ms >= reporter.wanted_ms for report in self._reports)
        if self._reports and (answered or reporter.wanted_ms > now_ms):
            reporter.report_clock(wanted_ms=now_ms)

"""When a node removes expired keys. Sans-I/O.

Removal waits until every member has reported a clock past the key's expiry time (`everwrite.crdt.ttl.expiry_bound`).
Busy nodes report anyway; an idle one does when another node's report asks for it. Keys that an absent member
cannot have do not wait for it (absence.py), nor do those that a residency rule keeps out of its region.
"""

import math
from collections.abc import Iterable

import msgspec

from everwrite.api.database import Database
from everwrite.bindings.expired_keys import count_expired, reap_some
from everwrite.bindings.idle_bitmaps import fold_idle_bitmaps
from everwrite.crdt.key_filter import KeyFilter
from everwrite.crdt.stability import report_name
from everwrite.crdt.ttl.expiry_bound import ONLY_HIDE, ExpiryBound, expiry_bound
from everwrite.keys.ttl.expiry import ReapScan
from everwrite.replica.store import clock_of
from everwrite.server.replication.protocol.reports import Reporter
from everwrite.server.replication.replicator.cleanup.absence import Absence, Unseen
from everwrite.server.replication.replicator.cleanup.garbage_collection import Collection

__all__ = ["Expiry"]

# With all members present, removal takes less.
_OVERDUE_MS = 5000
# Cursors pass over the TTLs that are left to other stores for this long.
_REWIND_SECONDS = 60.0


class _Clocks(msgspec.Struct):
    """The times in a report, which decode much faster than its vectors."""

    clock_ms: int = 0
    wanted_ms: int = 0


def _decode_clocks(report: bytes) -> _Clocks | None:
    try:
        return msgspec.msgpack.decode(report, type=_Clocks)
    except msgspec.DecodeError:
        return None


class Expiry:
    """Removes expired keys, repairs expiry conflicts, folds idle bitmaps, and exchanges the reports that removal needs.

    Reports are read every `interval` seconds.
    """

    def __init__(self, reporter: Reporter, collection: Collection, absence: Absence, interval: float) -> None:
        self.uncommitted = False  # its updates wait for a commit, which must not block the caller
        self._reporter = reporter
        self.collection, self._absence = collection, absence
        self._unseen: Unseen | None = None
        self._unseen_cursor = b""
        self._scan = ReapScan()
        self._unseen_scan, self._restricted_scan, self._count_scan = ReapScan(), ReapScan(), ReapScan()
        self._restricted: dict[bytes, tuple[KeyFilter, ExpiryBound, bytes]] = {}  # with cursors, by encoded filter
        self._interval = interval
        self._next_at = self._rewind_at = -math.inf
        self._read_for: dict[int, int] = {}
        self._reports: dict[int, _Clocks] = {}  # by store id
        self._bound: ExpiryBound | None = None
        self._delay_ms = 0
        self._repairs = 0

    def statistics(self) -> dict[str, int]:
        """Flat counters."""
        return {"expiry_delay_ms": self._delay_ms, "expiry_repairs": self._repairs}

    def waits_for(self, database: Database) -> list[str]:
        """The nodes, as REGION/NODE, for whose reports overdue keys wait. Raises StorageError."""
        if self._delay_ms < _OVERDUE_MS:
            return []
        clocks, oldest_ms = self._clocks(database), database.next_expiry_ms(0) or 0
        # A node may have passed the oldest key's expiry time without knowing that key.
        limit_ms = max(oldest_ms, self._reporter.wanted_ms - _OVERDUE_MS)
        return sorted(node for node, clock_ms in clocks.items() if clock_ms < limit_ms)

    def step(self, now: float, database: Database, limit: int, until_ms: float = math.inf) -> int:
        """Do about `limit` units of work, and return how many were done. `now`: steady time in seconds.

        Keys that expired after `until_ms` (Unix time) stay. Raises ReadOnlyError when the disk is full.
        """
        # Repairs are rare and exist only in memory until they are committed, so they do wait for the fsync.
        repairs = database.run_repairs(limit)
        self._repairs += repairs
        due = database.reap_due
        # A node without other members needs no reports, and goes by its own clock.
        alone = self._bound is not None and self._bound.seen is None
        if now >= self._next_at or (due and alone):
            self._next_at = now + self._interval
            self._read_reports(database, due=due)
            self._follow_absence(database)
            self._follow_rules(now, database)
        bound, commit = (self._bound or ONLY_HIDE) if due else None, database.durability != "always"
        if bound is not None and until_ms < bound.before_ms:
            bound = bound._replace(before_ms=int(until_ms))
        removed = 0 if bound is None else database.reap_expired(limit, bound=bound, commit=commit, scan=self._scan)
        scanning = bound is not None and self._scan.unfinished
        self.uncommitted |= removed > 0 and not commit
        self._exchange_reports(database, waiting=removed < limit and database.reap_due)
        if self._unseen is not None:
            removed += self._reap_unseen(database, self._unseen, limit, until_ms)
        removed += self._reap_restricted(database, limit, until_ms)
        # Ahead of DBSIZE, which counts only a few keys itself.
        uncounted = self._delay_ms >= _OVERDUE_MS and count_expired(database, limit, self._count_scan)[2]
        folded = fold_idle_bitmaps(database) > 0
        self.uncommitted |= folded
        return repairs + removed + limit * (scanning or uncounted or folded)

    def _reap_unseen(self, database: Database, unseen: Unseen, limit: int, until_ms: float) -> int:
        bound = unseen.bound._replace(before_ms=int(min(unseen.bound.before_ms, until_ms)))
        scan, cursor = self._unseen_scan, self._unseen_cursor
        done, self._unseen_cursor = reap_some(database, limit, bound, None, unseen.created_after, cursor, scan)
        self.uncommitted |= done > 0
        return limit if scan.unfinished else done

    def _reap_restricted(self, database: Database, limit: int, until_ms: float) -> int:
        total = 0
        for name, (keys, bound, cursor) in self._restricted.items():
            if total < limit:
                capped = bound._replace(before_ms=int(min(bound.before_ms, until_ms)))
                done, following = reap_some(database, limit, capped, keys, 0, cursor, self._restricted_scan)
                self._restricted[name], total = (keys, bound, following), total + done
                if self._restricted_scan.unfinished:
                    self.uncommitted |= total > 0
                    return limit
        self.uncommitted |= total > 0
        return total

    def _follow_rules(self, now: float, database: Database) -> None:
        """While removal is overdue, bound the restricted keys by the reports of their own regions."""
        before, self._restricted = self._restricted, {}
        if now >= self._rewind_at:
            before, self._rewind_at = {}, now + _REWIND_SECONDS
        for _, keys, stores in self.collection.restricted_members() if self._delay_ms >= _OVERDUE_MS else ():
            written, now_ms = {store: database.system_write(report_name(store)) for store in stores}, database.wall_ms()
            if (bound := expiry_bound(database.origin, database.applied_dict(), now_ms, written)) is not None:
                name = keys.encode()
                self._restricted[name] = keys, bound, before[name][2] if name in before else b""
                if (database.next_expiry_ms(bound.before_ms) or math.inf) <= now_ms:
                    self._reporter.request_reports(now_ms, [bound.before_ms])

    def _clocks(self, database: Database) -> dict[str, int]:
        clocks = {}
        for node, store in self.collection.reporters().items():
            written = None if store is None else database.system_write(report_name(store))
            report = None if written is None else _decode_clocks(written[2])
            clocks[node] = 0 if report is None else report.clock_ms
        return clocks

    def _follow_absence(self, database: Database) -> None:
        self._absence.observe(database)
        # The index is asked last, because a seek sorts the memtable's new keys.
        if not (absent := self._absence.current()) or (database.next_expiry_ms(0) or math.inf) > database.wall_ms():
            self._unseen, self._unseen_cursor = None, b""
            return
        self._unseen = self._absence.unseen(database, self.collection.reporters())
        # The absent nodes leave the last request open. The others are asked again when more keys have expired.
        wanted_ms, now_ms, drift_ms = self._reporter.wanted_ms, database.wall_ms(), clock_of(database).drift_ms_max
        present = [clock_ms for node, clock_ms in self._clocks(database).items() if node not in absent]
        next_ms = database.next_expiry_ms(max(wanted_ms - drift_ms, 0))
        if present and next_ms is not None and next_ms <= now_ms - drift_ms:
            self._reporter.request_reports(now_ms, present)

    def _read_reports(self, database: Database, *, due: bool) -> None:
        applied = database.applied_dict()
        if not due and applied == self._read_for:
            return
        self._read_for = applied
        members = self.collection.other_members()
        # Requests are answered also while this node's own bound is unknown.
        stores = {origin >> 16 for origin in applied} - {database.store_id} if members is None else members
        written = {store: database.system_write(report_name(store)) for store in stores}
        decoded = {store: _decode_clocks(report[2]) for store, report in written.items() if report is not None}
        self._reports = {store: report for store, report in decoded.items() if report is not None}
        self._reporter.others_ask = any(report.wanted_ms for report in self._reports.values())
        # Its cost is quadratic in the number of nodes.
        needed = members is not None and (not members or due or database.may_have_ttls)
        self._bound = expiry_bound(database.origin, applied, database.wall_ms(), written) if needed else None

    def _exchange_reports(self, database: Database, *, waiting: bool) -> None:
        reporter, now_ms = self._reporter, database.wall_ms()
        # A clock that has been set back invalidates what was reported and asked.
        reported_ms = reporter.clock_ms if reporter.clock_ms <= now_ms else 0
        if any(reported_ms < report.wanted_ms <= now_ms for report in self._reports.values()):
            reporter.report_clock()
        if any(self._ask_for_reports(now_ms, stores) for stores in self.collection.awaited):
            self.collection.awaited.clear()
        oldest_ms = database.next_expiry_ms(0) if waiting else None
        if oldest_ms is None or oldest_ms > now_ms:
            self._delay_ms = 0
            return
        self._delay_ms = now_ms - oldest_ms
        self._ask_for_reports(now_ms, self._reports)

    def _ask_for_reports(self, now_ms: int, stores: Iterable[int]) -> bool:
        clocks_ms = (self._reports[each].clock_ms for each in stores if each in self._reports)
        return bool(self._reports) and self._reporter.request_reports(now_ms, clocks_ms)

"""Keeps a node's retirement vector; see `everwrite.crdt.retirement`. Sans-I/O."""

from collections.abc import Callable, Collection

import msgspec

from everwrite.api.database import Database
from everwrite.api.garbage_collection import newest_reports
from everwrite.crdt.clock import covers, merge
from everwrite.crdt.retirement import by_store

__all__ = ["RetiredOrigins"]


class RetiredOrigins:
    """Finds the earlier incarnations that tokens and reports may leave out.

    Their stable positions are retired once a later incarnation has reported them, and that report, the *anchor*, is
    stable too. Tokens include the horizon, so they cover the anchor without waiting for anything new.
    """

    def __init__(self, store: Database) -> None:
        self._name = b"retired/%012x" % store.store_id
        # Stored, since reports stop becoming stable while a member is away.
        self.vector = msgspec.msgpack.decode(store.system_get(self._name) or b"\x80", type=dict[int, int])
        self.watchers: list[Callable[[], None]] = []  # called after each change of `vector`
        self._pending: dict[int, dict[int, int]] = {}  # by store id: its next entries, whose anchor is not yet stable

    def awaits(self, stores: Collection[int]) -> bool:
        """Whether an anchor of one of these stores needs further reports to become stable."""
        return not self._pending.keys().isdisjoint(stores)

    def review(self, database: Database) -> bool:
        """Follow the horizon. Returns whether it wrote to the store. Raises ReadOnlyError when the disk is full."""
        horizon, retired = database.horizon, by_store(self.vector)
        stable = {store: dots for store, dots in by_store(horizon).items() if len(dots) > 1}
        for store, report in newest_reports(database, stable).items():
            claimed = {origin: min(at, report.applied.get(origin, 0)) for origin, at in stable[store].items()}
            earlier = {origin: at for origin, at in claimed.items() if at and origin < report.origin}
            # An anchor must not move with every report, or it would never be stable.
            known = merge(retired.get(store, {}), self._pending.get(store, {}))
            is_new = not covers(known, earlier) or max(known, default=0) in earlier
            if is_new and report.origin >> 16 == store and covers(database.applied, {report.origin: report.timestamp}):
                self._pending[store] = earlier | {report.origin: report.timestamp}
        ready = {store: dots for store, dots in self._pending.items() if covers(horizon, dots)}
        if not ready:
            return False
        vector = merge(*(retired | ready).values())
        database.system_set(self._name, msgspec.msgpack.encode(vector), wait=False)
        self.vector = vector
        self._pending = {store: dots for store, dots in self._pending.items() if store not in ready}
        for watcher in self.watchers:
            watcher()
        return True

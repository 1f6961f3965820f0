"""Keeps reads of several keys from showing part of a transaction, while a resync brings keys one by one.

Keys that are not ahead of the logs show the state from before the resync. If one is, the read first fetches all its
keys from a node that has that log. It then runs here, so that it also sees this region's writes.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final

import trio

from everwrite.crdt.clock import merge
from everwrite.crdt.tokens import lack_of, positions_in
from everwrite.server.commands.handlers.command_table import is_write, key_positions

if TYPE_CHECKING:
    from everwrite.api.database import Database
    from everwrite.server.requests.reactor.frontend import Frontend
    from everwrite.server.requests.sessions.fetches import Fetches

__all__ = ["WholeReads"]

# Longer than a neighbour's health report of its resync takes to arrive.
REPORT_SECONDS: Final = 5.0


class WholeReads:
    """`is_partial()`: whether a node of this region reports a partial copy; see `PartialCopies`."""

    def __init__(self, store: Database, frontend: Frontend, fetches: Fetches, is_partial: Callable[[], object]) -> None:
        self._store, self._frontend, self._fetches, self._is_partial = store, frontend, fetches, is_partial
        self._checks_until: float | None = None  # None: the reactor defers no reads

    def begin(self) -> None:
        """States are being joined ahead of their log. No command may run between that and this call."""
        self._checks_until = math.inf  # the replicator calls this, so the time is taken at the next read
        self._frontend.set_partial(True)

    def takes(self, words: Sequence[bytes]) -> bool:
        """Whether a command needs `settle`."""
        if self._checks_until == math.inf:
            self._checks_until = trio.current_time() + REPORT_SECONDS
        elif self._checks_until is not None and trio.current_time() >= self._checks_until:
            self._checks_until = trio.current_time() + REPORT_SECONDS if self._is_partial() else None
            self._frontend.set_partial(self._checks_until is not None)
        return self._checks_until is not None and not is_write(words) and len(key_positions(words)) > 1

    async def settle(self, keys: Sequence[bytes], deadline: float) -> None:
        """Return when the keys show whole transactions, which lasts until the next await. Raises `ReadTimeout`."""
        whole: dict[int, int] = {}
        while lack := lack_of(merge(self._store.applied, whole), positions_in(self._store.question(keys))):
            if fetched := await self._fetches.fetch_ahead(keys, {lack.origin: lack.wanted}, deadline):
                self.begin()
            # If no reachable node has that log, the rest of its transactions may never arrive.
            whole = merge(whole, fetched, {lack.origin: lack.wanted})

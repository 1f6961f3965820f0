"""Waiting until this node has applied positions, for tasks: the shell of peers/position_waits.py.

Whatever a request has to find here was written somewhere, and its log is on the way. `log_grew` is called whenever the
store may have applied more, and wakes only those whose positions are reached.
"""

from __future__ import annotations

from collections.abc import Mapping

import trio

from everwrite.crdt.tokens import lack_of
from everwrite.server.peers.position_waits import PositionWaits
from everwrite.server.peers.replicated_store import ReplicatedStore

__all__ = ["Arrivals"]


class Arrivals:
    """See the module."""

    def __init__(self, store: ReplicatedStore) -> None:
        self._store = store
        # An event may be that of several waits: then it comes with the first of them.
        self._waits: PositionWaits[tuple[trio.Event, int]] = PositionWaits()
        self.watches_log = False

    def log_grew(self) -> None:
        """The store may have applied more than before."""
        for event, _ in self._waits.reached(self._store.applied):
            event.set()
        self.watches_log = bool(self._waits)

    async def reach(self, *positions: Mapping[int, int]) -> None:
        """Wait until this node has applied all of these positions; of several, all of any; of none, for ever."""
        applied = self._store.applied
        if any(lack_of(applied, each) is None for each in positions):
            return
        arrived, self.watches_log = trio.Event(), True
        for number, each in enumerate(positions):
            self._waits.add((arrived, number), each)
        try:
            await arrived.wait()
        finally:
            for number in range(len(positions)):
                self._waits.remove((arrived, number))

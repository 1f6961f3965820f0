"""Waiting until this node has applied positions, for tasks: the shell of protocol/position_waits.py.

Whatever a request has to find here was written somewhere, and its log is on the way. `log_grew` is called whenever the
store may have applied more, and wakes only those whose positions are reached.
"""

from collections.abc import Callable, Mapping
from typing import Final

import trio

from everwrite.api.database import Database
from everwrite.crdt.tokens import lack_of
from everwrite.errors import ReadTimeout
from everwrite.server.replication.protocol.position_waits import PositionWaits
from everwrite.server.replication.protocol.stable_positions import missing_positions

__all__ = ["Arrivals"]

GATE_POLL_SECONDS: Final = 0.05
FILL_POLL_SECONDS: Final = 0.5


class Arrivals:
    """Waits for log positions. `admits_states`: see `StateGate.admits`."""

    def __init__(self, store: Database, admits_states: Callable[[Mapping[int, int]], bool] = lambda _: False) -> None:
        self._admits_states = admits_states
        self._store = store
        # An event may be that of several waits: then it comes with the first of them.
        self._waits: PositionWaits[tuple[trio.Event, int]] = PositionWaits()
        self._progress: trio.Event | None = None
        self.watches_log = False

    def log_grew(self) -> None:
        """The store may have applied more than before."""
        for event, _ in self._waits.reached(self._store.applied):
            event.set()
        if self._progress is not None:
            self._progress.set()
        self._progress, self.watches_log = None, bool(self._waits)

    def next_progress(self) -> trio.Event:
        """An event for the next `log_grew`, which also follows commits and the peers' heartbeats."""
        if self._progress is None:
            self._progress, self.watches_log = trio.Event(), True
        return self._progress

    async def reach_transactions(self, positions: Mapping[int, int], seconds: float) -> None:
        """Wait until states with these `Store.transaction_positions` may be joined. Raises `ReadTimeout`."""
        deadline = trio.current_time() + seconds
        while positions and (lack := lack_of(self._store.applied, positions)) and not self._admits_states(positions):
            if (now := trio.current_time()) >= deadline:
                raise ReadTimeout.counted(
                    f"a transaction of origin {lack.origin:016x} on the key has not replicated to this node yet: "
                    "try again"
                )
            with trio.move_on_at(min(deadline, now + GATE_POLL_SECONDS)):
                await self.reach(positions)

    async def reach_writes(self, positions: Mapping[int, int]) -> None:
        """Wait until this node's partitions have the writes up to these positions, from logs or from fills."""
        while missing := missing_positions(self._store, positions):
            with trio.move_on_after(FILL_POLL_SECONDS):
                await self.reach(missing)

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

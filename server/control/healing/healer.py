"""Repairs the tables of a running node as soon as any read of them fails."""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import trio

from everwrite.api.database import Database
from everwrite.crdt.clock import covers
from everwrite.integrity.table_repair import TableRepair, remove_scratch
from everwrite.server.common.settings.node_config import NodeConfig
from everwrite.server.control.healing.fetching import RepairRun
from everwrite.server.replication.protocol.peer import PeerAddress
from everwrite.server.replication.replicator.refetch import held_leaves
from everwrite.server.replication.replicator.replication import Replicator
from everwrite.util.status import last_table_fault

__all__ = ["Healer", "HealingRecord", "TableFaults"]

CATCH_UP_SECONDS: Final = 0.5
# Commands wait this long for a new leader, or for a second attempt, even if the repair stalls at once.
HANDOVER_SECONDS: Final = 1.5
# Between two checks of all tables, if the first has found nothing.
FALSE_ALARM_SECONDS: Final = 1.0


@dataclass
class HealingRecord:
    """What scrubs and repairs have done since the process started. Times are Unix milliseconds."""

    scrubbed_at_ms: int | None = None
    scrubbed_bytes: int = 0
    repaired_files: int = 0


class TableFaults:
    """Notices failed operations on the table files of the store in `directory`, in any thread."""

    def __init__(self, directory: Path) -> None:
        self._folder = os.path.realpath(directory / "tables")
        self._seen = last_table_fault()[0]

    def take(self) -> bool:
        """Whether there was one since the last call."""
        seen, (self._seen, path) = self._seen, last_table_fault()
        return seen != self._seen and os.path.realpath(Path(path).parent) == self._folder


class Healer:
    """Repairs the tables of `store`. The `watchers` are called when `damaged` changes.

    Attributes:
        damaged: Whether a table is, or seems to be, damaged. The node then avoids leading.
        stalled: Why the last attempt at a repair has failed, and what to do; empty if none has.
    """

    def __init__(self, config: NodeConfig, store: Database, replicator: Replicator, record: HealingRecord) -> None:
        self.damaged, self.stalled, self.record = False, "", record
        self.watchers: list[Callable[[], object]] = []
        self._config, self._store, self._replicator = config, store, replicator
        self._false_alarm, self._since = False, 0.0
        self._faults = TableFaults(config.data)
        self._wake, self._attempted = trio.Event(), trio.Event()
        replicator.refetches.is_damaged = self.poll
        store.tolerate_damage(lambda: self.damaged)

    def poll(self) -> bool:
        """Start a repair if a read has failed since the last call. Returns `damaged`."""
        if self._faults.take():
            self.suspect()
        return self.damaged

    def suspect(self) -> bool:
        """Start a repair unless one is running. Returns whether a command that has met damage should wait for it."""
        if not self.damaged:
            self.damaged, self._since = True, time.monotonic()
            self._wake.set()
        handing_over = time.monotonic() < self._since + HANDOVER_SECONDS
        return (handing_over or not self.stalled) and not self._false_alarm

    async def attempt(self) -> None:
        """If tables are damaged, wait until a repair has succeeded or failed. A stalled one is retried at once."""
        self.poll()
        if self.damaged:
            self._wake.set()
            await self._attempted.wait()

    async def run(self) -> None:
        """Repair until cancelled."""
        await trio.to_thread.run_sync(remove_scratch, self._store.files, self._store.path)
        while True:
            await self._wake.wait()
            self._wake = trio.Event()
            for watcher in self.watchers:
                watcher()
            repair = RepairRun(self._config, self._begin, self._sources, self._stall, self._catch_up, self._resume)
            repaired = await repair.run()
            self.record.repaired_files += len(repaired or ())
            self._faults.take()  # those of the repair itself
            self.damaged, self._wake = False, trio.Event()
            self._report("")
            for watcher in self.watchers:
                watcher()
            if not repaired:
                self._false_alarm = True
                await trio.sleep(FALSE_ALARM_SECONDS)
                self._false_alarm = False

    def _begin(self) -> TableRepair:
        store, config, membership = self._store, self._config, self._replicator.membership
        return TableRepair(
            store.files, store.path, store, held=lambda: held_leaves(membership.ring, config.node),
            max_clock_drift_ms=config.max_clock_drift_ms,
        )  # fmt: skip

    def _sources(self) -> list[PeerAddress]:
        return [
            PeerAddress(peer.region, peer.node, peer.address)
            for peer in sorted(self._replicator.peers, key=lambda peer: peer.receiver is None and peer.sender is None)
            if peer.address and peer.node and not peer.former
        ]

    def _report(self, stalled: str) -> None:
        self.stalled = stalled
        self._attempted.set()
        self._attempted = trio.Event()

    def _resume(self) -> None:
        self.stalled = ""

    async def _stall(self, problem: str, seconds: float) -> bool:
        self._wake = trio.Event()
        self._report(problem)
        with trio.move_on_after(seconds):
            await self._wake.wait()
        return True

    async def _catch_up(self, positions: dict[int, int]) -> None:
        """States that are ahead of the log could show part of a transaction. But the damage may block that log."""
        with trio.move_on_after(CATCH_UP_SECONDS):
            while not covers(self._store.applied_dict(), positions):  # noqa: ASYNC110
                await trio.sleep(0.01)

"""Repairs the tables of a running node as soon as any read of them fails."""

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
from everwrite.server.replication.replicator.repair.refetch import held_leaves
from everwrite.server.replication.replicator.replication import Replicator
from everwrite.util.status import last_table_fault

__all__ = ["Healer", "HealingRecord", "TableDamage", "TableFaults"]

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


class TableDamage:
    """Whether the tables of the store in `directory` need a repair.

    Attributes:
        found: A table is, or seems to be, damaged.
        since: Since when, in seconds of `time.monotonic`.
        wake: Set when an attempt at a repair is due.
    """

    def __init__(self, directory: Path) -> None:
        self.found, self.since, self.wake = False, 0.0, trio.Event()
        self._faults = TableFaults(directory)

    def poll(self) -> bool:
        """Call for a repair if a read has failed since the last call. Returns `found`."""
        if self._faults.take():
            self.note()
        return self.found

    def note(self) -> None:
        """Call for a repair unless one is running."""
        if not self.found:
            self.found, self.since = True, time.monotonic()
            self.wake.set()

    def clear(self) -> None:
        """A repair has ended."""
        self._faults.take()  # those of the repair itself
        self.found, self.wake = False, trio.Event()


class Healer:
    """Repairs the tables of `store`. The `watchers` are called when `damaged` changes.

    Attributes:
        stalled: Why the last attempt at a repair has failed, and what to do; empty if none has.
    """

    def __init__(
        self, config: NodeConfig, store: Database, replicator: Replicator, damage: TableDamage, record: HealingRecord
    ) -> None:
        self.stalled, self.record, self.poll = "", record, damage.poll
        self.watchers: list[Callable[[], object]] = []
        self._config, self._store, self._replicator, self._damage = config, store, replicator, damage
        self._false_alarm, self._attempted = False, trio.Event()
        store.tolerate_damage(lambda: damage.found)

    @property
    def damaged(self) -> bool:
        """Whether a table is, or seems to be, damaged. The node then avoids leading."""
        return self._damage.found

    def suspect(self) -> bool:
        """Start a repair unless one is running. Returns whether a command that has met damage should wait for it."""
        self._damage.note()
        handing_over = time.monotonic() < self._damage.since + HANDOVER_SECONDS
        return (handing_over or not self.stalled) and not self._false_alarm

    async def attempt(self) -> None:
        """If tables are damaged, wait until a repair has succeeded or failed. A stalled one is retried at once."""
        self.poll()
        if self.damaged:
            self._damage.wake.set()
            await self._attempted.wait()

    async def run(self) -> None:
        """Repair until cancelled."""
        await trio.to_thread.run_sync(remove_scratch, self._store.files, self._store.path)
        while True:
            await self._damage.wake.wait()
            self._damage.wake = trio.Event()
            for watcher in self.watchers:
                watcher()
            repair = RepairRun(self._config, self._begin, self._sources, self._stall, self._catch_up, self._resume)
            repaired = await repair.run()
            self.record.repaired_files += len(repaired or ())
            self._damage.clear()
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
        self._damage.wake = trio.Event()
        self._report(problem)
        with trio.move_on_after(seconds):
            await self._damage.wake.wait()
        return True

    async def _catch_up(self, positions: dict[int, int]) -> None:
        """States that are ahead of the log could show part of a transaction. But the damage may block that log."""
        with trio.move_on_after(CATCH_UP_SECONDS):
            while not covers(self._store.applied_dict(), positions):  # noqa: ASYNC110
                await trio.sleep(0.01)

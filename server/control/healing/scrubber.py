"""Reads all of a node's files at a bounded rate, so that damage is repaired while the other copies are still good."""

import logging
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Final

import trio

from everwrite.api.database import Database
from everwrite.errors import ClosedError, CorruptionError, EverwriteError, FormatError, StorageError
from everwrite.fs.files import Files
from everwrite.integrity.inspection import fault_of, place
from everwrite.integrity.node_state import STATE_FILES
from everwrite.integrity.scrub import Finding, scrub_store
from everwrite.integrity.table_patch import LiveTables
from everwrite.server.common.placement.file import RingFile
from everwrite.server.common.settings.node_config import NodeConfig
from everwrite.server.control.healing.healer import Healer
from everwrite.server.control.healing.quarantine import Quarantine

__all__ = ["Scrubber", "heal_state_files", "refuse_newer_state_files"]

logger = logging.getLogger("everwrite.healing")

FIRST_PASS_SECONDS: Final = 60.0
# Waking a thread and the event loop costs twice as much CPU as verifying one step.
STEPS_AT_ONCE: Final = 4


def _state_files(directory: Path, files: Files | None = None) -> list[RingFile]:
    return [RingFile(directory, name, files) for name in (*STATE_FILES, "joined")]


def refuse_newer_state_files(directory: Path) -> None:
    """Raise `FormatError` if a newer release wrote a state file. Damage is left to the reader of each."""
    for file in _state_files(directory):
        try:
            file.load()
        except FormatError:
            raise
        except StorageError:
            continue


def heal_state_files(directory: Path, files: Files) -> tuple[int, list[Finding]]:
    """Give each state file two equal copies. Returns how many were restored from their mirrors, and the failures."""
    restored, failures = 0, []
    for file in _state_files(directory, files):
        try:
            # A mirror can be missing or behind without any damage: after a crash, or an earlier release.
            if file.heal() == file.path:
                logger.error("%s was damaged or missing, and is restored [event=file_damaged]", file.path)
                restored += 1
        except FormatError:
            raise
        except StorageError as error:
            if file.path.name == "missed" and not files.exists(file.mirror):
                continue  # it may be in the format of earlier releases
            fault = fault_of(error) if isinstance(error, CorruptionError) else str(error)
            failures.append(Finding(str(file.path), fault))
    return restored, failures


class Scrubber:
    """Scrubs `store`, the node's state files, and the store of the conflict journal that `journal` returns."""

    def __init__(
        self, config: NodeConfig, store: Database, healer: Healer, journal: Callable[[], Database | None]
    ) -> None:
        self.record = healer.record
        self._config, self._store, self._healer, self._journal = config, store, healer, journal
        self._unrepaired: list[Finding] = []

    def problems(self) -> list[str]:
        """The damage that is not repaired yet, each with the next step."""
        tables = [self._healer.stalled or "a table file is being repaired"] if self._healer.damaged else []
        advice = "check the disk, and replace the node with `everwrite ring apply --replace`"
        journals = [
            f"its conflict journal began anew, and the old one is in {path}. `everwrite conflicts` no longer lists its "
            "entries, which may include lost writes; check the disk, and delete that directory"
            for path in sorted(self._config.data.glob("conflicts.damaged-*"))
        ]
        unrepaired = [f"{each}; {advice}" for each in self._unrepaired]
        return tables + unrepaired + journals + Quarantine(self._config.data).problems()

    async def run(self) -> None:
        """Make a pass after every `scrub_interval_seconds`, until cancelled."""
        await trio.sleep(min(FIRST_PASS_SECONDS, self._config.scrub_interval_seconds))
        while rate := self._config.scrub_bytes_per_second:
            try:
                await self.scrub(rate)
            except EverwriteError as error:
                logger.warning("a scrub was interrupted: %s [event=scrub_failed]", error)
                await trio.sleep(FIRST_PASS_SECONDS)
            else:
                interval = self._config.scrub_interval_seconds
                await trio.sleep(min(FIRST_PASS_SECONDS, interval) if self._unrepaired else interval)

    async def scrub(self, bytes_per_second: float, sleep: Callable[[float], Awaitable[None]] = trio.sleep) -> None:
        """Make one pass, paced by `sleep`, and repair the damage. Raises `StorageError` for other failures."""
        restored, unrepaired = await trio.to_thread.run_sync(heal_state_files, self._config.data, self._store.files)
        self.record.repaired_files += restored
        steps = self._steps()
        while some := await trio.to_thread.run_sync(lambda: list(islice(steps, STEPS_AT_ONCE))):
            unrepaired += [step for step in some if isinstance(step, Finding) and not await self._repair(step)]
            size = sum(step for step in some if isinstance(step, int))
            self.record.scrubbed_bytes += size
            await sleep(size / bytes_per_second)
        self._unrepaired, self.record.scrubbed_at_ms = unrepaired, self._store.wall_ms()

    async def _repair(self, finding: Finding) -> bool:
        """Returns False if the file stays damaged, unless the healer reports that."""
        if finding.path.startswith(place(self._store.path, "tables")) and finding.path.endswith(".table"):
            self._healer.suspect()
            await self._healer.attempt()
            return True
        logger.error("%s [event=file_damaged]", finding)
        repaired = await trio.to_thread.run_sync(self._rewrite, finding.path)
        self.record.repaired_files += repaired
        return repaired

    def _steps(self) -> Iterator[int | Finding]:
        yield from scrub_store(self._store)
        if (journal := self._journal()) is not None:
            with suppress(ClosedError):
                yield from scrub_store(journal)

    def _rewrite(self, path: str) -> bool:
        """Replace a file whose content is still in memory. Returns whether that has worked."""
        for store in (self._store, self._journal()):
            with suppress(EverwriteError):
                if store is not None and path == place(store.path, "wal"):
                    return store.maintenance.reclaim_space(truncate_log=True)
                if store is not None and path in (place(store.path, "IDENTITY"), place(store.path, "tables/manifest")):
                    LiveTables(store).rewrite_metadata()
                    return True
        return False

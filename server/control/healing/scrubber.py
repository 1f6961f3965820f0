"""Reads all of a node's files at a bounded rate, so that damage is repaired while the other copies are still good."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Final

import trio

from everwrite.api.database import Database
from everwrite.errors import ClosedError, EverwriteError, StorageError
from everwrite.integrity.inspection import place
from everwrite.integrity.scrub import Finding, finding_of, scrub_store
from everwrite.integrity.table_patch import LiveTables
from everwrite.server.common.placement.file import RingFile
from everwrite.server.common.settings.node_config import NodeConfig
from everwrite.server.control.healing.healer import Healer

__all__ = ["Scrubber"]

logger = logging.getLogger("everwrite.healing")

FIRST_PASS_SECONDS: Final = 60.0
STATE_FILES: Final = ("config-votes", "features", "ring", "ring-votes")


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
        return tables + [f"{each}; {advice}" for each in self._unrepaired]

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

    async def scrub(self, bytes_per_second: float) -> None:
        """Make one pass, and repair what it finds. Raises `StorageError` for other causes than damage."""
        steps, unrepaired = self._steps(), []
        while (step := await trio.to_thread.run_sync(lambda: next(steps, None))) is not None:
            if not isinstance(step, Finding):
                self.record.scrubbed_bytes += step
                await trio.sleep(step / bytes_per_second)
            elif step.path.startswith(place(self._store.path, "tables")) and step.path.endswith(".table"):
                self._healer.suspect()
                await self._healer.attempt()
            else:
                logger.error("%s [event=file_damaged]", step)
                if await trio.to_thread.run_sync(self._rewrite, step.path):
                    self.record.repaired_files += 1
                else:
                    unrepaired.append(step)
        self._unrepaired, self.record.scrubbed_at_ms = unrepaired, self._store.wall_ms()

    def _steps(self) -> Iterator[int | Finding]:
        yield from scrub_store(self._store)
        for file in (RingFile(self._config.data, name) for name in STATE_FILES):
            try:
                yield len(file.load() or b"")
            except StorageError as error:
                yield finding_of(str(file.path), error)
        if (journal := self._journal()) is not None:
            with suppress(ClosedError):
                yield from scrub_store(journal)

    def _rewrite(self, path: str) -> bool:
        """Replace a file whose content is still in memory. Returns whether that has worked."""
        for store in (self._store, self._journal()):
            with suppress(EverwriteError):
                if store is not None and path == place(store.path, "wal"):
                    return store.reclaim_space(truncate_log=True)
                if store is not None and path in (place(store.path, "IDENTITY"), place(store.path, "tables/manifest")):
                    LiveTables(store).rewrite_metadata()
                    return True
        return False

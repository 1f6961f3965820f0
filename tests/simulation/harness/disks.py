"""What outlives a node's process: the disks of the engine and of its slow twin."""

from __future__ import annotations

from functools import partial
from random import Random
from typing import Any, Literal, Protocol

from everwrite.api.database import open_database
from everwrite.replica.identity import AskPeers
from everwrite.tools.origin_renaming import open_renamed
from tests.reference.model_store import ModelStore
from tests.simulation.harness.engine_store import EngineStore
from tests.support.native import MemoryFiles
from tests.support.stores import REPRESENTATIONS, TINY_TABLE_BYTES

DATA = "/data"


class Disk(Protocol):
    """Where a node's store lives. `number` is its region; everything random comes from the run's seed."""

    number: int

    def open(self, now_ms: int) -> Any: ...
    def close(self, store: Any) -> None: ...
    def crash(self, store: Any) -> None: ...
    def sync(self, store: Any) -> None: ...
    def fail(self) -> None: ...
    def heal(self) -> None: ...


class ModelDisk:
    """The model keeps everything in its log; a crash cuts the log somewhere behind the last sync."""

    def __init__(self, number: int, random: Random, durability: str) -> None:
        self.number = number
        self._random = random
        self._store = ModelStore(number, durability=durability)

    def open(self, now_ms: int) -> ModelStore:
        self._store.set_time(now_ms)
        return self._store

    def close(self, store: ModelStore) -> None:
        store.restart()

    def crash(self, store: ModelStore) -> None:
        store.restart(keep=self._random.randint(store.synced, len(store.log)))

    def sync(self, store: ModelStore) -> None:
        store.sync()

    def fail(self) -> None:
        """The model's log never fails."""

    def heal(self) -> None:
        """Nothing is to heal."""


class EngineDisk:
    """The engine on files in memory. Its limits are small, so that short runs fill tables and cut logs."""

    log_sizes = 512, 4 << 10, 1 << 20

    def __init__(self, number: int, random: Random, durability: str) -> None:
        self.number = number
        self._random = random
        self._durability = durability
        self.files = MemoryFiles()
        self.max_clock_drift_ms = 500
        self.boots = 0  # of the machine; 0: the store keeps no watermark
        self.may_be_damaged = False
        self.ask_peers: AskPeers | None = None
        self.next_crash: str | None = None  # "kill" or "power cut"; otherwise either
        self._memtable_bytes = random.choice((4 << 10, 16 << 10, 1 << 20))
        self._segment_bytes = random.choice((4 << 10, 16 << 10, 1 << 20))
        self._log_keep_bytes = random.choice(self.log_sizes)

    def open(self, now_ms: int) -> EngineStore:
        open_store = partial(
            open_database,
            DATA,
            self._durability,
            files=self.files,
            background=False,
            store_id=self.number,
            now_ms=now_ms,
            max_clock_drift_ms=self.max_clock_drift_ms,
            memtable_bytes=self._memtable_bytes,
            table_bytes=TINY_TABLE_BYTES if self._memtable_bytes < 1 << 20 else None,
            segment_bytes=self._segment_bytes,
            log_keep_bytes=self._log_keep_bytes,
            pack_bytes=REPRESENTATIONS[self.number % len(REPRESENTATIONS)],
            boot_id=self.boots.to_bytes(16) if self.boots else None,
        )
        open_node = partial(open_store, ask_peers=self.ask_peers)
        database = open_store() if self.ask_peers is None else open_renamed(open_node, open_store)
        return EngineStore(database, may_be_damaged=self.may_be_damaged)

    def close(self, store: EngineStore) -> None:
        store.close()

    def crash(self, store: EngineStore) -> None:
        self.files.heal()
        # Power loss at its worst, a killed process on a machine that lives on, or something in between.
        keep: Random | Literal["all"] | None = self._random.choice((None, "all", self._random))
        if self.next_crash is not None:
            keep = "all" if self.next_crash == "kill" else self._random
        self.files.crash(keep)
        self.boots += self.boots and keep != "all"

    def fail(self) -> None:
        """Let one of the next few calls that make the log durable or longer fail."""
        operation: Literal["sync", "write"] = self._random.choice(("sync", "write"))
        self.files.fail(operation, path=b"wal", skip=self._random.randrange(4), partial=self._random.randrange(20))

    def heal(self) -> None:
        """Nothing fails from now on."""
        self.files.heal()

    def sync(self, store: EngineStore) -> None:
        store.maintain()

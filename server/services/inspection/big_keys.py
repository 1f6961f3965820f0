"""A background scan for the largest keys of a node."""

import heapq
import time
from typing import TYPE_CHECKING, Final

import msgspec
import trio

from everwrite.errors import EverwriteError
from everwrite.server.commands.handlers.key_sizes import measure_keys

if TYPE_CHECKING:
    from everwrite.api.database import Database

__all__ = ["BigKeys", "Scan"]

BIG_KEYS_MAX: Final = 20
# The scan runs in the event loop, and takes a tenth of its time.
PAUSE_FACTOR: Final = 9


class Scan(msgspec.Struct):
    """The latest scan. `largest` has (bytes, stored key, type) of the `scanned` keys, largest first."""

    started_at_ms: int | None = None
    running: bool = False
    scanned: int = 0
    total: int = 0
    error: str | None = None
    largest: list[tuple[int, bytes, str]] = []


class BigKeys:
    """Scans the store on request, one scan at a time."""

    def __init__(self, store: Database) -> None:
        self.scan = Scan()
        self._store = store
        self._requested = trio.Event()

    def start(self) -> Scan:
        """Start a scan unless one is running, and return it."""
        if not self.scan.running:
            self.scan = Scan(self._store.now_ms(), running=True, total=self._store.statistics()["keys"])
            self._requested.set()
        return self.scan

    async def run(self) -> None:
        """Serve requests until cancelled."""
        while True:
            await self._requested.wait()
            self._requested = trio.Event()
            try:
                await self._measure(self.scan)
            except EverwriteError as error:
                self.scan.error = str(error)
            self.scan.running = False

    async def _measure(self, scan: Scan) -> None:
        start: bytes | None = b""
        while start is not None:
            begun = time.monotonic()
            measured, start = measure_keys(self._store, start)
            scan.scanned += len(measured)
            scan.largest = heapq.nlargest(BIG_KEYS_MAX, [*scan.largest, *measured])
            await trio.sleep(PAUSE_FACTOR * (time.monotonic() - begun))

"""Files that are replaced while a node runs: how it notices."""

import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Final

import trio

from everwrite.errors import ConfigError

__all__ = ["LOOK_SECONDS", "Reloader", "signature_of"]

# How often such files are looked at.
LOOK_SECONDS: Final = 10.0

Signature = tuple[tuple[int, int, int] | None, ...]


def signature_of(paths: Iterable[Path]) -> Signature:
    """What becomes another one when one of these files is written anew, or is gone."""
    found: list[tuple[int, int, int] | None] = []
    for path in paths:
        try:
            status = path.stat()
            found.append((status.st_mtime_ns, status.st_size, status.st_ino))
        except OSError:
            found.append(None)
    return tuple(found)


class Reloader:
    """Loads files again when they have changed, until that succeeds. `report` hears once of each refused version.

    `patient`: only a failure that repeats is reported, because the files are replaced one after the other.
    `retry_seconds`: the least time before a refused version is loaded again.
    """

    def __init__(
        self,
        paths: Iterable[Path | None],
        report: Callable[[ConfigError], object],
        *,
        patient: bool = False,
        retry_seconds: float = 0.0,
    ) -> None:
        self._paths, self._report, self._patient = [*filter(None, paths)], report, patient
        self._retry_seconds, self._retry_at = retry_seconds, 0.0
        self._used = signature_of(self._paths)
        self._refused: Signature | None = None
        self._reported: Signature | None = None

    def reload[T](self, load: Callable[[], T]) -> T | None:
        """What `load` returns; None if the files are unchanged, or it raises `ConfigError`."""
        signature = signature_of(self._paths)
        if signature == self._used or (signature == self._refused and time.monotonic() < self._retry_at):
            return None
        try:
            loaded = load()
        except ConfigError as error:
            if signature != self._reported and (signature == self._refused or not self._patient):
                self._reported = signature
                self._report(error)
            self._refused, self._retry_at = signature, time.monotonic() + self._retry_seconds
            return None
        self._used = signature
        return loaded

    async def reload_in_thread[T](self, load: Callable[[], T]) -> T | None:
        """As `reload`, for a `load` that is too slow for the event loop."""
        return None if signature_of(self._paths) == self._used else await trio.to_thread.run_sync(self.reload, load)

"""Files that are replaced while a node runs: how it notices."""

from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Final

import trio

from everwrite.errors import ConfigError

__all__ = ["LOOK_SECONDS", "Reloader", "Signature", "signature_of"]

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
    """Files that are replaced one after the other, so that `report` hears only of a failure that repeats."""

    def __init__(self, paths: Iterable[Path], report: Callable[[ConfigError], object]) -> None:
        self._paths, self._report = [*paths], report
        self._used = signature_of(self._paths)
        self._refused: Signature | None = None
        self._reported: Signature | None = None

    async def reload[T](self, load: Callable[[], T]) -> T | None:
        """What `load` returns in a thread; None if the files are unchanged, or it raises `ConfigError`."""
        if (signature := signature_of(self._paths)) == self._used:
            self._refused = None
            return None
        try:
            loaded = await trio.to_thread.run_sync(load)
        except ConfigError as error:
            if signature == self._refused and signature != self._reported:
                self._reported = signature
                self._report(error)
            self._refused = signature
            return None
        self._used = signature
        return loaded

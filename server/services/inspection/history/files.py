"""The directory `history` of a node, with one file for each timeline. Its methods block."""

import os
from collections.abc import Collection, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final
from urllib.parse import quote, unquote

from everwrite.server.services.inspection.history.timeline import FILE_BYTES, Timeline

__all__ = ["HistoryFiles"]

# The format version. Files of other versions are left alone.
_SUFFIX: Final = ".v1"


class HistoryFiles:
    """Slots are written in place and never synced: they survive a kill, and a power loss costs the newest ones."""

    def __init__(self, data: Path) -> None:
        self.folder: Final = data / "history"

    def load(self) -> dict[str, Timeline]:
        """The timelines by REGION/NODE, without the slots and files that cannot be read. Raises `OSError`."""
        found = {}
        for path in self.folder.glob(f"*{_SUFFIX}"):
            with suppress(OSError), path.open("rb") as file:
                found[unquote(path.stem)] = Timeline(file.read(FILE_BYTES))
        return found

    def save(self, slots: Mapping[str, Mapping[int, bytes]], removed: Collection[str]) -> dict[str, OSError]:
        """Delete the files of `removed` nodes, and write the nodes' slots at their offsets. Returns errors by node."""
        failures = {}
        for name in {*removed, *slots}:
            try:
                if name in removed:
                    self._path(name).unlink(missing_ok=True)
                if name in slots:
                    self._write(self._path(name), slots[name])
            except OSError as error:
                failures[name] = error
        return failures

    def _write(self, path: Path, slots: Mapping[int, bytes]) -> None:
        self.folder.mkdir(0o700, exist_ok=True)
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT, 0o640)
        try:
            for offset, slot in slots.items():
                if os.pwrite(descriptor, slot, offset) < len(slot):
                    raise OSError(f"a write to {path} was cut short")
        finally:
            os.close(descriptor)

    def _path(self, name: str) -> Path:
        return self.folder / (quote(name, safe="") + _SUFFIX)

"""The directory `history` of a node, with one file for each timeline. Its methods block, and raise `OSError`."""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping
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
        """The timelines by REGION/NODE, without the slots and files that cannot be read."""
        found = {}
        for path in self.folder.glob(f"*{_SUFFIX}"):
            with suppress(OSError), path.open("rb") as file:
                found[unquote(path.stem)] = Timeline(file.read(FILE_BYTES))
        return found

    def save(self, slots: Mapping[str, Mapping[int, bytes]], removed: Iterable[str]) -> None:
        """Write the nodes' slots at their offsets, and delete the files of `removed` nodes."""
        for name in removed:
            self._path(name).unlink(missing_ok=True)
        self.folder.mkdir(exist_ok=True)
        for name, by_offset in slots.items():
            descriptor = os.open(self._path(name), os.O_WRONLY | os.O_CREAT, 0o644)
            try:
                for offset, slot in by_offset.items():
                    if os.pwrite(descriptor, slot, offset) < len(slot):
                        raise OSError(f"a write to {self._path(name)} was cut short")
            finally:
                os.close(descriptor)

    def _path(self, name: str) -> Path:
        return self.folder / (quote(name, safe="") + _SUFFIX)

"""Sets aside a store that cannot be opened, so that its node can bootstrap a new one.

Nothing is deleted, except for old log that was retained for absent peers, as far as the new store needs its space.
"""

import shutil
from contextlib import ExitStack, suppress
from itertools import pairwise
from pathlib import Path
from typing import Final

from everwrite.errors import CorruptionError, StorageError
from everwrite.fs.files import PosixFiles
from everwrite.integrity.backup import checkpoint_position
from everwrite.integrity.node_state import REBUILDING, mirror_name
from everwrite.replica.log import log_retention
from everwrite.storage import manifest as manifests
from everwrite.storage.checked_table import is_damage, is_failed_read
from everwrite.wal.reader import segment_starts

__all__ = ["Quarantine", "needs_new_store"]

_ESSENTIAL: Final = ("IDENTITY", "tables/manifest", "wal")
# In this order, so that a half-moved store does not open. The ring and its votes belong to the node, and stay.
_STORE_STATE: Final = ("config-votes", "bootstrap")
_MOVED: Final = ("IDENTITY", *_STORE_STATE, *map(mirror_name, _STORE_STATE), "tables", "wal")


def needs_new_store(directory: Path, error: BaseException) -> bool:
    """Whether `error`, from opening the store in `directory`, shows damage to its identity, manifest or log."""
    if isinstance(error, CorruptionError):
        path = Path(error.path)
    elif isinstance(error, StorageError) and is_damage(error) and is_failed_read(error):
        path = Path(error.filename)
    else:
        return False
    return any(path.resolve().is_relative_to((directory / name).resolve()) for name in _ESSENTIAL)


class Quarantine:
    """The subdirectory `damaged` of a data directory. Methods raise `OSError`."""

    def __init__(self, directory: Path) -> None:
        self.path: Final = directory / "damaged"
        self._directory, self._files = directory, PosixFiles()
        self._unfinished, self._marker = directory / "damaged.tmp", directory / REBUILDING

    @property
    def rebuilding(self) -> bool:
        """Whether the new store has yet to catch up."""
        return self._marker.exists()

    def obstacle(self) -> str:
        """Why the store cannot be set aside; empty if it can."""
        if self.path.exists():
            return f"{self.path} still holds an earlier damaged store"
        for path in (self._directory / "tables", self._directory / "wal"):
            if path.is_symlink() or path.is_mount():
                return f"{path} is a link or a mount point"
            if path.is_dir() and not any(path.iterdir()):
                return f"{path} is empty, like a volume that is not mounted"
        free = shutil.disk_usage(self._directory).free + sum(path.stat().st_size for path in self._old_segments())
        return "the disk has no space for a second store" if free < self._table_bytes() else ""

    def set_aside(self) -> None:
        """Move the closed store. After a crash, `resume` finishes that."""
        files = self._files
        with ExitStack() as stack:
            stack.callback(files.lock(self._directory / "LOCK").release)
            wanted = 2 * self._table_bytes()  # the new store's log and compactions need space too
            for segment in self._old_segments():
                if shutil.disk_usage(self._directory).free >= wanted:
                    break
                files.remove(segment)
                files.sync_folder(segment.parent)
            files.mkdir(self._unfinished)
            files.replace_file(self._marker, b"")
            for name in _MOVED:
                if files.exists(self._directory / name):
                    files.rename_file(self._directory / name, self._unfinished / name)
                    files.sync_folder(self._unfinished)
                    files.sync_folder(self._directory)
            files.rename_file(self._unfinished, self.path)
            files.sync_folder(self._directory)

    def resume(self) -> None:
        """Finish an interrupted `set_aside`."""
        if self._unfinished.exists():
            self.set_aside()

    def note_rebuilt(self) -> None:
        """End `rebuilding`."""
        self._marker.unlink(missing_ok=True)
        self._files.sync_folder(self._directory)

    def problems(self) -> list[str]:
        """One line for the status, until an operator has removed the old store."""
        if self.rebuilding:
            return [f"its store is being rebuilt from its peers; keep {self.path} until that has finished"]
        text = (
            f"its store was rebuilt from its peers, and the old one is in {self.path}. Writes at ONE that had reached "
            "no peer are only there (`everwrite doctor --salvage`); check the disk, and delete that directory"
        )
        return [text] if self.path.exists() else []

    def _table_bytes(self) -> int:
        return sum(path.stat().st_size for path in self._directory.glob("tables/*"))

    def _old_segments(self) -> list[Path]:
        """The segments before the recent log, oldest first; of a readable manifest, only those that it covers."""
        folder = self._directory / "wal"
        starts = segment_starts(self._files, folder) if folder.is_dir() else []
        limit = max(starts, default=0) - log_retention.LOG_KEEP_BYTES_MIN
        with suppress(StorageError):
            manifest = manifests.load(self._files, str(self._directory / "tables" / "manifest"))
            limit = min(limit, 0 if manifest is None else checkpoint_position(manifest))
        return [folder / f"{start:016x}.log" for start, end in pairwise(starts) if end <= limit]

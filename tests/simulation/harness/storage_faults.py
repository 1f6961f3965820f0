"""Damage to the files of a data directory, simulated or real."""

from __future__ import annotations

from fnmatch import fnmatch
from random import Random
from typing import Final

from everwrite.fs.files import Files
from everwrite.integrity.inspection import table_name
from everwrite.storage import manifest
from tests.support.native import MemoryFiles

REAL_FAULTS: Final = ("bit flip", "truncation", "zeroed block", "missing file")
FAULTS: Final = (*REAL_FAULTS, "read error")  # which needs `MemoryFiles`
FILE_KINDS: Final = {
    "log": "wal/*.log",
    "watermark": "wal/synced",
    "acknowledgements": "wal/acked",
    "identity": "IDENTITY",
    "manifest": "tables/manifest",
    "ring": "ring",
    "ring votes": "ring-votes",
    "features": "features",
    "config votes": "config-votes",
    "bootstrap": "bootstrap",
    "joined": "joined",
    "missed": "missed",
    "mirror": "mirror.*",
}
JOURNAL_FILES: Final = (
    "conflicts/IDENTITY",
    "conflicts/wal/*.log",
    "conflicts/tables/manifest",
    "conflicts/tables/*.table",
)
BLOCK_BYTES: Final = 512
TAIL_BYTES: Final = 60


def paths_of(files: Files, directory: str, pattern: str) -> list[str]:
    """The files of a data directory that match a pattern, oldest first."""
    folder, _, name = f"{directory}/{pattern}".rpartition("/")
    names = files.listdir(folder) if files.exists(folder) else []
    return [f"{folder}/{each}" for each in sorted(names) if fnmatch(each, name)]


def table_paths(files: Files, directory: str = "/data") -> list[str]:
    """The table files in a store's manifest, oldest first. table_faults.py damages these."""
    stored = manifest.load(files, f"{directory}/tables/manifest") or manifest.Manifest()
    return [f"{directory}/tables/{table_name(info.number)}" for info in reversed(stored.tables)]


def damage(files: Files, path: str, fault: str, random: Random, *, tail: bool = False) -> None:
    """Durably apply one of `FAULTS` to the used part of a file; with `tail`, to its last bytes."""
    if fault == "read error":
        assert isinstance(files, MemoryFiles)
        files.fail("read", path=path, times=-1)
        return
    if fault == "missing file":
        files.remove(path)
        files.sync_folder(path.rpartition("/")[0])
        return
    data = files.read_file(path)
    if not (used := len(data.rstrip(b"\0"))):
        return
    at = random.randrange(max(0, used - TAIL_BYTES) if tail else 0, used)
    with files.open_file(path, "write") as file:
        if fault == "bit flip":
            file.write(at, bytes([data[at] ^ 1 << random.randrange(8)]))
        elif fault == "truncation":
            file.truncate(at)
        else:
            assert fault == "zeroed block", fault
            at -= at % BLOCK_BYTES
            file.write(at, bytes(min(BLOCK_BYTES, len(data) - at)))
        file.sync()

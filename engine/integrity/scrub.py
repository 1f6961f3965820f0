"""Verifies the checksums of an open store's files in small steps, which the caller paces."""

from collections.abc import Iterator
from itertools import chain
from typing import Final, NamedTuple

from everwrite.errors import CorruptionError, LogCutError, StorageError
from everwrite.fs.files import Files
from everwrite.integrity.inspection import fault_of, place, table_name
from everwrite.integrity.invariants import skip_frames
from everwrite.integrity.table_patch import LiveTables
from everwrite.replica.identity import decode_identity
from everwrite.replica.log.frames import KnownFrameReader
from everwrite.replica.store import Store
from everwrite.storage import manifest as manifests
from everwrite.storage.checked_table import CheckedTable, is_damage

__all__ = ["Finding", "finding_of", "scrub_store", "scrub_table"]

STEP_BYTES: Final = 1 << 20


class Finding(NamedTuple):
    """A damaged file, and its first fault."""

    path: str
    fault: str

    def __str__(self) -> str:
        return f"{self.path}: {self.fault}"


def finding_of(path: str, error: StorageError) -> Finding:
    """Describe the damage that `error` reports. Raises it if it has another cause."""
    if not is_damage(error):
        raise error
    if isinstance(error, CorruptionError):
        return Finding(path, f"{fault_of(error)} (byte offset {error.offset})")
    return Finding(path, str(error.strerror))


def scrub_store(store: Store) -> Iterator[int | Finding]:
    """Read the tables, the log, the manifest and the identity. Yields each step's bytes, and each damaged file.

    Files that are written meanwhile are left to the next pass. Raises `StorageError` for other causes than damage.
    """
    live = LiveTables(store)
    for info in live.manifest.tables:
        steps = scrub_table(store.files, place(store.path, "tables", table_name(info.number)), info.size)
        with live.manifest_lock:  # failing to open a table that was just merged would count as damage
            if not _is_listed(live, info.number):
                continue
            opened = next(steps)
        for step in chain([opened], steps):
            if not _is_listed(live, info.number):
                break  # a compaction has read and replaced it
            yield step
    yield from _scrub_log(store)
    for name, decode in ("tables/manifest", manifests.decode), ("IDENTITY", decode_identity):
        path = place(store.path, name)
        try:
            decode(data := bytes(store.files.read_file(path)), path)
            yield len(data)
        except StorageError as error:
            yield finding_of(path, error)


def _is_listed(live: LiveTables, number: int) -> bool:
    return any(table.number == number for table in live.manifest.tables)


def scrub_table(files: Files, path: str, size: int) -> Iterator[int | Finding]:
    """As `scrub_store`, for one table file that must have `size` bytes. The first step only opens it."""
    try:
        table = CheckedTable(files, path, size)
        yield 0
        for offset in range(0, size, STEP_BYTES):
            yield len(table.read(offset, STEP_BYTES))
    except StorageError as error:
        yield finding_of(path, error)


def _scrub_log(store: Store) -> Iterator[int | Finding]:
    folder, end, position = place(store.path, "wal"), store.statistics()["log_durable"], 0
    start = None  # of the segment; without it, each reader would list the folder
    while (position := max(position, store.statistics()["log_start"])) < end:
        try:
            reader = KnownFrameReader(store.files, folder, position, start)
            reached, start = skip_frames(reader, end, STEP_BYTES), reader.segment_start
        except (StorageError, LogCutError) as error:
            store.applied_dict()  # waits for a truncation that is under way
            if store.statistics()["log_start"] > position:
                continue
            yield finding_of(folder, error) if isinstance(error, StorageError) else Finding(folder, "a file is missing")
            return
        yield reached - position
        position = reached

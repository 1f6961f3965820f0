"""Finds files of a newer release before a repair, a salvage or a restore could mistake them for damage."""

from collections.abc import Callable, Iterator
from functools import partial
from typing import Final

from everwrite.crdt.placement import PlacementRule
from everwrite.errors import FormatError, LogCutError, StorageError
from everwrite.fs.files import Files
from everwrite.integrity.inspection import place
from everwrite.integrity.invariants import skip_frames
from everwrite.integrity.node_state import JOURNAL
from everwrite.replica.identity import decode_identity
from everwrite.replica.log.frames import KnownFrameReader
from everwrite.storage import manifest as manifests
from everwrite.storage.checked_table import CheckedTable
from everwrite.wal.reader import segment_starts

__all__ = ["refuse_newer_files"]

_UNLIMITED: Final = 1 << 62


def refuse_newer_files(files: Files, directory: str) -> None:
    """Raise `FormatError` if a newer release wrote a file of a closed store or of its conflict journal.

    It reads the whole log and the footers of the tables. Damaged and missing files are skipped.
    """
    for store in (directory, place(directory, JOURNAL)):
        for check in _checks(files, store):
            try:
                check()
            except FormatError:
                raise
            except StorageError, LogCutError:
                continue


def _checks(files: Files, store: str) -> Iterator[Callable[[], object]]:
    identity, tables, log = (place(store, name) for name in ("IDENTITY", "tables", "wal"))
    if files.exists(identity):
        yield lambda: PlacementRule.decode(decode_identity(bytes(files.read_file(identity)), identity).placement)
    yield partial(manifests.load, files, place(tables, "manifest"))
    for name in files.listdir(tables) if files.exists(tables) else ():
        if name.endswith(".table"):
            yield partial(_check_footer, files, place(tables, name))
    starts = segment_starts(files, log) if files.exists(log) else []
    for start, limit in zip(starts, [*starts[1:], _UNLIMITED], strict=False):
        yield partial(skip_frames, KnownFrameReader(files, log, start), limit, _UNLIMITED)


def _check_footer(files: Files, path: str) -> None:
    with files.open_file(path, "read") as file:
        CheckedTable(files, path, file.size())

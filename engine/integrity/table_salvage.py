"""Reads what is left of a damaged table file, and names the key ranges that are not."""

from collections.abc import Callable, Iterator

from everwrite.errors import StorageError
from everwrite.fs.files import Files
from everwrite.storage.checked_table import CheckedTable, is_damage
from everwrite.storage.manifest import TableInfo
from everwrite.storage.table_scan import TableScan

__all__ = ["readable_blocks", "scanned_blocks"]

Block = list[tuple[bytes, bytes | None]]
# Gets the place in the file, the first lost key, and the key after the last one (None: unknown).
OnLoss = Callable[[str, bytes, bytes | None], object]


def readable_blocks(files: Files, path: str, info: TableInfo, lose: OnLoss) -> Iterator[Block]:
    """The entries of each intact data block. Raises `StorageError` only for other causes than damage."""
    try:
        table = CheckedTable(files, path, info.size)
    except StorageError as error:
        if not is_damage(error):
            raise
        yield from scanned_blocks(files, path, info, lose)
        return
    for number in range(len(table)):
        try:
            yield table.entries(number)
        except StorageError as error:
            if not is_damage(error):
                raise
            lose(f"{path}, block {number}", *table.bounds(number))


def scanned_blocks(files: Files, path: str, known: TableInfo, lose: OnLoss) -> Iterator[Block]:
    """As `readable_blocks`, for a file without a directory. If `known.entries` is 0, its key range is unknown."""
    end, following = 0, known.smallest
    try:
        for offset, block_end, entries in TableScan(files, path):
            if offset > end:
                lose(f"{path}, bytes {end} to {offset}", following, entries[0][0])
            yield entries
            end, following = block_end, entries[-1][0] + b"\0"
    except StorageError as error:
        if not is_damage(error):
            raise
    beyond = known.largest + b"\0"
    if not known.entries:
        lose(f"{path}, from byte {end} on, if blocks lay there", following, None)
    elif following != beyond:
        lose(f"{path}, from byte {end} on" if end else f"{path}, the whole table", following, beyond)

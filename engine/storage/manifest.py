"""The manifest: which table files make up the map, and the checkpoint that they hold the state of.

One small file, replaced as a whole whenever the set of tables changes; the bytes are described
in docs/internals/formats/manifest.md.
"""

import struct
from functools import cached_property
from typing import Any, NamedTuple

import msgpack

from everwrite.errors import CorruptionError
from everwrite.fs.files import Files
from everwrite.util.framed_file import framed, unframed
from everwrite.util.quantities import plural

__all__ = ["Manifest", "TableDamage", "TableInfo", "decode", "encode", "load", "save"]

MAGIC = b"EWMANIF\n"
# The same fields. A store takes 5 with its first yielding write or TTL entry, and 4 with its first Bloom filter.
VERSION_YIELDING = 5
VERSION_LIFETIMES = 4
VERSION = 3
# Every run is one table.
VERSION_UNSPLIT = 2
# The same fields, and no table has packed collections.
VERSION_UNPACKED = 1
_HEADER = struct.Struct("<8sIIQ")  # magic, version, checksum, size of the body
_ADVICE = "restore the directory from a backup or a replica"
_FIXED = struct.Struct("<QI")  # next file number, size of the checkpoint
_COUNT = struct.Struct("<I")
_TABLE = struct.Struct("<QQQQII")  # number, size, entries, removed, sizes of the two keys
_PLACE = struct.Struct("<QQQBI")  # run, into, start offset, bounded, size of the start key


class _TableFields(NamedTuple):
    number: int
    size: int
    entries: int
    removed: int
    smallest: bytes
    largest: bytes
    run: int = 0
    into: int = 0
    start: bytes = b""
    start_offset: int = 0
    bounded: bool = False


class TableInfo(_TableFields):
    """One table file: its number (which names it), size in bytes, entries (remove markers among them), key range.

    Attributes:
        run: The id of its sorted run; 0: its own number.
        into: The run that its run is being merged into, or 0.
        start: Unless empty, the entries below this key have been compacted and must not be read.
        start_offset: The bytes of the file that these take.
        bounded: Whether it was written under a size limit.
    """

    # Every compaction step reads these of all tables, so they are computed once.

    @cached_property
    def run_id(self) -> int:
        """The id of its run."""
        return self.run or self.number

    @cached_property
    def destination(self) -> int:
        """The run that has its entries once the merge under way has ended."""
        return self.into or self.run_id

    @cached_property
    def first(self) -> bytes:
        """The smallest key that counts."""
        return self.start or self.smallest

    @cached_property
    def live_size(self) -> int:
        """The bytes from `first` on."""
        return self.size - self.start_offset

    @cached_property
    def record(self) -> bytes:
        """Its entry in the manifest."""
        place = _PLACE.pack(self.run, self.into, self.start_offset, self.bounded, len(self.start))
        return _unsplit_record(self) + place + self.start

    def overlaps(self, other: TableInfo) -> bool:
        """Whether the two key ranges intersect."""
        return self.first <= other.largest and other.first <= self.largest

    def replaced_by(self, copy: TableInfo | None) -> TableInfo | None:
        """A `copy` of some of its entries, in its place. None if none of these counts."""
        if copy is None or copy.largest < self.start:
            return None
        start = self.start if self.start > copy.smallest else b""
        return copy._replace(run=self.run_id, into=self.into, start=start, bounded=self.bounded)


class TableDamage(NamedTuple):
    """What is wrong at a place of a table file, and which keys it concerns: from `first_key`, before `next_key`.

    Both are None for damage of what isn't entries, `next_key` alone for the last block.
    """

    path: str
    offset: int
    reason: str
    first_key: bytes | None
    next_key: bytes | None


class Manifest(NamedTuple):
    """The tables, newest first, the next unused file number, the caller's checkpoint, and the format version."""

    tables: tuple[TableInfo, ...] = ()
    next_number: int = 1
    checkpoint: bytes = b""
    version: int = VERSION

    def checkpoint_fields(self) -> dict[str, Any]:
        """The checkpoint of a store, decoded; empty if it has none."""
        return msgpack.unpackb(self.checkpoint, strict_map_key=False) if self.checkpoint else {}


def _unsplit_record(table: TableInfo) -> bytes:
    fixed = _TABLE.pack(table.number, table.size, table.entries, table.removed, len(table.smallest), len(table.largest))
    return fixed + table.smallest + table.largest


def encode(manifest: Manifest) -> bytes:
    """The file's content."""
    parts = [_FIXED.pack(manifest.next_number, len(manifest.checkpoint)), manifest.checkpoint]
    parts.append(_COUNT.pack(len(manifest.tables)))
    if manifest.version > VERSION_UNSPLIT:
        parts += [table.record for table in manifest.tables]
    else:
        parts += map(_unsplit_record, manifest.tables)
    body = b"".join(parts)
    return framed(MAGIC, manifest.version, struct.pack("<Q", len(body)) + body)


class _Body:
    """Takes fields off the body, and says where it ended too early."""

    def __init__(self, data: bytes, path: str) -> None:
        self.data = data
        self.path = path
        self.at = _HEADER.size

    def take(self, size: int) -> bytes:
        if size > len(self.data) - self.at:
            raise _damaged(self.path, self.at, f"a field of {plural(size, 'byte')} doesn't fit")
        self.at += size
        return self.data[self.at - size : self.at]

    def unpack(self, layout: struct.Struct) -> tuple[int, ...]:
        return layout.unpack(self.take(layout.size))


def _damaged(path: str, offset: int, reason: str) -> CorruptionError:
    return CorruptionError(f"{path}: damaged at byte offset {offset}: {reason}; {_ADVICE}", path=path, offset=offset)


def decode(data: bytes, path: str) -> Manifest:
    """The manifest in a file's content; `path` is for messages.

    Raises `CorruptionError`, or `FormatError` when a newer release wrote it.
    """
    if len(data) < _HEADER.size:
        raise _damaged(path, len(data), "the file ends within its header")
    unframed(data, MAGIC, VERSION_YIELDING, path, "a manifest", _ADVICE)
    _, version, _, size = _HEADER.unpack_from(data)
    if size != len(data) - _HEADER.size:
        raise _damaged(path, 16, f"the body should have {plural(size, 'byte')}")
    body = _Body(data, path)
    next_number, checkpoint_size = body.unpack(_FIXED)
    checkpoint = body.take(checkpoint_size)
    tables = []
    for _ in range(body.unpack(_COUNT)[0]):
        number, table_size, entries, removed, smallest_size, largest_size = body.unpack(_TABLE)
        smallest = body.take(smallest_size)
        fields = number, table_size, entries, removed, smallest, body.take(largest_size)
        run, into, offset, bounded, start_size = body.unpack(_PLACE) if version > VERSION_UNSPLIT else (0,) * 5
        if bounded > 1:
            raise _damaged(path, body.at, "a table has an invalid flag")
        tables.append(TableInfo(*fields, run, into, body.take(start_size), offset, bool(bounded)))
    if body.at != len(data):
        raise _damaged(path, body.at, "bytes follow the last table")
    return Manifest(tuple(tables), next_number, checkpoint, version)


def load(files: Files, path: str) -> Manifest | None:
    """Read the manifest `path`; None when there is no such file."""
    if not files.exists(path):
        return None
    return decode(files.read_file(path), path)


def save(files: Files, path: str, manifest: Manifest) -> None:
    """Replace the manifest `path`, atomically and durably."""
    files.replace_file(path, encode(manifest))

"""The files in which stopped nodes pass keys to each other during a placement migration.

See docs/internals/formats/placement.md.
"""

import struct
from collections.abc import Iterable, Iterator
from itertools import chain
from pathlib import Path
from typing import Final

import msgspec

from everwrite.errors import CorruptionError, newer_format
from everwrite.fs.files import Files
from everwrite.util.checksum import checksum

__all__ = ["ExchangeFile", "Header"]

_VERSION: Final = 1
_START: Final = b"EWRTMOVE" + struct.pack("<I", _VERSION)
_RECORD: Final = struct.Struct("<II")


class Header(msgspec.Struct, array_like=True, frozen=True):
    """Who exported, and from which state of the cluster.

    `node` and `members`, the data nodes that it knows, are `region/name`. `source` and `target` are encoded placement
    rules. `epochs` are those of the rings by region. `origin` and `written` identify the node's last update.
    """

    node: str
    members: tuple[str, ...]
    source: bytes
    target: bytes
    epochs: dict[str, int]
    origin: int
    written: int


class ExchangeFile:
    """The export of the node `region/name` in `directory`: a header and batches of key states."""

    def __init__(self, files: Files, directory: Path, node: str) -> None:
        self.path: Final = directory / f"{node.replace('/', '@')}.keys"
        self._marker = self.path.with_suffix(".imported")
        self._files = files

    def exists(self) -> bool:
        """Whether the file is there."""
        return self._files.exists(self.path)

    def remove(self) -> None:
        """Remove the file and its marker, if they are there."""
        for path in (self.path, self._marker):
            if self._files.exists(path):
                self._files.remove(path)
                self._files.sync_folder(path.parent)

    def mark_imported(self, target: bytes) -> None:
        """Leave a marker that the node has begun to switch to the encoded rule `target`."""
        self._files.replace_file(self._marker, target)

    def imported(self, target: bytes | None) -> bool:
        """Whether `mark_imported(target)` was called for this directory."""
        return self._files.exists(self._marker) and self._files.read_file(self._marker) == target

    def write(self, header: Header, batches: Iterable[bytes]) -> None:
        """Replace the file, atomically and durably. Raises StorageError."""
        self._files.mkdir(self.path.parent)
        scratch = self.path.with_suffix(".tmp")
        if self._files.exists(scratch):
            self._files.remove(scratch)
        with self._files.open_file(scratch, "fresh") as file:
            file.write(0, _START)
            offset = len(_START)
            for record in chain([msgspec.msgpack.encode(header)], batches, [b""]):
                file.write(offset, _RECORD.pack(len(record), checksum(record, offset & 0xFFFFFFFF)) + record)
                offset += _RECORD.size + len(record)
            file.sync()
        self._files.rename_file(scratch, self.path)
        self._files.sync_folder(self.path.parent)

    def header(self) -> Header:
        """The header, once the whole file has been checked. Raises CorruptionError or FormatError."""
        records = self._records()
        first = next(records, b"")
        for _ in records:
            pass
        try:
            return msgspec.msgpack.decode(first, type=Header)
        except msgspec.DecodeError:
            raise self._damaged(len(_START)) from None

    def batches(self) -> Iterator[bytes]:
        """The batches, in order. Raises as `header`."""
        records = self._records()
        next(records, None)
        return records

    def _records(self) -> Iterator[bytes]:
        with self._files.open_file(self.path, "read") as file:
            end, offset = file.size(), len(_START)
            if end < offset or file.read(0, 8) != _START[:8]:
                raise self._damaged(0)
            if (version := int.from_bytes(file.read(8, 4), "little")) != _VERSION:
                raise newer_format(self.path, f"format version {version}") if version else self._damaged(8)
            while offset + _RECORD.size <= end:
                size, expected = _RECORD.unpack(file.read(offset, _RECORD.size))
                if offset + _RECORD.size + size > end:
                    break
                record = file.read(offset + _RECORD.size, size) if size else b""
                if checksum(record, offset & 0xFFFFFFFF) != expected:
                    break
                if not record:
                    return
                yield record
                offset += _RECORD.size + size
            raise self._damaged(offset)

    def _damaged(self, offset: int) -> CorruptionError:
        return CorruptionError(
            f"{self.path} is damaged or incomplete at byte offset {offset}: copy it again",
            path=str(self.path),
            offset=offset,
        )

"""The files `ring` and `ring-votes` in a node's data folder: the rings that it knows, and what it has promised of the
next one, across restarts (docs/internals/formats/ring.md)."""

from __future__ import annotations

import struct
from collections.abc import Iterable
from pathlib import Path
from typing import Final, NoReturn, Protocol

import msgspec

from everwrite.errors import CorruptionError, FormatError
from everwrite.fs.files import Files, PosixFiles
from everwrite.server.common.placement.ring import Ring
from everwrite.util.checksum import checksum

__all__ = ["RingFile", "RingStorage", "decode_rings", "encode_rings"]

_MAGIC: Final = b"EWRTRING"
_VERSION: Final = 1
_HEADER: Final = struct.Struct("<8sII")


class RingStorage(Protocol):
    """Where a node keeps one thing about rings."""

    def load(self) -> bytes | None:
        """What was saved last; None when nothing ever was."""
        ...

    def save(self, data: bytes) -> None:
        """Keep `data` in place of what was there, durably before it returns."""
        ...


def encode_rings(rings: Iterable[Ring]) -> bytes:
    """What is saved in the file `ring`."""
    return msgspec.msgpack.encode([ring.encode() for ring in rings])


def decode_rings(data: bytes) -> list[Ring]:
    """The rings in what was saved."""
    return [Ring.decode(document) for document in msgspec.msgpack.decode(data, type=list[bytes])]


class RingFile:
    """The storage of a node that has a data folder: a file in it, replaced as a whole."""

    def __init__(self, folder: Path, name: str, files: Files | None = None) -> None:
        self.path: Final = folder / name
        self._files = files if files is not None else PosixFiles()

    def load(self) -> bytes | None:
        """See `RingStorage`. Raises CorruptionError or FormatError, StorageError when the file can't be read."""
        if not self._files.exists(self.path):
            return None
        data = self._files.read_file(self.path)
        if len(data) < _HEADER.size or data[:8] != _MAGIC:
            self._damaged("not a file about rings", 0)
        _, version, expected = _HEADER.unpack_from(data)
        payload = data[_HEADER.size :]
        if checksum(payload, checksum(data[:12])) != expected:
            self._damaged("checksum mismatch", 12)
        if version != _VERSION:
            raise FormatError(
                f"{self.path}: a file about rings of format version {version}, this release knows {_VERSION}; "
                "open it with the release that wrote it, or a newer one"
            )
        return payload

    def save(self, data: bytes) -> None:
        """See `RingStorage`. Raises ReadOnlyError when the disk is full, StorageError when it fails otherwise."""
        start = _HEADER.pack(_MAGIC, _VERSION, 0)[:12]
        self._files.replace_file(self.path, start + struct.pack("<I", checksum(data, checksum(start))) + data)

    def remove(self) -> None:
        """Delete the file if it exists. Raises StorageError."""
        if self._files.exists(self.path):
            self._files.remove(self.path)

    def _damaged(self, what: str, offset: int) -> NoReturn:
        raise CorruptionError(
            f"{self.path}: {what} (damaged at byte offset {offset}): replace this node by one with an empty data "
            "directory (everwrite ring apply --replace), because its consensus votes are lost",
            path=str(self.path),
            offset=offset,
        )

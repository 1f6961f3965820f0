"""The files with the checkpoints of indexes; docs/internals/search.md has the format.

A checkpoint is a cache. It is not synced, and whatever is wrong with it only costs a rebuild.
"""

import hashlib
import shutil
import struct
import unicodedata
import zlib
from collections.abc import Collection, Iterable
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO, Final

import msgspec

from everwrite.server.search.steps import Records

__all__ = ["CheckpointWriter", "Checkpoints", "checkpoint_name"]

FOLDER: Final = "indexes"
# Raise it with any change of the records, or of how values become terms and vectors.
FORMAT_VERSION: Final = 1
RECORD_BYTES_MAX: Final = 256 << 20
_HEADER: Final = struct.Struct("<II")


def checkpoint_name(database: int, record: bytes, dictionary: str = "") -> str:
    """The file name for a definition in the database with this id. It changes with all that the content depends on.

    `dictionary` is the version of the one that finds the language's words, if it needs one.
    """
    identity = FORMAT_VERSION, unicodedata.unidata_version + dictionary, database, record
    return hashlib.blake2b(msgspec.msgpack.encode(identity), digest_size=16).hexdigest()


def _first_checksum(name: str) -> int:
    return zlib.crc32(name.encode())


class CheckpointWriter:
    """Writes one checkpoint, which replaces the earlier one at `commit`. Its methods block, and raise `OSError`."""

    def __init__(self, path: Path) -> None:
        self._path, self._unfinished, self._checksum = path, path.with_suffix(".tmp"), _first_checksum(path.name)
        path.parent.mkdir(mode=0o700, exist_ok=True)
        self._file = self._unfinished.open("wb")

    def append(self, encoded_records: Iterable[bytes]) -> None:
        """Add records in msgpack."""
        for each in encoded_records:
            self._checksum = zlib.crc32(each, self._checksum)
            self._file.writelines((_HEADER.pack(len(each), self._checksum), each))

    def commit(self) -> None:
        """Publish the file."""
        self._file.close()
        self._unfinished.replace(self._path)

    def abort(self) -> None:
        """Remove the file, unless it is committed."""
        with suppress(OSError):
            self._file.close()
        self._unfinished.unlink(missing_ok=True)


class Checkpoints:
    """The checkpoints in a data directory. Its methods block."""

    def __init__(self, data: Path) -> None:
        self.folder = data / FOLDER

    def reader(self, name: str) -> Records | None:
        """The records of a checkpoint, or None. Taking one may raise `OSError` or ValueError."""
        return self._records(name) if (self.folder / name).is_file() else None

    def _records(self, name: str) -> Records:
        checksum = _first_checksum(name)
        with (self.folder / name).open("rb") as file:
            while True:
                size, expected = _HEADER.unpack(_read_exactly(file, _HEADER.size))
                if (checksum := zlib.crc32(encoded := _read_exactly(file, size), checksum)) != expected:
                    raise ValueError(f"{file.name} has a wrong checksum")
                yield msgspec.msgpack.decode(encoded)

    def writer(self, name: str) -> CheckpointWriter:
        """Begin a checkpoint. Raises `OSError`."""
        return CheckpointWriter(self.folder / name)

    def keep_only(self, names: Collection[str]) -> None:
        """Delete all other files. Raises `OSError`."""
        if not self.folder.exists():
            return
        if not names:
            shutil.rmtree(self.folder)
            return
        for path in self.folder.iterdir():
            if path.name not in names:
                path.unlink()


def _read_exactly(file: BinaryIO, size: int) -> bytes:
    if size > RECORD_BYTES_MAX or len(data := file.read(size)) < size:
        raise ValueError(f"{file.name} is truncated")
    return data

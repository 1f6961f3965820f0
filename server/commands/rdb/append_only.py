"""Redis's append-only files (AOF): commands in RESP, and the manifest that lists the files of a directory."""

import os
import shlex
from collections.abc import Iterator
from typing import BinaryIO, Final

from everwrite.server.commands.rdb.values import RdbError

__all__ = ["manifest_files", "read_commands"]

_LINE_BYTES_MAX: Final = 1024
_REMEDY: Final = "copy it again, or cut it there with `redis-check-aof --fix`"


def manifest_files(manifest: str) -> list[str]:
    """The names of the base file and the incremental files, in the order of loading. Raises RdbError."""
    names: dict[str, list[str]] = {"b": [], "i": [], "h": []}
    for number, line in enumerate(manifest.splitlines(), 1):
        if not line.strip() or line.startswith("#"):
            continue
        try:
            words = shlex.split(line)
            fields = dict(zip(words[::2], words[1::2], strict=True))
            names[fields["type"]].append(name := fields["file"])
        except ValueError, KeyError:
            raise RdbError(f"line {number} is not like 'file NAME seq 1 type b'") from None
        if "/" in name or "\0" in name:
            raise RdbError(f"line {number} names a file outside of its directory")
    files = names["b"] + names["i"]
    if len(names["b"]) > 1 or not files or len(set(files)) < len(files):
        raise RdbError("it must list at least one file, none twice, and at most one base file")
    return files


def read_commands(file: BinaryIO, start: int) -> Iterator[tuple[bytes, ...]]:
    """The commands from the offset `start` on, with their names in upper case, and without MULTI and EXEC.

    Raises RdbError if the file is malformed, or ends within a command or a transaction.
    """
    size, offset = file.seek(0, os.SEEK_END), file.seek(start)
    transaction_at = None
    while offset < size:
        line = file.readline(_LINE_BYTES_MAX)
        if not line.startswith(b"#"):  # an annotation, such as a timestamp
            try:
                name, *arguments = (_word(file, size) for _ in range(_number(line, b"*", size)))
            except ValueError:
                raise RdbError(f"offset {offset}: the append-only file is truncated or damaged: {_REMEDY}") from None
            if (name := name.upper()) in (b"MULTI", b"EXEC"):
                transaction_at = offset if name == b"MULTI" else None
            else:
                yield name, *arguments
        offset = file.tell()
    if transaction_at is not None:
        raise RdbError(f"offset {transaction_at}: the append-only file ends within this transaction: {_REMEDY}")


def _number(line: bytes, mark: bytes, limit: int) -> int:
    if line[:1] != mark or line[-2:] != b"\r\n" or not 0 <= (number := int(line[1:])) <= limit:
        raise ValueError
    return number


def _word(file: BinaryIO, limit: int) -> bytes:
    word = file.read(_number(file.readline(_LINE_BYTES_MAX), b"$", limit))
    if file.read(2) != b"\r\n":
        raise ValueError
    return word

"""The module type of RedisBloom's filters. Its bits depend on another hash function, so it is only recognized."""

from __future__ import annotations

from typing import BinaryIO, Final

from everwrite.server.commands.rdb.values import MODULE_NAME_LETTERS

__all__ = ["NOT_CONVERTIBLE", "TYPE_NAME", "may_have_filters"]

TYPE_NAME: Final = "MBbloom--"
NOT_CONVERTIBLE: Final = "a Bloom filter cannot be converted to another hash function, so add its items again"

_READ_BYTES: Final = 1 << 20
_NAME_BITS: Final = "".join(f"{MODULE_NAME_LETTERS.index(letter):06b}" for letter in TYPE_NAME)
# A value begins with the mark of a 64-bit length and the type's ID, whose last bytes also hold a version.
_VALUE_START: Final = b"\x81" + int(_NAME_BITS[:48], 2).to_bytes(6)


def may_have_filters(file: BinaryIO) -> bool:
    """Search an RDB file, which is much faster than decoding it. False if it certainly has no filter."""
    file.seek(0)
    window = b""
    while _VALUE_START not in window and (more := file.read(_READ_BYTES)):
        window = window[-len(_VALUE_START) :] + more
    return _VALUE_START in window

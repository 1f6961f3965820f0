"""Redis's compact containers, which RDB embeds as strings: listpacks, ziplists and integer sets."""

import io
import struct
from collections.abc import Iterator, Sequence
from typing import BinaryIO, Final

from everwrite.server.commands.rdb.values import RdbError

__all__ = ["intset_items", "listpack_of", "ziplist_items"]

_END: Final = 255
# The sizes of integers by their first byte.
_ZIPLIST_INTEGERS: Final = {0xC0: 2, 0xD0: 4, 0xE0: 8, 0xF0: 3, 0xFE: 1}


def _read(source: BinaryIO, size: int) -> bytes:
    """The next `size` bytes. Raises RdbError if there are fewer."""
    data = source.read(size)
    if len(data) != size:
        raise RdbError("the data ends within a value")
    return data


def _integer(source: BinaryIO, size: int) -> bytes:
    return b"%d" % int.from_bytes(_read(source, size), "little", signed=True)


def _back_length(size: int) -> bytes:
    """The trailer of a listpack entry: its size in groups of seven bits, to be read from the right."""
    count = 1 + (size > 127) + (size >= 16383) + (size >= 2097151) + (size >= 268435455)
    return bytes(size >> 7 * place & 127 | (128 if place < count - 1 else 0) for place in reversed(range(count)))


def listpack_of(items: Sequence[bytes | int]) -> bytes:
    """A listpack of strings and signed 64-bit integers."""
    body = bytearray()
    for item in items:
        if isinstance(item, int):
            entry = bytes([item]) if 0 <= item < 128 else struct.pack("<Bq", 0xF4, item)
        else:
            entry = (bytes([0x80 | len(item)]) if len(item) < 64 else struct.pack("<BI", 0xF0, len(item))) + item
        body += entry + _back_length(len(entry))
    return struct.pack("<IH", len(body) + 7, min(len(items), 65535)) + body + bytes([_END])


def ziplist_items(data: bytes) -> Iterator[bytes]:
    """The items of a ziplist (Redis 6 and earlier), with integers as decimal text. Raises RdbError."""
    source = io.BytesIO(data)
    if int.from_bytes(_read(source, 10)[:4], "little") != len(data):
        raise RdbError("a packed container has the wrong length")
    while (previous_size := _read(source, 1)[0]) != _END:
        if previous_size == 254:
            _read(source, 4)
        first = _read(source, 1)[0]
        if first < 0x40:
            yield _read(source, first)
        elif first < 0x80:
            yield _read(source, (first & 63) << 8 | _read(source, 1)[0])
        elif first < 0xC0:
            yield _read(source, int.from_bytes(_read(source, 4), "big"))
        elif first in _ZIPLIST_INTEGERS:
            yield _integer(source, _ZIPLIST_INTEGERS[first])
        elif 0xF1 <= first <= 0xFD:
            yield b"%d" % (first - 0xF1)
        else:
            raise RdbError("a ziplist has an unknown entry")


def intset_items(data: bytes) -> Iterator[bytes]:
    """The members of an integer set as decimal text. Raises RdbError."""
    source = io.BytesIO(data)
    size, count = struct.unpack("<II", _read(source, 8))
    if size not in (2, 4, 8) or len(data) != 8 + size * count:
        raise RdbError("an integer set is malformed")
    for _ in range(count):
        yield _integer(source, size)

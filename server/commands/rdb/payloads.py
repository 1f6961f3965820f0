"""The payload of DUMP and RESTORE: a type byte, a value, the RDB version (2 bytes), and a CRC-64 of all that.

That of FUNCTION DUMP has an opcode and the code of each library before the same footer.
"""

import io
import struct
from collections.abc import Iterable
from typing import Final

from everwrite.server.commands.rdb.hyperloglog import from_redis
from everwrite.server.commands.rdb.kernels import crc64
from everwrite.server.commands.rdb.reader import Reader
from everwrite.server.commands.rdb.values import RdbError, Value, is_known_version
from everwrite.server.commands.rdb.writer import Writer, encoding_of, version_of

__all__ = ["BadFooter", "dump", "dump_libraries", "load", "load_libraries"]

_LIBRARY_OPCODE: Final = b"\xf5"
_LIBRARY_VERSION: Final = 10
_COMPRESSED_STRING: Final = b"\0\xc3"  # the type, and the marker of LZF
_FOOTER: Final = struct.Struct("<HQ")


class BadFooter(RdbError):
    """The payload has a wrong checksum, or an RDB version that is too new."""


def dump(value: Value) -> bytes:
    """The payload of a value."""
    encoding, out = encoding_of(value), io.BytesIO()
    out.write(bytes([encoding]))
    Writer(out).value(value, encoding)
    return _with_footer(out.getvalue(), version_of(encoding))


def load(payload: bytes, value_bytes_max: int) -> Value:
    """The value of a payload; see `Reader` for the limit. Raises BadFooter, or another RdbError."""
    reader = _open(payload, value_bytes_max)
    value = reader.value(reader.cursor.byte())
    # Everwrite dumps strings with version 9, as Redis 6 does, but never compresses them.
    is_foreign = reader.version != 9 or payload.startswith(_COMPRESSED_STRING)
    return from_redis(value) if isinstance(value, bytes) and is_foreign else value


def dump_libraries(codes: Iterable[bytes]) -> bytes:
    """The payload of function libraries, given as their code."""
    out = io.BytesIO()
    for code in codes:
        out.write(_LIBRARY_OPCODE)
        Writer(out).string(code)
    return _with_footer(out.getvalue(), _LIBRARY_VERSION)


def load_libraries(payload: bytes, bytes_max: int) -> list[bytes]:
    """The code of each library in a payload, at most `bytes_max` in all. Raises BadFooter, or another RdbError."""
    reader, codes = _open(payload, bytes_max), []
    while not reader.cursor.at_end():
        if reader.cursor.take(1) != _LIBRARY_OPCODE:
            raise RdbError("given type is not a function")
        codes.append(reader.string())
    return codes


def _with_footer(data: bytes, version: int) -> bytes:
    body = data + struct.pack("<H", version)
    return body + struct.pack("<Q", crc64(body))


def _open(payload: bytes, bytes_max: int) -> Reader:
    if len(payload) < _FOOTER.size:
        raise BadFooter("the payload is too short")
    version, checksum = _FOOTER.unpack(payload[-_FOOTER.size :])
    if not is_known_version(version) or checksum != crc64(payload[:-8]):
        raise BadFooter("the payload has a wrong checksum, or is of a newer version")
    return Reader(io.BytesIO(payload[: -_FOOTER.size]), bytes_max, version)

"""The strings in which Redis keeps a HyperLogLog: a 16-byte header and 16,384 registers, dense or sparse."""

from collections.abc import Iterable, Sequence
from typing import Final

__all__ = ["REGISTERS", "elements_of", "from_redis", "has_redis_hash", "registers_of", "string_of"]

REGISTERS: Final = 1 << 14
# Registers in one element of the engine's HyperLogLog.
_GROUP: Final = 64
_EMPTY: Final = bytes(_GROUP)
_DENSE: Final = b"HYLL\0"
_SPARSE: Final = b"HYLL\1"
_HEADER_BYTES: Final = 16
_PACKED_EMPTY: Final = bytes(_GROUP * 6 // 8)
_DENSE_BYTES: Final = _HEADER_BYTES + REGISTERS * 6 // 8
# The last bit of a header marks its cached count as stale, so the count is free to tell the hash functions apart.
_OWN_HASH: Final = _DENSE + bytes(10) + b"\x80"
_REDIS_HASH: Final = bytes(3) + b"\1" + bytes(6) + b"\x80"
# Up to so many groups, a sketch is written sparse.
_SPARSE_GROUPS_MAX: Final = 200


def has_redis_hash(string: bytes) -> bool:
    """False for a sketch with Everwrite's own hash function, in the form that every release has written it."""
    return not string.startswith(_OWN_HASH)


def from_redis(string: bytes) -> bytes:
    """A string that Redis has written. A dense sketch that was never counted gets a header for `has_redis_hash`."""
    if len(string) == _DENSE_BYTES and string.startswith(_OWN_HASH):
        return _DENSE + _REDIS_HASH + string[_HEADER_BYTES:]
    return string


def pack_registers(registers: Sequence[int]) -> bytes:
    """Six bits for each register, least significant first. Their number is a multiple of four."""
    fours = zip(*[iter(registers)] * 4, strict=True)
    return b"".join((a | b << 6 | c << 12 | d << 18).to_bytes(3, "little") for a, b, c, d in fours)


def unpack_registers(packed: bytes) -> bytes:
    """The inverse of `pack_registers`, one byte for each register."""
    words = (int.from_bytes(packed[at : at + 3], "little") for at in range(0, len(packed), 3))
    return bytes(word >> shift & 63 for word in words for shift in (0, 6, 12, 18))


def string_of(elements: Iterable[tuple[bytes, bytes]]) -> bytes:
    """The string for the engine's elements. Of several writes of a register, the highest counts."""
    groups: dict[bytes, bytes] = {}
    for name, packed in elements:
        if (other := groups.setdefault(name, packed)) != packed:
            groups[name] = pack_registers([*map(max, unpack_registers(packed), unpack_registers(other), strict=True)])
    redis_hash = groups.pop(b"", None) is not None
    if redis_hash and len(groups) <= _SPARSE_GROUPS_MAX and (codes := _sparse_codes(groups)):
        return _SPARSE + _REDIS_HASH + codes
    dense = b"".join(groups.get(bytes([number]), _PACKED_EMPTY) for number in range(REGISTERS // _GROUP))
    return (_DENSE + _REDIS_HASH if redis_hash else _OWN_HASH) + dense


def _sparse_codes(groups: dict[bytes, bytes]) -> bytes | None:
    """None if a register is too high for them."""
    codes, end = bytearray(), 0
    for (number,), packed in sorted(groups.items()):
        for at, rank in enumerate(unpack_registers(packed), number * _GROUP):
            if rank > 32:
                return None
            if rank:
                codes += _zeros(at - end) + bytes([0x80 | rank - 1 << 2])
                end = at + 1
    return bytes(codes + _zeros(REGISTERS - end))


def _zeros(count: int) -> bytes:
    return (0x4000 | count - 1).to_bytes(2, "big") if count > 64 else bytes([count - 1] if count else [])


def registers_of(string: bytes) -> bytes | None:
    """The registers, one byte each; None if the string is no valid HyperLogLog."""
    if string.startswith(_DENSE) and len(string) == _DENSE_BYTES:
        return unpack_registers(string[_HEADER_BYTES:])
    if not string.startswith(_SPARSE) or len(string) > _HEADER_BYTES + 2 * REGISTERS:
        return None
    registers = bytearray()
    codes = iter(string[_HEADER_BYTES:])
    for code in codes:
        if code & 0x80:
            registers += bytes([(code >> 2 & 31) + 1]) * ((code & 3) + 1)
        else:
            registers += bytes(1 + ((code & 63) << 8 | next(codes, 0) if code & 0x40 else code))
        if len(registers) > REGISTERS:
            return None
    return bytes(registers) if len(registers) == REGISTERS else None


def elements_of(registers: bytes, *, redis_hash: bool = False) -> list[tuple[bytes, bytes]]:
    """The engine's elements for all the registers. Group 0 makes the key exist, also if it is empty."""
    groups = enumerate(registers[at : at + _GROUP] for at in range(0, REGISTERS, _GROUP))
    used = [(bytes([number]), pack_registers(group)) for number, group in groups if number == 0 or group != _EMPTY]
    return [(b"", _PACKED_EMPTY)] * redis_hash + used

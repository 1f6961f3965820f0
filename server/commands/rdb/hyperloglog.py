"""The strings in which Redis keeps a HyperLogLog: a 16-byte header and 16,384 registers, dense or sparse."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

__all__ = [
    "REGISTERS",
    "elements_of",
    "pack_registers",
    "place_of",
    "registers_in",
    "registers_of",
    "string_of",
    "unpack_registers",
]

REGISTERS: Final = 1 << 14
# Registers in one element of the engine's HyperLogLog.
_GROUP: Final = 64
_EMPTY: Final = bytes(_GROUP)
_DENSE: Final = b"HYLL\0"
_SPARSE: Final = b"HYLL\1"
_HEADER_BYTES: Final = 16
_MASK: Final = (1 << 64) - 1
_MULTIPLIER: Final = 0xC6A4A7935BD1E995
_SEED: Final = 0xADC83B19


def place_of(item: bytes) -> tuple[int, int]:
    """The register and the rank that Redis gives an item, from its MurmurHash64A (Appleby)."""
    state = _SEED ^ len(item) * _MULTIPLIER & _MASK
    for at in range(0, len(item), 8):
        word = int.from_bytes(item[at : at + 8], "little")
        if at + 8 <= len(item):
            word = word * _MULTIPLIER & _MASK
            word = (word ^ word >> 47) * _MULTIPLIER & _MASK
        state = (state ^ word) * _MULTIPLIER & _MASK
    state = (state ^ state >> 47) * _MULTIPLIER & _MASK
    rest, register = divmod(state ^ state >> 47 | 1 << 64, REGISTERS)
    return register, (rest & -rest).bit_length()


def pack_registers(registers: Sequence[int]) -> bytes:
    """Six bits for each register, least significant first. Their number is a multiple of four."""
    fours = zip(*[iter(registers)] * 4, strict=True)
    return b"".join((a | b << 6 | c << 12 | d << 18).to_bytes(3, "little") for a, b, c, d in fours)


def unpack_registers(packed: bytes) -> bytes:
    """The inverse of `pack_registers`, one byte for each register."""
    words = (int.from_bytes(packed[at : at + 3], "little") for at in range(0, len(packed), 3))
    return bytes(word >> shift & 63 for word in words for shift in (0, 6, 12, 18))


def string_of(registers: Sequence[int]) -> bytes:
    """The dense string. Its last header bit marks the cached count as stale."""
    return _DENSE + bytes(10) + b"\x80" + pack_registers(registers)


def registers_of(string: bytes) -> bytes | None:
    """The registers, one byte each; None if the string is no valid HyperLogLog."""
    if string.startswith(_DENSE) and len(string) == _HEADER_BYTES + REGISTERS * 6 // 8:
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


def elements_of(registers: bytes | bytearray) -> list[tuple[bytes, bytes]]:
    """The engine's elements for all the registers. The first one makes the key exist, also if it is empty."""
    groups = enumerate(registers[at : at + _GROUP] for at in range(0, REGISTERS, _GROUP))
    return [(bytes([number]), pack_registers(group)) for number, group in groups if number == 0 or group != _EMPTY]


def registers_in(elements: Iterable[tuple[bytes, bytes]]) -> bytearray:
    """The inverse of `elements_of`. Of several writes of a register, the highest counts."""
    registers = bytearray(REGISTERS)
    for (number,), packed in elements:
        span = slice(number * _GROUP, (number + 1) * _GROUP)
        registers[span] = bytes(map(max, registers[span], unpack_registers(packed)))
    return registers

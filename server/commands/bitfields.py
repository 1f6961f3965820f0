"""BITFIELD and BITFIELD_RO: integers of any width at any bit offset of a string."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

from everwrite.server.redis.arguments import SYNTAX, CommandError, integer, word

if TYPE_CHECKING:
    from everwrite.server.commands.store_calls import StoreCall

__all__ = ["bitfield", "bitfield_ro"]

_VALUE_BYTES_MAX: Final = 64 << 20
_ARGUMENTS: Final = {"get": 2, "set": 3, "incrby": 3, "overflow": 1}
_BAD_TYPE: Final = "ERR Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported but i64 is."
_BAD_OFFSET: Final = "ERR bit offset is not an integer or out of range"


class _Step(NamedTuple):
    """One GET, SET or INCRBY; `offset` and `width` are in bits."""

    action: str
    signed: bool
    width: int
    offset: int
    operand: int
    overflow: str

    @property
    def end(self) -> int:
        """The number of bytes that the string needs to hold the field."""
        return (self.offset + self.width + 7) // 8

    def fit(self, value: int) -> int | None:
        """The value within the field's range, by the overflow rule; None if the rule refuses it."""
        lowest = -(1 << self.width - 1) if self.signed else 0
        wrapped = (value - lowest) % (1 << self.width) + lowest
        if wrapped == value or self.overflow == "wrap":
            return wrapped
        if self.overflow == "fail":
            return None
        return lowest if value < lowest else lowest + (1 << self.width) - 1

    def run(self, data: bytearray) -> int | None:
        """Apply the step, and return its reply. For a write, `data` must already hold the field."""
        start = self.offset // 8
        size = self.end - start
        shift = self.end * 8 - self.offset - self.width
        mask = (1 << self.width) - 1
        window = int.from_bytes(data[start : self.end].ljust(size, b"\0"))
        old = window >> shift & mask
        if self.signed and old >> self.width - 1:
            old -= 1 << self.width
        if self.action == "get":
            return old
        if self.action == "incrby":
            new = self.fit(old + self.operand)
        else:
            # As in Redis, a negative value for an unsigned field counts as a large one.
            new = self.fit(self.operand if self.signed else self.operand % (1 << 64))
        if new is None:
            return None
        data[start : self.end] = (window & ~(mask << shift) | (new & mask) << shift).to_bytes(size)
        return new if self.action == "incrby" else old


def _parse_step(action: str, args: Sequence[bytes], overflow: str) -> _Step:
    sign, width = args[0][:1], integer(args[0][1:], _BAD_TYPE)
    if sign not in (b"i", b"u") or not 0 < width <= (64 if sign == b"i" else 63):
        raise CommandError(_BAD_TYPE)
    offset = integer(args[1].removeprefix(b"#"), _BAD_OFFSET) * (width if args[1].startswith(b"#") else 1)
    if not 0 <= offset < 1 << 32:
        raise CommandError(_BAD_OFFSET)
    return _Step(action, sign == b"i", width, offset, 0 if action == "get" else integer(args[2]), overflow)


def _parse(args: Sequence[bytes]) -> list[_Step]:
    steps = []
    overflow = "wrap"
    at = 2
    while at < len(args):
        action = word(args[at])
        end = at + 1 + _ARGUMENTS.get(action, len(args))
        if end > len(args):
            raise CommandError(SYNTAX)
        if action != "overflow":
            steps.append(_parse_step(action, args[at + 1 : end], overflow))
        elif (overflow := word(args[at + 1])) not in ("wrap", "sat", "fail"):
            raise CommandError("ERR Invalid OVERFLOW type specified")
        at = end
    return steps


def _run(call: StoreCall, key: bytes, steps: list[_Step]) -> list[int | None]:
    old = call.run("GET", key) or b""
    size = max((step.end for step in steps if step.action != "get"), default=0)
    if size > _VALUE_BYTES_MAX:
        raise CommandError("ERR string exceeds maximum allowed size (proto-max-bulk-len)")
    data = bytearray(old.ljust(size, b"\0"))
    replies = [step.run(data) for step in steps]
    if data != old:
        call.run("SETRANGE", key, 0, bytes(data))
    return replies


def bitfield(call: StoreCall) -> list[int | None]:
    """BITFIELD key [GET type offset | [OVERFLOW rule] SET type offset value | INCRBY type offset amount]..."""
    args = call.args
    return _run(call, args[1], _parse(args))


def bitfield_ro(call: StoreCall) -> list[int | None]:
    """BITFIELD_RO key [GET type offset]..."""
    args = call.args
    steps = _parse(args)
    if any(step.action != "get" for step in steps):
        raise CommandError("ERR BITFIELD_RO only supports the GET subcommand")
    return _run(call, args[1], steps)

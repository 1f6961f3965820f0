"""The commands that change only parts of a string in Redis."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from everwrite.server.commands.rdb.commands import Command

__all__ = ["edit_sketch", "write_ranges"]

_DENSE: Final = b"HYLL\0"
# Its top bit marks the count that Redis has cached as stale.
_STALE_AT: Final = 15
# Changes that are closer than the size of a command share one.
_CHANGED: Final = re.compile(rb"[^\0](?:\0{0,48}[^\0])*")


def write_ranges(key: bytes, ranges: Mapping[bytes, bytes]) -> list[Command]:
    """Apply the `elements` of a string's event, whose names begin with their offsets. Adjacent ones are joined."""
    joined: list[tuple[int, bytearray]] = []
    for name, data in ranges.items():
        offset = int.from_bytes(name[:4], "big")
        if joined and joined[-1][0] + len(joined[-1][1]) == offset:
            joined[-1][1].extend(data)
        else:
            joined.append((offset, bytearray(data)))
    return [(b"SETRANGE", key, offset, bytes(data)) for offset, data in joined]


def edit_sketch(key: bytes, before: bytes, after: bytes) -> list[Command] | None:
    """Turn one HyperLogLog into another; None unless both are dense, since a sparse one shifts."""
    if len(before) != len(after) or not (before.startswith(_DENSE) and after.startswith(_DENSE)):
        return None
    changed = (int.from_bytes(before) ^ int.from_bytes(after)).to_bytes(len(after))
    spans = [each.span() for each in _CHANGED.finditer(changed)]
    spans += [(_STALE_AT, _STALE_AT + 1)] * bool(spans)
    return [(b"SETRANGE", key, start, after[start:end]) for start, end in spans]

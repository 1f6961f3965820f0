"""The positions of list items, without a store."""

from libc.stdint cimport uint8_t

from everwrite.crdt._native cimport Place, place_between, place_name, position_valid
from everwrite.util._native cimport Buffer, Slice, buffer_free, buffer_init, slice_of


def between(bytes left, bytes right, origin, timestamp, size_t count=1):
    """Positions for `count` items that a store inserts between two neighbours, in list order.

    `left`, `right`: positions, or None for the ends of the list. `origin`, `timestamp`: of the
    inserting update, 64 bits each. Raises ValueError when a neighbour isn't a position, or when
    `left` doesn't lie before `right`.
    """
    cdef Place place
    cdef Buffer name
    cdef size_t i
    cdef Slice before = slice_of(NULL, 0)
    cdef Slice behind = slice_of(NULL, 0)
    if left is not None:
        before = slice_of(<const uint8_t*>left, len(left))
    if right is not None:
        behind = slice_of(<const uint8_t*>right, len(right))
    if left is not None and right is not None and left >= right:
        raise ValueError(f"position {left!r} doesn't lie before {right!r}")
    if left == b"" or right == b"" or place_between(before, behind, origin, timestamp, &place) < 0:
        raise ValueError(f"{left!r} or {right!r} is not a position")
    made = []
    buffer_init(&name)
    try:
        for i in range(count):
            if place_name(&place, i, count, &name) != 0:
                raise MemoryError("out of memory for a position")
            made.append(name.data[: name.size])
    finally:
        buffer_free(&name)
    return made


def is_position(bytes name not None):
    """Whether the bytes are a position."""
    return position_valid(slice_of(<const uint8_t*>name, len(name)))

"""Turns received edits into writes of the whole string, which need no base in this store.

A leader answers the pull of an uncommitted update with the key's state from before it. If this store has a concurrent
write, joining that state does not bring an edit's base back. But the state has its value.
"""

from everwrite.crdt.change cimport (
    PART_HEAD, PART_REGISTER, Change, Part, Patch, change_parse, is_edit, part_next, patch_next, put_register,
)
from everwrite.crdt.clock cimport Dot
from everwrite.crdt.state cimport Head, head_decode, head_free, head_init
from everwrite.replica.receiving.fused_groups cimport ends_fused_group
from everwrite.storage.spool cimport spooled_slice
from everwrite.util.arguments cimport bytes_slice, slice_bytes
from everwrite.util.coding cimport (
    Buffer, Reader, Slice, buffer_free, buffer_init, buffer_slice, get_slice, put_bytes, put_slice, reader_left,
    reader_of, slice_of,
)
from everwrite.util.status cimport check

__all__ = ["edits_as_writes"]

INTERMEDIATE_BYTES_MAX = 16 << 20
"""Of the values that a fused group keeps for the places at which a point-in-time restore may cut it."""


def edits_as_writes(bytes group not None, dict kept not None, dict values not None):
    """An equivalent of a valid `group`, without the edits whose base is in one of the `kept` states or in `values`.

    `values` has a register write, as (dot, value), by key. The results are added to it, for the groups that follow.
    """
    cdef Reader changes = reader_of(bytes_slice(group)), parts
    cdef Change change
    cdef Part part
    pieces = []     # by change: its header, the register's write as (over, value) or None, and its other parts
    rewritten = {}  # by key and dot: the piece of an edit, and the number of places to cut before it
    cuts, marked_ms, room = 0, 0, INTERMEDIATE_BYTES_MAX
    while reader_left(&changes):
        change_parse(get_slice(&changes), &change)
        previous_ms, marked_ms = marked_ms, change.dot.timestamp >> 16 if ends_fused_group(&change) else 0
        cuts += previous_ms not in (0, marked_ms)
        key, parts, write, base = slice_bytes(change.key), reader_of(change.parts), None, None
        if (key in kept or key in values) and part_next(&parts, &part) == 1:
            if part.tag == PART_REGISTER and not part.flags:
                values[key] = change.dot, bytearray(slice_bytes(part.value))
            elif is_edit(&change):
                base = _value_of(part.over, values.get(key), kept.get(key))
        if base is None:
            pieces.append([slice_bytes(change.body), None, b""])
            continue
        earlier, earlier_cuts = rewritten.pop((key, part.over.timestamp), (None, cuts))
        if earlier_cuts != cuts and len(base) <= room:
            earlier, base, room = None, bytearray(base), room - len(base)
        _apply_patches(base, reader_of(part.value))
        values[key], write = (change.dot, base), (part.over, base)
        if earlier is not None:
            # The group is atomic, so its last edit can stand for all. That bounds its size.
            write, earlier[1] = earlier[1], None
        header = slice_bytes(slice_of(change.body.data, change.body.size - change.parts.size))
        piece = [header, write, slice_bytes(slice_of(parts.at, reader_left(&parts)))]
        pieces.append(piece)
        rewritten[key, change.dot.timestamp] = piece, cuts
    return _encode_pieces(pieces) if rewritten else group


cdef bytearray _value_of(Dot write, tuple known, tuple state):
    """The value of a register write, from an item of `values` or of `kept`; None if neither has it."""
    cdef Change change
    cdef Reader parts
    cdef Part part
    cdef Head head
    if known is not None and known[0] == write:
        return known[1]
    if state is None:
        return None
    change_parse(spooled_slice(state[0]), &change)
    parts = reader_of(change.parts)
    head_init(&head)
    try:
        if part_next(&parts, &part) == 1 and part.tag == PART_HEAD:
            check(head_decode(&head, part.value))
        if head.has_register and not head.tombstone and <object>head.dot == write:
            return bytearray(slice_bytes(head.value))
        return None
    finally:
        head_free(&head)


cdef int _apply_patches(bytearray value, Reader patches) except -1:
    cdef Patch patch
    while patch_next(&patches, &patch):
        if patch.offset > <size_t>len(value):
            value.extend(bytes(patch.offset - len(value)))
        value[patch.offset : patch.offset + patch.bytes.size] = slice_bytes(patch.bytes)
    return 0


cdef bytes _encode_pieces(list pieces):
    cdef Buffer group, body
    cdef Slice text
    cdef bytearray value
    buffer_init(&group)
    buffer_init(&body)
    try:
        for header, write, rest in pieces:
            body.size, text = 0, bytes_slice(header)
            check(put_bytes(&body, text.data, text.size))
            if write is not None:
                value = write[1]
                check(put_register(&body, 0, write[0], slice_of(<const char*>value, len(value))))
            text = bytes_slice(rest)
            check(put_bytes(&body, text.data, text.size))
            check(put_slice(&group, buffer_slice(&body)))
        return slice_bytes(buffer_slice(&group))
    finally:
        buffer_free(&group)
        buffer_free(&body)

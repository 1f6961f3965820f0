"""What joins of a store have discarded, for a journal: the notes of conflicts.pyx as Python has them."""

from typing import NamedTuple

from everwrite.crdt.kind_traits cimport TRAITS
from everwrite.crdt.state cimport KIND_STRING
from everwrite.keys.conflicts cimport RULE_DELETE, RULE_EXPIRY, RULE_LWW, RULE_OVERRIDE, RULE_REPLACE, RULE_TYPE
from everwrite.replica.store cimport Store
from everwrite.util.coding cimport Reader, Slice, get_slice, get_u8, get_u64, reader_left, reader_of, slice_of

from everwrite.bindings.contents import decoded_content
from everwrite.replica.locking import Locked
from everwrite.types.table import KIND_NAMES

RULE_NAMES = {RULE_LWW: "lww", RULE_TYPE: "type", RULE_EXPIRY: "expiry", RULE_REPLACE: "replace", RULE_DELETE: "delete"}
# Rules of writes that a seal has voided: those known to be committed, those that may be, and the others.
LOST, DOUBTFUL, ROLLBACK = "lost", "doubtful", "rollback"
# The rule of writes that the override of a lost write may have undone.
OVERRIDE = "override"
VOID_RULES = (LOST, DOUBTFUL, ROLLBACK, OVERRIDE)


class Discarded(NamedTuple):
    """What a join has discarded of a key, or hidden.

    `rule`: "lww", "type", "expiry", "replace", "delete" or one of `VOID_RULES`.
    `kind`: of what lost; `winner` and `loser`: origin and timestamp of
    the writes, with the `value` and the `loser_value` that they wrote: None for a delete, or another kind than strings.
    `at_ms`: when this store joined them, in Unix time. `content`: what the key held of another kind than strings, for
    `Database.reinstate`; None for a string, and for more than 1 MiB. For a path of a JSON document, the values are JSON
    texts, with a winning container abbreviated, and `content` is the loser's location and text.
    `expiry_ms`: when the loser would have expired, in Unix time.
    """

    key: bytes
    rule: str
    kind: str
    at_ms: int
    winner: tuple[int, int]
    loser: tuple[int, int]
    value: bytes | None
    loser_value: bytes | None
    content: tuple[tuple[bytes, bytes], ...] | None = None
    expiry_ms: int | None = None


def notes_bytes(Store store not None):
    """How much `take_notes` would take now, in bytes."""
    return store.keyspace.notes.taken.size


def take_notes(Store store not None):
    """What joins have discarded since this was called last (a list of `Discarded`), and how much was only counted."""
    cdef bytes data
    cdef unsigned long long left_out
    with Locked(store.keyspace):
        data = (
            store.keyspace.notes.taken.data[: store.keyspace.notes.taken.size]
            if store.keyspace.notes.taken.size else b""
        )
        store.keyspace.notes.taken.size = 0
        left_out, store.keyspace.notes.left_out = store.keyspace.notes.left_out, 0
    return _decoded(data), left_out


cdef list _decoded(bytes data):
    cdef Reader r = reader_of(slice_of(<const unsigned char*>data, len(data)))
    cdef Slice text
    found = []
    while reader_left(&r):
        text = get_slice(&r)
        key = text.data[: text.size]
        rule, kind, at_ms = get_u8(&r), get_u8(&r), get_u64(&r)
        winner = get_u64(&r), get_u64(&r)
        loser = get_u64(&r), get_u64(&r)
        expiry_ms, deleted = get_u64(&r), get_u8(&r)
        values = []
        for _ in range(2):
            text = get_slice(&r)
            values.append(text.data[: text.size] if text.size else b"")
        content = None if deleted & 4 or kind == KIND_STRING else decoded_content(kind, values[1])
        lost = None if deleted & 2 or kind != KIND_STRING else values[1]
        if TRAITS[kind].nested and rule == RULE_LWW and content:
            lost = content[0][1]
        found.append(
            Discarded(
                key, OVERRIDE if rule == RULE_OVERRIDE else RULE_NAMES[rule], KIND_NAMES[kind], at_ms, winner, loser,
                None if deleted & 1 else values[0], lost, content, None if deleted & 2 else expiry_ms or None,
            )
        )
    return found

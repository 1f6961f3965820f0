"""Large states of keys in parts, by elements, and whole again: nothing is joined before all parts are there.

A context says of every element that isn't there that it was removed. So a part of a state can't be joined by
itself: with the whole context it would remove what other parts bring, without it, it would leave elements whose
writes the key doesn't know. docs/internals/formats/change.md has the bytes.
"""

from libc.stdint cimport int64_t, uint8_t, uint64_t

from collections import namedtuple

from everwrite.crdt.change cimport (
    CHANGE_FULL_STATE, CHANGE_PART, Change, Part, change_parse, is_part, part_next, put_change,
)
from everwrite.crdt.clock cimport Dot
from everwrite.storage.lsm cimport Lsm
from everwrite.storage.spool cimport Spool, memory_of, spooled_slice
from everwrite.util.arguments cimport bytes_slice, slice_bytes
from everwrite.util.coding cimport (
    Buffer, Reader, Slice, buffer_free, buffer_init, buffer_slice, get_slice, put_bytes, put_slice, reader_left,
    reader_of, slice_of,
)
from everwrite.util.hashing cimport hash64
from everwrite.util.status cimport Status, check

from everwrite.errors import TooLargeError, shown_key
from everwrite.storage.spool import ScratchSpace

PART_BYTES = 1 << 20
"""A state larger than this goes in parts of about this size; a single larger element makes a larger part."""

EARLY_MEMORY_BYTES = 16 << 20
"""Memory for parts that have come before their turn, in a store; further ones go to files."""

WAITING_BYTES = 1 << 30
"""That memory where no file can be mapped; beyond, the oldest state's parts are forgotten."""

WAITING_STATES = 64
"""States that lack parts, in a store; beyond, the oldest is forgotten."""

PartPosition = namedtuple("PartPosition", ("name", "number", "total"), module=__name__)
"""A part is the `number`th, from 0, of the `total` parts of the state with this `name`."""


def position_of(bytes state not None):
    """The `PartPosition` of a part; None for anything else."""
    cdef Change change
    if change_parse(bytes_slice(state), &change) != Status.OK or not is_part(&change):
        return None
    return PartPosition(change.dot.origin, change.previous & <uint64_t>0xFFFFFFFF, change.previous >> 32)


def split_state(bytes state not None, size_t limit=0):
    """The parts of a key's state as `Store.key_state` gives it, in order: itself alone when it isn't large.

    `limit`: bytes of a part, about; 0: `PART_BYTES`.
    """
    cdef Slice whole = slice_of(<const uint8_t*>state, len(state))
    cdef Change change
    cdef Part part
    cdef Reader r
    cdef Dot name
    cdef Buffer into
    cdef const uint8_t* start
    cdef size_t size
    limit = limit or PART_BYTES
    if whole.size <= limit or change_parse(whole, &change) != Status.OK:
        return [state]
    r = reader_of(change.parts)
    pieces = []
    start = r.at
    while part_next(&r, &part) == 1:
        if <size_t>(r.at - start) >= limit or reader_left(&r) == 0:
            pieces.append((start - change.parts.data, r.at - start))
            start = r.at
    if len(pieces) < 2:
        return [state]
    # The same for the same content, so that parts of two states of the key are never taken together.
    name.origin = hash64(whole, len(pieces))
    name.timestamp = 0
    parts = []
    for index, (offset, length) in enumerate(pieces):
        buffer_init(&into)
        try:
            size = length
            if put_change(
                &into, CHANGE_FULL_STATE | CHANGE_PART, name, <uint64_t>len(pieces) << 32 | <uint64_t>index, change.key
            ) or put_bytes(&into, change.parts.data + <size_t>offset, size):
                raise MemoryError("out of memory for a part of a state")
            parts.append(into.data[: into.size])
        finally:
            buffer_free(&into)
    return parts


def as_body(list states not None):
    """The body of a batch of these states or parts."""
    cdef Buffer into
    buffer_init(&into)
    try:
        for each in states:
            if put_slice(&into, slice_of(<const uint8_t*><bytes>each, len(each))) != 0:
                raise MemoryError("out of memory for states")
        return into.data[: into.size] if into.size else b""
    finally:
        buffer_free(&into)


cdef class PartialState:
    """The first `count` parts of a state, joined in a spool, and by index those that have come before their turn."""

    cdef Spool spool
    cdef dict early
    cdef Lsm lsm
    cdef object scratch
    cdef readonly uint64_t count
    cdef readonly int64_t touched_ms


cdef tuple _name_of(object scope, const Change* part):
    return scope, slice_bytes(part.key), part.dot.origin, part.previous >> 32


def is_shared(scope):
    """Whether another scope may continue a state of this one. A claim, or a change, relies on the other scopes."""
    return scope is not None and not isinstance(scope, int)


cdef int64_t expect_part(PartStore store, scope, Slice body, Lsm lsm, size_t memory_max, int64_t now_ms) except -1:
    cdef PartialState state, other
    cdef Change change
    cdef Buffer header
    change_parse(body, &change)
    named, index = _name_of(scope, &change), change.previous & <uint64_t>0xFFFFFFFF
    state = store.waiting.get(named)
    if is_shared(scope) and index > (0 if state is None else state.count):
        # The sender has resumed a transfer that began on an earlier connection.
        for former, other in list(store.waiting.items()):
            if former[1:] == named[1:] and is_shared(former[0]) and other.count >= index:
                store.forget(named)
                state = store.waiting.pop(former)
                break
    if state is None:
        state = PartialState()
        state.spool, state.early, state.lsm, state.scratch = Spool(lsm), {}, lsm, ScratchSpace()
        buffer_init(&header)
        try:
            check(put_change(&header, CHANGE_FULL_STATE, Dot(0, 0), 0, change.key))
            check(state.spool.append(buffer_slice(&header)))
        finally:
            buffer_free(&header)
    state.spool.memory_max = memory_max
    # The newest last: what has waited longest is forgotten first.
    store.waiting.pop(named, None)
    store.waiting[named], state.touched_ms = state, now_ms
    return 0 if index < state.count else state.spool.size


cdef class PartStore:
    """Parts that wait for the others of their state.

    Not thread-safe. `scope` keeps apart what came from different senders or resyncs.
    """

    def __cinit__(self):
        self.waiting = {}
        self.forgotten = []
        self.bytes = 0

    cdef object take(self, object scope, Slice body):
        """The whole state when this part, a valid one, was the last that it lacked; else None.

        The state is bytes, or a `Spool` if it is large. `expect_part` must come first.
        """
        cdef Change change
        change_parse(body, &change)
        named, index = _name_of(scope, &change), change.previous & <uint64_t>0xFFFFFFFF
        cdef PartialState state = self.waiting[named]
        if index >= state.count and index not in state.early:
            content = slice_bytes(change.parts)
            if index > state.count and self.bytes >= EARLY_MEMORY_BYTES:
                content = state.scratch.keep(state.lsm, content)
            state.early[index] = content
            self.bytes += memory_of(content)
        while (content := state.early.get(state.count)) is not None:
            check(state.spool.append(spooled_slice(content)))
            self.bytes -= memory_of(state.early.pop(state.count))
            state.count += 1
        if state.count == change.previous >> 32:
            self.forget(named)
            return state.spool if state.spool.handle >= 0 else slice_bytes(spooled_slice(state.spool))
        while self.bytes > WAITING_BYTES or len(self.waiting) > WAITING_STATES:
            oldest = next(iter(self.waiting))
            self.forgotten.append(oldest[0])
            self.forget(oldest)
            if oldest == named:
                raise TooLargeError(
                    f"the state of key {shown_key(named[1][1:])} has over {WAITING_BYTES} bytes of parts that are out "
                    "of order: apply them in order"
                )
        return None

    cdef object forget(self, object named):
        cdef PartialState state = self.waiting.pop(named, None)
        if state is not None:
            self.bytes -= sum([memory_of(each) for each in state.early.values()])

    def spooled_bytes(self):
        """The memory of the incomplete states that have no file yet."""
        return sum([(<PartialState>state).spool.memory.size for state in self.waiting.values()])

    cdef bint waits(self, object scope) except -1:
        """Whether a state of this scope lacks parts."""
        return any(named[0] == scope for named in self.waiting)


cdef list part_slices(const uint8_t* data, size_t size, bint groups):
    """The parts in a body of states, or of groups of changes, that is valid, as (offset, size) pairs."""
    cdef Reader r = reader_of(slice_of(data, size))
    cdef Reader group
    cdef Change change
    cdef Slice body
    found = []
    while reader_left(&r):
        body = get_slice(&r)
        group = reader_of(body)
        while True:
            if groups:
                body = get_slice(&group)
            if change_parse(body, &change) == Status.OK and is_part(&change):
                found.append((body.data - data, body.size))
            if not groups or reader_left(&group) == 0:
                break
    return found

"""What other stores have sent and can't be joined yet: pulled states that wait for their group, and parts of states.

Bounded, in memory only, and forgotten when nobody adds to it for long: whoever still needs it asks again.
"""

from libc.stdint cimport uint8_t, uint64_t

from everwrite.crdt.change cimport Change, Part, change_parse, change_validate, full_state_covers, is_part, part_next
from everwrite.crdt.clock cimport Dot, vector_covers
from everwrite.crdt.parts cimport PartStore, part_slices
from everwrite.crdt.state cimport MAX_STATE, Head, head_context_dict, head_decode, head_free, head_init
from everwrite.keys.keyspace cimport Keyspace
from everwrite.util.coding cimport Reader, Slice, reader_of, slice_of
from everwrite.util.status cimport Status, check

from everwrite.crdt.need import Prerequisite
from everwrite.errors import ClockDriftError, ProtocolError, TooLargeError, shown_key

STATE_BYTES_MAX = MAX_STATE
"""A state that other stores send, or all those that one group of changes needs."""

KEPT_BYTES = 1 << 30
"""States that were pulled, kept until the group that needs them can be applied; the oldest go first."""

IDLE_MS = 600_000
"""After so long without another, states that were pulled and parts of states are forgotten."""


cdef class Staging:
    """Received states that can't be joined yet: `Receiver` decides when they can."""

    def __cinit__(self, Keyspace keys not None):
        self.keys = keys
        self.resync = {}
        self.kept = {}
        self.parts = PartStore()

    def unfinished(self):
        """As `Store.unfinished_transfers`. Needs the lock."""
        self.forget_idle()
        # Negative entries are refusals of a fence, after which the sender has to start again.
        return {
            resync: len(received) for resync, received in self.resync.items()
            if resync and min(received) == 0 and max(received) == len(received) - 1
        }

    def kept_for(self, bytes key, origin):
        """The item of `kept` for a change of `origin`, or None. Without its own, that of another link may do."""
        if (states := self.kept.get(key)) is None:
            return None
        if (kept := states.get(0) or states.get(origin)) is not None:
            return kept
        for other, kept in states.items():
            if not vector_covers(&self.keys.applied, other, kept[2]):
                return kept
        return None

    def kept_context(self, bytes key, origin):
        kept = self.kept_for(key, origin)
        return {} if kept is None else kept[1]

    cdef list take_parts(self, object scope, const uint8_t* data, size_t size, bint groups):
        """Set aside the parts of states in a body: (key, state) pairs of those that are whole now. Needs the lock."""
        cdef uint64_t newest = 0
        cdef size_t start
        cdef size_t length
        cdef Change change
        cdef Slice state
        done = []
        for offset, count in part_slices(data, size, groups):
            start = offset
            length = count
            self.set_aside_ms = self.keys.clock.now_ms()
            whole = self.parts.take(scope, slice_of(data + start, length))
            while self.parts.forgotten:
                # Its batches don't count as received any more: the claim would mark what was dropped as applied.
                self.resync.pop(self.parts.forgotten.pop(), None)
            if whole is None:
                continue
            state = slice_of(<const uint8_t*><bytes>whole, len(whole))
            if change_validate(state, True, &newest) < 0:
                raise ProtocolError("malformed state: its parts don't make a whole; nothing of it was joined")
            if self.keys.clock.observe(newest) < 0:
                raise ClockDriftError("a state has a timestamp too far ahead of this node's clock; it wasn't joined")
            change_parse(state, &change)
            _check_size(change.key.data[: change.key.size], len(whole))
            done.append((change.key.data[: change.key.size], whole))
        return done

    cdef object supply_state(self, need, bytes state):
        cdef Change change
        cdef Dot dot
        cdef uint64_t newest = 0
        cdef Slice given = slice_of(<const uint8_t*>state, len(state))
        cdef bytes key = need.namespace_key
        cdef int status
        with nogil:
            status = change_validate(given, True, &newest)
        if status == Status.OK:
            change_parse(given, &change)
            if change.key.data[: change.key.size] != key:
                status = Status.ERR_DECODE
        if status < 0:
            raise ProtocolError(
                f"the state that the peer sent for key {shown_key(key[1:])} is malformed; nothing was applied"
            )
        if is_part(&change):
            with nogil:
                self.keys.lock()
            try:
                self.set_aside_ms = self.keys.clock.now_ms()
                state = self.parts.take(need, given)
            finally:
                self.keys.unlock()
            return state is not None and self.supply_state(need, state)
        dot.origin = need.origin
        dot.timestamp = need.timestamp
        with nogil:
            self.keys.lock()
        try:
            self.keys.errors.check_usable()
            if not (full_state_covers(&change, dot) or isinstance(need, Prerequisite)):
                raise ProtocolError(
                    f"the state that the peer sent for key {shown_key(key[1:])} lacks update {need.timestamp} of "
                    f"origin {need.origin:#018x}; nothing was applied"
                )
            if self.keys.clock.observe(newest) < 0:
                raise ClockDriftError(
                    f"the state of key {shown_key(key[1:])} has a timestamp too far ahead of this node's clock; "
                    "nothing was merged"
                )
            if not vector_covers(&self.keys.applied, dot.origin, dot.timestamp):
                self.keep(key, state, dot.origin, dot.timestamp)
            return True
        finally:
            self.keys.unlock()

    def keep(self, bytes key, bytes state, origin=0, timestamp=0):
        """Keep a valid state for the group that needs it: that of the given update, if it was pulled."""
        cdef Change change
        _check_size(key, len(state))
        change_parse(slice_of(<const uint8_t*>state, len(state)), &change)
        self.drop_kept(key, (0, origin))
        self.set_aside_ms = self.keys.clock.now_ms()
        context = context_of(&change)
        self.kept.setdefault(key, {})[origin] = state, context, max(timestamp, context.get(origin, 0))
        self.kept_bytes += len(state)
        while self.kept_bytes > KEPT_BYTES:
            # Asked for by a link that has gone, most likely. Whoever still needs it asks again.
            oldest = next(iter(self.kept))
            self.drop_kept(oldest, list(self.kept[oldest]))

    cdef forget_idle(self):
        """Let go of states and parts that nobody has added to for long: the link that asked for them has gone."""
        if (self.kept or self.parts.waiting) and abs(self.keys.clock.now_ms() - self.set_aside_ms) > IDLE_MS:
            self.kept.clear()
            self.kept_bytes = 0
            while self.parts.waiting:
                named = next(iter(self.parts.waiting))
                self.resync.pop(named[0], None)
                self.parts.forget(named)

    def drop_kept(self, bytes key, origins):
        states = self.kept.get(key, {})
        for origin in origins:
            if (kept := states.pop(origin, None)) is not None:
                self.kept_bytes -= len(kept[0])
        if not states:
            self.kept.pop(key, None)

    def drop_obsolete(self):
        """Drop the pulled states whose updates have been applied without them."""
        for key, states in list(self.kept.items()):
            self.drop_kept(key, [o for o in states if o and vector_covers(&self.keys.applied, o, states[o][2])])


cdef dict context_of(const Change* change):
    """The causal context of a full state that is valid, as a dict of origin to timestamp."""
    cdef Reader r = reader_of(change.parts)
    cdef Part part
    cdef Head head
    part_next(&r, &part)
    head_init(&head)
    try:
        check(head_decode(&head, part.value))
        return head_context_dict(&head)
    finally:
        head_free(&head)


cdef int _check_size(bytes key, size_t size) except -1:
    # Before it is merged: what can't be logged must not be in memory either.
    if size > STATE_BYTES_MAX:
        raise TooLargeError(
            f"the state of key {shown_key(key[1:])} has {size} bytes; the limit is {STATE_BYTES_MAX}: split the key"
        )
    return 0

"""What other stores have sent and can't be joined yet: pulled states that wait for their group, and parts of states.

Bounded in memory, not durable, and forgotten when nobody adds to it for long: whoever still needs it asks again.
"""

from libc.stdint cimport uint8_t, uint64_t

from everwrite.crdt.change cimport Change, Part, change_parse, change_validate, full_state_covers, is_part, part_next
from everwrite.crdt.clock cimport Dot, vector_covers
from everwrite.crdt.parts cimport PartStore, expect_part, part_slices
from everwrite.crdt.state cimport Head, head_context_dict, head_decode, head_free, head_init
from everwrite.keys.keyspace cimport Keyspace
from everwrite.storage.spool cimport Spool, memory_of, spooled_slice
from everwrite.util.arguments cimport bytes_slice, slice_bytes
from everwrite.util.coding cimport Reader, Slice, get_slice, reader_of, slice_of
from everwrite.util.status cimport Status, check

from everwrite.crdt.need import Dependency, Need, Prerequisite
from everwrite.crdt.parts import is_shared
from everwrite.errors import ClockDriftError, ProtocolError, ReadOnlyError, StorageError, shown_key
from everwrite.replica.locking import Locked
from everwrite.storage import spool as spools
from everwrite.util.resources import default_bytes, is_disk_full

KEPT_BYTES = 1 << 30
"""Memory for pulled states where no file can be mapped; beyond, the oldest are forgotten."""

SPILL_BYTES = default_bytes(32 << 20, 16)
"""Once waiting states take so much memory, each further one goes to a file."""

RESYNCS_OPEN = 64
"""Resyncs whose batches are remembered until their claim; the oldest are forgotten."""

IDLE_MS = 600_000
"""After so long without another, states that were pulled and parts of states are forgotten."""


cdef class Staging:
    """Received states that can't be joined yet: `BatchApplier` decides when they can."""

    def __cinit__(self, Keyspace keys not None):
        self.keys = keys
        self.resync, self.joined = {}, {}
        self.kept, self.deferred, self.scratch = {}, [], spools.ScratchSpace()
        self.parts = PartStore()

    def unfinished(self, bint joining):
        """As `Store.unfinished_transfers`. While a state is `joining`, nothing counts as idle."""
        with Locked(self.keys):
            if not joining:
                self.forget_idle()
            return self._unfinished()

    def _unfinished(self):
        # Negative entries are refusals of a fence, after which the sender has to start again.
        found = {
            resync: len(received) for resync, received in self.resync.items()
            if resync and min(received) == 0 and max(received) == len(received) - 1
        }
        for (scope, _, name, count), state in self.parts.waiting.items():
            if is_shared(scope):
                found[name] = max(found.get(name, 0), min(state.count, count - 1))
            elif scope in found:
                found[scope ^ name] = min(state.count, count - 1)
        return found

    def drop_abandoned(self, resync, index, bytes body):
        """Before a resync's batch of states: drop an incomplete state that it does not continue. Needs the lock.

        Parts come in consecutive batches. A sender that has restarted among them goes back to before their key.
        """
        cdef Reader r = reader_of(bytes_slice(body))
        cdef Change change
        if not body or resync not in self.joined or index != len(self.resync.get(resync, ())):
            return
        change_parse(get_slice(&r), &change)
        for named, state in list(self.parts.waiting.items()):
            continues = is_part(&change) and named[1:3] == (slice_bytes(change.key), change.dot.origin)
            if named[0] == resync and state.count and not continues:
                self.parts.forget(named)

    def note_joined(self, resync, index, refusal):
        """A batch of states is in, apart from those of a `Fences.refusal`. Needs the lock."""
        received = self.resync.setdefault(resync, set())
        is_next = resync and index == len(received) and (index == 0 or resync in self.joined)
        received.add(index)
        if refusal:
            received.add(-refusal)
        if refusal or not is_next:
            self.joined.pop(resync, None)
        else:
            waits = self.parts.waits(resync) or any([each[0] == resync for each in self.deferred])
            self.joined[resync] = self.joined.get(resync, 0) if waits else index + 1
        while len(self.resync) > RESYNCS_OPEN:
            del self.resync[next(iter(self.resync))]

    def note_refusal(self, resync, refusal):
        """A deferred state has met this `Fences.refusal`, if any. Needs the lock."""
        if refusal and resync in self.resync:
            self.resync[resync].add(-refusal)
            self.joined.pop(resync, None)

    def defers(self, cause):
        """Whether a deferred state is what a `Need` or a `Dependency` waits for. Needs the lock."""
        cdef Change change
        for _, key, state in self.deferred:
            change_parse(spooled_slice(state), &change)
            if isinstance(cause, Need) and cause.namespace_key == key:
                return True
            if isinstance(cause, Dependency) and context_of(&change).get(cause.origin, 0) >= cause.timestamp:
                return True
        return False

    def rewind(self, resync, index):
        """Before a recorded batch: if its index is not new, the later batches come again too. Needs the lock."""
        if index in (received := self.resync.get(resync, ())):
            self.resync[resync] = {each for each in received if each < index}
            if resync in self.joined:
                self.joined[resync] = min(self.joined[resync], index)

    def is_next_part(self, scope, bytes part not None):
        """Whether all parts before this valid one have arrived in a scope. Needs the lock."""
        cdef Change change
        change_parse(bytes_slice(part), &change)
        state = self.parts.waiting.get((scope, slice_bytes(change.key), change.dot.origin, change.previous >> 32))
        return change.previous & <uint64_t>0xFFFFFFFF <= (0 if state is None else state.count)

    def resumable(self):
        """For a checkpoint: by id, the batches after which a resync can go on. Needs the lock."""
        self.joined = {resync: count for resync, count in self.joined.items() if resync in self.resync}
        return self.joined

    def resume(self, dict joined not None):
        """Start from the `resumable` of a checkpoint."""
        self.joined = joined
        self.resync = {resync: set(range(count)) for resync, count in joined.items() if count}

    def resume_at(self, resync, count):
        """Go on from a record after the checkpoint: so many of a resync's first batches are joined."""
        received = self.resync.pop(resync, set())
        self.joined.pop(resync, None)
        if count:
            received = received if len(received) <= count else set()
            received.update(range(len(received), count))
            self.resync[resync], self.joined[resync] = received, count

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
            if (whole := _take_part(self, scope, slice_of(data + start, length))) is None:
                continue
            state = _checked_now(whole)
            if change_validate(state, True, &newest) < 0:
                raise ProtocolError("malformed state: its parts don't make a whole; nothing of it was joined")
            if self.keys.clock.observe(newest) < 0:
                raise ClockDriftError("a state has a timestamp too far ahead of this node's clock; it wasn't joined")
            change_parse(state, &change)
            done.append((change.key.data[: change.key.size], whole))
        return done

    cdef object supply_state(self, need, bytes state):
        return self._supply(need, state)

    def _supply(self, need, state):
        cdef Change change
        cdef Dot dot
        cdef uint64_t newest = 0
        cdef Slice given = _checked_now(state)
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
            with Locked(self.keys):
                whole = _take_part(self, need, given)
            return whole is not None and self._supply(need, whole)
        dot.origin = need.origin
        dot.timestamp = need.timestamp
        with Locked(self.keys):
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

    def keep(self, bytes key, state, origin=0, timestamp=0):
        """Keep a valid state for the group that needs it: that of the given update, if it was pulled.

        The last item of its entry is for `note_transactions`.
        """
        cdef Change change
        change_parse(spooled_slice(state), &change)
        self.drop_kept(key, (0, origin))
        self.set_aside_ms = self.keys.clock.now_ms()
        context = context_of(&change)
        if type(state) is bytes and self.kept_bytes >= SPILL_BYTES:
            state = self.scratch.keep(self.keys.lsm, state)
        self.kept.setdefault(key, {})[origin] = state, context, max(timestamp, context.get(origin, 0)), {}
        self.kept_bytes += memory_of(state)
        while self.kept_bytes > KEPT_BYTES:
            # Asked for by a link that has gone, most likely. Whoever still needs it asks again.
            oldest = next(iter(self.kept))
            self.drop_kept(oldest, list(self.kept[oldest]))

    def note_transactions(self, bytes key, origin, dict positions):
        """The state that was pulled for a change of `origin` must not be joined before these positions are applied."""
        if (kept := self.kept.get(key, {}).get(origin)) is not None:
            kept[3].update(positions)

    def waive_transactions(self, origin, timestamp):
        """Let the kept states be joined ahead of an origin's transactions up to a timestamp."""
        for states in self.kept.values():
            for _, _, _, positions in states.values():
                if positions.get(origin, 0) <= timestamp:
                    positions.pop(origin, None)

    cdef forget_idle(self):
        """Let go of states and parts that nobody has added to for long: the link that asked for them has gone."""
        if self.kept and abs(self.keys.clock.now_ms() - self.set_aside_ms) > IDLE_MS:
            self.kept.clear()
            self.kept_bytes = 0
        while self.parts.waiting:
            named, state = next(iter(self.parts.waiting.items()))
            if abs(self.keys.clock.now_ms() - state.touched_ms) <= IDLE_MS:
                break
            self.resync.pop(named[0], None)
            self.parts.forget(named)

    def drop_kept(self, bytes key, origins):
        states = self.kept.get(key, {})
        for origin in origins:
            if (kept := states.pop(origin, None)) is not None:
                self.kept_bytes -= memory_of(kept[0])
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


cdef Slice head_of_state(Slice state) noexcept nogil:
    cdef Change change
    cdef Part part
    change_parse(state, &change)
    cdef Reader r = reader_of(change.parts)
    part_next(&r, &part)
    return slice_of(state.data, r.at - state.data)


cdef Slice _checked_now(object state) except *:
    """What is validated of a state on arrival. Of one in a file, `LargeJoin` validates the elements in steps."""
    return head_of_state(spooled_slice(state)) if type(state) is Spool else spooled_slice(state)


cdef object _take_part(Staging staging, object scope, Slice part):
    """As `PartStore.take`. Raises ReadOnlyError if the disk has no room for the state. Needs the lock."""
    cdef Keyspace keys = staging.keys
    keys.errors.check_usable()
    staging.set_aside_ms = keys.clock.now_ms()
    has_room = staging.kept_bytes + staging.parts.spooled_bytes() < SPILL_BYTES
    memory_max = spools.SPOOL_MEMORY_BYTES if has_room else 0
    size = expect_part(staging.parts, scope, part, keys.lsm, memory_max, staging.set_aside_ms) + part.size
    try:
        if size > memory_max:
            keys.errors.check(keys.log.guard.admit_growth(size, True))
        return staging.parts.take(scope, part)
    except StorageError as error:
        if not is_disk_full(error):
            raise
        # The spool must not keep the disk full.
        for named in [named for named in staging.parts.waiting if named[0] == scope]:
            staging.parts.forget(named)
        staging.parts.forgotten.append(scope)
        raise ReadOnlyError(error.errno, f"no space for a key state of over {size} bytes", keys.errors.path) from None
    finally:
        while staging.parts.forgotten:
            # Its batches don't count as received any more: the claim would mark what was dropped as applied.
            staging.resync.pop(staging.parts.forgotten.pop(), None)

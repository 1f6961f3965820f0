"""Keeps the late writes of a former owner out of a store; docs/internals/protocols/moves.md has the protocol.

A write is *late* if its key is fenced against its store, and it lies between the fence's cut and that store's end.
A received late change is skipped, and a state that includes one is dropped. Their senders hand them to the owner.

An override raises the floor of each late origin to its context. So a key state includes a late write exactly if a
fenced origin's context is late and above its floor.
"""

cimport cython

from everwrite.crdt.batch cimport Batch, decode_batch
from everwrite.crdt.buckets cimport Buckets
from everwrite.crdt.change cimport PART_HEAD, Change, Part, change_parse, is_part, is_state, part_next
from everwrite.crdt.clock cimport Vector, vector_covers
from everwrite.crdt.horizons cimport Horizon
from everwrite.crdt.partitions cimport leaf_set_has
from everwrite.crdt.state cimport SPACE_SYSTEM, SPACE_USER, Head, Row, head_decode, head_free, head_init
from everwrite.keys.keyspace cimport Keyspace
from everwrite.replica.receiving.staging cimport context_of
from everwrite.replica.store cimport Store
from everwrite.storage.spool cimport spooled_slice
from everwrite.util.arguments cimport bytes_slice, slice_bytes
from everwrite.util.coding cimport Reader, Slice, get_slice, reader_left, reader_of

from everwrite.crdt.database_keys import LATE_MARK, RECORD_MARK, recorded_key
from everwrite.crdt.need import LateWrite
from everwrite.crdt.parts import as_body
from everwrite.errors import Unavailable
from everwrite.replica.locking import Locked

__all__ = ["Fences", "has_passed_fence", "refuse_late_states"]

# What follows the dot of a skipped change: no previous update, a system key, and no parts.
_SKIPPED_CHANGE = bytes(8) + as_body([bytes([SPACE_SYSTEM]) + b"skipped"])


@cython.final
cdef class Fences:
    """The fences of `store`.

    `must_join(key, origin)` decides on a late state that also has earlier writes which this store lacks. `origin` is
    that of the change which needs the state, or 0. It is called with the store's lock. So is `exempts(key)`:
    no fence applies to such a key.
    """

    cdef Keyspace keys
    cdef Buckets places
    cdef list rows
    cdef dict by_store, ends
    cdef object must_join, exempts

    def __init__(self, Store store not None, must_join=None, exempts=None):
        self.keys, self.must_join, self.exempts, self.ends = store.keyspace, must_join, exempts, {}
        self.configure({})

    def configure(self, guards):
        """Set the fences: each stored prefix with its `Guard`s. The longest prefix applies, also without any."""
        self.rows = [(), *guards.values()]
        self.places = Buckets({prefix: at for at, prefix in enumerate(guards, 1)})
        self.by_store, known, self.ends = {}, self.ends, {}
        for row in self.rows:
            for guard in row:
                self.by_store.setdefault(guard.store_id, []).append(guard)
                self.ends[guard.end_entry] = known.get(guard.end_entry)
        self.keys.fences = self if self.by_store else None

    def is_passed(self, applied):
        """Whether a vector reaches beyond a cut."""
        for origin, timestamp in applied.items():
            for guard in self.by_store.get(origin >> 16, ()):
                if timestamp > guard.cut.get(origin, 0):
                    return True
        return False

    def is_tainted(self, bytes key not None):
        """Whether this store's state of a key includes a late write. Raises StorageError."""
        return bool(self.taint_of(key))

    def taint_of(self, bytes key not None, fence=None):
        """The last such write of each origin, as a vector: beyond one `Guard.fence`, or any."""
        if not (guards := self._guards_of(key, fence)):
            return {}
        with Locked(self.keys):
            self.keys.errors.check(self.keys.load(SPACE_USER, bytes_slice(key)))
            return self._late_rows(&self.keys.head, self.keys.key_horizon(), guards)

    def late_in(self, bytes state not None, fence=None):
        """The same of any key state, as `LateWrite`s."""
        cdef Change change
        if change_parse(bytes_slice(state), &change) < 0 or (key := _user_key_of(&change)) is None:
            return []
        dots = self._late_dots(&change, self._guards_of(key, fence))
        return [LateWrite(key, origin, timestamp, state, True) for origin, timestamp in dots.items()]

    def late_changes(self, bytes batch not None, fence):
        """The changes beyond a fence in a batch of this store's own log."""
        cdef Batch envelope = decode_batch(batch)
        cdef Reader groups = reader_of(envelope.content)
        cdef Reader group
        cdef Change change
        found = []
        while reader_left(&groups):
            group, late, applied = reader_of(get_slice(&groups)), [], set()
            while reader_left(&group):
                change_parse(get_slice(&group), &change)
                origin, timestamp = change.dot.origin, change.dot.timestamp
                if (key := _user_key_of(&change)) is None:
                    continue
                if self._is_late(self._guards_of(key, fence), origin, timestamp):
                    late.append(LateWrite(key, origin, timestamp, slice_bytes(change.body), False))
                elif change.parts.size and not self._is_late(self._guards_of(key, None), origin, timestamp):
                    applied.add(key)
            others = tuple(sorted([key for key in applied if not key.startswith(RECORD_MARK)]))
            for write in late:
                # One key names them, so that a large transaction does not take quadratic space.
                if others and not write.key.startswith(RECORD_MARK):
                    write, others = write._replace(applied=others), ()
                found.append(write)
        return found

    # ---- for the receiver, which has the lock ----

    def concerns(self, spans):
        """Whether a batch with these spans can have late changes."""
        for span in spans:
            for guard in self.by_store.get(span.origin >> 16, ()):
                if span.after < self._end_of(guard):
                    return True
        return False

    def screen(self, bytes body not None):
        """Valid groups of changes, with the late ones skipped: they keep their dots, and touch no key."""
        cdef Reader groups = reader_of(bytes_slice(body))
        cdef Reader group
        cdef Change change
        ready = []
        while reader_left(&groups):
            group, changes = reader_of(get_slice(&groups)), []
            while reader_left(&group):
                change_parse(get_slice(&group), &change)
                guards = self._enforced_on(&change)
                if self._is_late(guards, change.dot.origin, change.dot.timestamp):
                    changes.append(b"\0" + change.body.data[1:17] + _SKIPPED_CHANGE)
                elif not (is_state(&change) and self._late_dots(&change, guards)):
                    changes.append(slice_bytes(change.body))
            if changes:
                ready.append(as_body(changes))
        return as_body(ready)

    def screen_states(self, bytes body not None, list whole not None):
        """The admitted states of a valid body and of the (key, state) pairs `whole`, and the highest `refusal`."""
        cdef Reader states = reader_of(bytes_slice(body))
        cdef Change change
        cdef Slice state
        judged = []
        while reader_left(&states):
            state = get_slice(&states)
            change_parse(state, &change)
            if not is_part(&change):
                judged.append((self.refusal(each := slice_bytes(state)), each))
        pairs = [(self.refusal(pair[1]), pair) for pair in whole]
        return (
            as_body([each for refusal, each in judged if not refusal]),
            [pair for refusal, pair in pairs if not refusal],
            max([refusal for refusal, _ in judged + pairs], default=0),
        )

    def refusal(self, state not None, needed_by=0):
        """0 if a valid state may be joined. Else 1, or 2 if it also has earlier writes that this store lacks."""
        cdef Change change
        change_parse(spooled_slice(state), &change)
        guards = self._enforced_on(&change)
        if not self._late_dots(&change, guards):
            return 0
        key = _user_key_of(&change)
        needed = needed_by or leaf_set_has(&self.keys.unfilled, self.keys.placement.leaf(bytes_slice(key)))
        for origin, timestamp in context_of(&change).items():
            cuts = [guard.cut.get(origin, 0) for guard in guards if self._is_late([guard], origin, timestamp)]
            needed = needed or not vector_covers(&self.keys.applied, origin, min(cuts, default=timestamp))
        if not needed:
            return 1
        return 0 if self.must_join is not None and self.must_join(key, needed_by) else 2

    cdef list _enforced_on(self, const Change* change):
        """The guards that apply to a received change or state. A store's end takes effect where its log has it."""
        if is_part(change):
            return []
        if (key := _user_key_of(change)) is not None:
            return [guard for guard in self._guards_of(key, None) if guard.is_adopted]
        if (name := change.key.data[1 : change.key.size]) in self.ends:
            self.ends[name] = change.dot.timestamp or _register_timestamp(change)
        return []

    cdef list _guards_of(self, bytes key, fence):
        guards = () if key.startswith(LATE_MARK) else self.rows[self.places.level_of(recorded_key(key))]
        if guards and self.exempts is not None and self.exempts(key):
            return []
        return [guard for guard in guards if fence is None or guard.fence == fence]

    cdef object _end_of(self, guard):
        return self.ends.get(guard.end_entry) or guard.end

    cdef bint _is_late(self, list guards, origin, timestamp) except -1:
        for guard in guards:
            if guard.store_id == origin >> 16 and guard.cut.get(origin, 0) < timestamp <= self._end_of(guard):
                return True
        return False

    cdef dict _late_dots(self, const Change* state, list guards):
        cdef Horizon horizon = self.keys.horizon
        cdef Head head
        head_init(&head)
        try:
            if not (guards and _decode_state_head(state, &head)):
                return {}
            return self._late_rows(&head, horizon.of_entry(state.key), guards)
        finally:
            head_free(&head)

    cdef dict _late_rows(self, const Head* head, const Vector* horizon, list guards):
        cdef Row row
        found = {}
        for row in head.rows[: head.size]:
            if row.context > row.floor and not vector_covers(horizon, row.origin, row.context):
                if self._is_late(guards, row.origin, row.context):
                    found[row.origin] = row.context
        return found


def has_passed_fence(Store store not None):
    """Whether the store's applied vector passes over late writes, which some node may still have."""
    return (fences := store.keyspace.fences) is not None and fences.is_passed(store.applied)


def refuse_late_states(Store store not None, states):
    """Raise Unavailable if one of these key states includes a late write, so that no quorum acknowledges it."""
    if (fences := store.keyspace.fences) is not None and any(map(fences.late_in, states)):
        raise Unavailable(
            "the key has writes of a former home, which the new one has yet to repair: try again (required 1, alive 0)",
            required=1, alive=0,
        )


cdef bytes _user_key_of(const Change* change):
    return change.key.data[1 : change.key.size] if change.key.data[0] == SPACE_USER else None


cdef bint _decode_state_head(const Change* state, Head* head) noexcept:
    cdef Reader parts = reader_of(state.parts)
    cdef Part part
    return part_next(&parts, &part) == 1 and part.tag == PART_HEAD and head_decode(head, part.value) >= 0


cdef object _register_timestamp(const Change* state):
    cdef Head head
    head_init(&head)
    try:
        return head.dot.timestamp if _decode_state_head(state, &head) else 0
    finally:
        head_free(&head)

"""Keeps the late writes of a former owner out of a store; docs/internals/protocols/moves.md has the protocol.

A write is *late* if its key is fenced against its store, and the fence's cut does not cover it. A received late write
waits in `Fences.pending` for a verdict: it is dropped once the owner has overridden it, or else merged.

An override raises both the context and the `seen` of the late origins. So a key state includes a late write exactly if
a fenced origin's context is above the cut and above its `seen`.
"""

cimport cython

from everwrite.crdt.buckets cimport Buckets
from everwrite.crdt.change cimport PART_HEAD, Change, Part, change_parse, is_part, is_state, part_next
from everwrite.crdt.clock cimport Vector, vector_covers
from everwrite.crdt.partitions cimport leaf_set_has
from everwrite.crdt.state cimport SPACE_USER, Head, Row, head_decode, head_free, head_init
from everwrite.keys.keyspace cimport Keyspace
from everwrite.replica.store cimport Store
from everwrite.util.arguments cimport bytes_slice, slice_bytes
from everwrite.util.coding cimport Reader, Slice, get_slice, reader_left, reader_of, slice_of

from everwrite.crdt.database_keys import LATE_MARK, recorded_key
from everwrite.crdt.need import Held, LateWrite
from everwrite.crdt.parts import as_body
from everwrite.errors import TooLargeError, Unavailable

__all__ = ["Fences", "refuse_late_states"]

LATE_BYTES_MAX = 256 << 20
"""Late states that wait for a verdict. Late changes are bounded by the windows of their links."""

FENCED = {}
"""By keyspace, its `Fences` while it has any."""


@cython.final
cdef class Fences:
    """The fences of `store`. `on_late()` is called, with the store's lock, when `pending` has grown."""

    cdef Store store
    cdef Keyspace keys
    cdef Buckets places
    cdef list cuts
    cdef frozenset screened
    cdef dict verdicts
    cdef object on_late, pending_bytes
    cdef readonly dict pending

    def __init__(self, Store store not None, on_late):
        self.store, self.keys, self.on_late = store, store.keyspace, on_late
        self.pending = {}
        self.configure({}, ())

    def configure(self, cuts, own_stores):
        """Set the fences: by stored prefix and store id, the cut. The longest prefix applies, also without fences.

        The writes of `own_stores` are never held back, since a region's quorums depend on them.
        """
        self.cuts = [{}, *cuts.values()]
        self.places = Buckets({prefix: at for at, prefix in enumerate(cuts, 1)})
        self.screened = frozenset([each for fenced in self.cuts for each in fenced]).difference(own_stores)
        self.verdicts = {}
        # The links offer their changes again, but a state was their only copy.
        self.pending = {write: None for write in self.pending if write.is_state}
        self.pending_bytes = sum([len(write.body) for write in self.pending])
        FENCED[self.keys] = self
        if not any(self.cuts):
            del FENCED[self.keys]

    def decide(self, writes, *, bint overridden):
        """Give pending writes their verdict. Returns the states among them that the caller has to join."""
        applied = self.store.applied
        self.verdicts = {name: each for name, each in self.verdicts.items() if name[1] > applied.get(name[0], 0)}
        for write in writes:
            if write in self.pending:
                del self.pending[write]
                self.pending_bytes -= len(write.body) * write.is_state
            self.verdicts[_verdict_name(write)] = overridden
        return [write.body for write in writes if write.is_state and not overridden]

    def is_tainted(self, bytes key not None):
        """Whether this store's state of a key includes a late write. Raises StorageError."""
        if not (cuts := self._cuts_of(bytes_slice(key))):
            return False
        with nogil:
            self.keys.lock()
        try:
            self.keys.errors.check(self.keys.load(SPACE_USER, bytes_slice(key)))
            return bool(_late_rows(&self.keys.head, cuts, &self.keys.horizon))
        finally:
            self.keys.unlock()

    def late_in(self, bytes state not None):
        """The late writes in a key state, whether or not this store has them: the last one of each origin."""
        return self._late_in(bytes_slice(state), &self.keys.horizon)

    # ---- for the receiver, which has the lock ----

    def screen(self, bytes body not None):
        """Valid groups of changes, with overridden ones blank, up to the first that has to wait; and why, or None."""
        cdef Reader groups = reader_of(bytes_slice(body))
        cdef Reader group
        cdef Change change
        ready, waiting = [], []
        while reader_left(&groups):
            group, changes = reader_of(get_slice(&groups)), []
            while reader_left(&group):
                change_parse(get_slice(&group), &change)
                if (screened := self._screen_change(&change, waiting)) is not None:
                    changes.append(screened)
            if changes and not waiting:
                ready.append(as_body(changes))
        return as_body(ready), Held(self, waiting) if waiting else None

    def concerns(self, spans):
        """Whether a batch with these spans can have late changes."""
        return any([span.origin >> 16 in self.screened for span in spans])

    def screen_states(self, bytes body not None):
        """The whole states of a valid body that it `admits`."""
        cdef Reader states = reader_of(bytes_slice(body))
        cdef Change change
        admitted = []
        while reader_left(&states):
            change_parse(get_slice(&states), &change)
            state = slice_bytes(change.body)
            if not is_part(&change) and self.admits(state):
                admitted.append(state)
        return as_body(admitted)

    def admits(self, bytes state not None):
        """Whether a key state may be joined. Raises TooLargeError if too many are pending."""
        late = self._late_in(bytes_slice(state), &self.keys.applied)
        # A fill has no other source for the key.
        if not late or leaf_set_has(&self.keys.unfilled, self.keys.placement.leaf(bytes_slice(late[0].key))):
            return True
        if self.pending_bytes > LATE_BYTES_MAX:
            raise TooLargeError(f"more than {LATE_BYTES_MAX} bytes of a former owner's keys wait for the new owner")
        return all([self._verdict(write) is False for write in late])

    def holds_back(self, claimed):
        """Whether a resync that claims this vector would pass over a pending write."""
        return any([write.timestamp <= claimed.get(write.origin, 0) for write in self.pending])

    cdef object _screen_change(self, const Change* change, list waiting):
        cdef Slice key = slice_of(change.key.data + 1, change.key.size - 1)
        cdef bytes body = slice_bytes(change.body)
        origin, timestamp = change.dot.origin, change.dot.timestamp
        if change.key.data[0] != SPACE_USER or is_part(change) or not (cuts := self._cuts_of(key)):
            return body
        if is_state(change):
            # It was sent ahead of a change, which pulls it if need be.
            return None if self._late_in(change.body, &self.keys.applied) else body
        cut = cuts.get(origin >> 16) if origin >> 16 in self.screened else None
        if cut is None or timestamp <= cut.get(origin, 0) or vector_covers(&self.keys.applied, origin, timestamp):
            return body
        write = LateWrite(slice_bytes(key), origin, timestamp, body, False)
        if (overridden := self._verdict(write)) is None:
            waiting.append(write)
        return b"\0" + body[1 : key.data + key.size - change.body.data] if overridden else body

    cdef object _verdict(self, write):
        """Whether a late write is overridden. None: it is pending from now on."""
        if (verdict := self.verdicts.get(_verdict_name(write))) is None and write not in self.pending:
            self.pending[write] = None
            self.pending_bytes += len(write.body) * write.is_state
            self.on_late()
        return verdict

    cdef dict _cuts_of(self, Slice key):
        if key.size and key.data[0] == 0:
            name = slice_bytes(key)
            return self.cuts[0 if name.startswith(LATE_MARK) else self.places.level_of(recorded_key(name))]
        return self.cuts[self.places.level(key)]

    cdef list _late_in(self, Slice state, const Vector* known):
        cdef Change change
        cdef Reader parts
        cdef Part part
        cdef Head head
        cdef Slice key
        if change_parse(state, &change) < 0 or change.key.data[0] != SPACE_USER:
            return []
        key, parts = slice_of(change.key.data + 1, change.key.size - 1), reader_of(change.parts)
        if not (cuts := self._cuts_of(key)) or part_next(&parts, &part) != 1 or part.tag != PART_HEAD:
            return []
        head_init(&head)
        try:
            rows = [] if head_decode(&head, part.value) < 0 else _late_rows(&head, cuts, known)
        finally:
            head_free(&head)
        return [
            LateWrite(slice_bytes(key), origin, timestamp, slice_bytes(state), True)
            for origin, timestamp in rows
            if origin >> 16 in self.screened
        ]


def refuse_late_states(Store store not None, states):
    """Raise Unavailable if one of these key states includes a late write, so that no quorum acknowledges it."""
    cdef Fences fences = FENCED.get(store.keyspace)
    for state in () if fences is None else states:
        if fences._late_in(bytes_slice(state), &fences.keys.applied):
            raise Unavailable(
                "the key has writes of a former home, which the new one has yet to repair: try again "
                "(required 1, alive 0)",
                required=1, alive=0,
            )


cdef tuple _verdict_name(write):
    # A change, its blank copy and a state can share a dot.
    return write.origin, write.timestamp, write.key, len(write.body)


cdef list _late_rows(const Head* head, dict cuts, const Vector* known):
    cdef Row row
    found = []
    for row in head.rows[: head.size]:
        cut = cuts.get(row.origin >> 16)
        if cut is not None and row.context > max(row.seen, cut.get(row.origin, 0)):
            if not vector_covers(known, row.origin, row.context):
                found.append((row.origin, row.context))
    return found

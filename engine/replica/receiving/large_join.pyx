"""Joining large states in steps; see large_join.pxd."""

cimport cython
from libc.stdint cimport int64_t, uint64_t

import errno

from everwrite.crdt.change cimport PART_ELEMENT_STATE, Change, Part, change_parse, change_validate, part_next
from everwrite.crdt.state cimport KIND_LAST
from everwrite.keys.freeing cimport free_key
from everwrite.keys.keyspace cimport Keyspace
from everwrite.keys.swept cimport offer_sweep, withdraw_sweep
from everwrite.replica.log.frames cimport StagedPieces, log_pieces
from everwrite.replica.merge_repairs.renumbering_repairs cimport may_renumber
from everwrite.replica.space.horizon cimport Settler
from everwrite.replica.receiving.large_targets cimport sweeps_large_key
from everwrite.replica.receiving.shadow_key cimport ParsedState, ShadowKey
from everwrite.replica.receiving.staging cimport head_of_state
from everwrite.storage.memtable cimport Memtable
from everwrite.storage.overflow cimport Overflow
from everwrite.storage.spool cimport Spool, spooled_slice
from everwrite.util.arguments cimport bytes_slice, slice_bytes
from everwrite.util.coding cimport Reader, Slice, put_bytes, reader_left, reader_of, slice_equal, slice_of
from everwrite.util.pins cimport counted_hold, counted_release

from everwrite.crdt import parts as part_format
from everwrite.crdt.need import Joining
from everwrite.errors import ProtocolError, ReadOnlyError, StorageError, shown_key
from everwrite.replica.locking import Locked
from everwrite.storage import spool as spools
from everwrite.storage.memtable import widen_index
from everwrite.storage.overflow import overflow_of
from everwrite.util.resources import is_disk_full

JOIN_STEP_BYTES = 256 << 10
"""The budget of a step of merging: a few milliseconds."""

JOIN_IDLE_MS = 60_000
"""A join that has taken no step for so long is given up. It holds a snapshot and disk space."""

# Free disk space for a join, in multiples of the state's size: for the log, the memtable and its flush.
JOIN_SPACE_FACTOR = 4

cdef enum:
    COPY_BUDGET_FACTOR = 8      # validating and logging are so much cheaper than merging
    FREED_PER_JOIN_STEP = 2000
    SAMPLED_ENTRIES = 20_000    # of the shadow, from which its final size is estimated
    SAMPLED_BYTES = 8 << 20     # or of so much memory: widening the index reads all entries so far
    ELEMENT_ENTRIES_MAX = 2     # a member of a sorted set also has one in the order of scores
    RESIDENT_INDEX_BYTES_MIN = 4 << 20
    JOIN_RESTARTS_MAX = 3       # then a clear of the key is merged into the shadow, however long that step takes


# __dealloc__ needs `keys` and `copy`.
@cython.final
@cython.no_gc_clear
cdef class LargeJoin:
    """The steps of one state, which is bytes or a `Spool`. Only its head is known to be valid."""

    cdef Keyspace keys
    cdef object state
    cdef bytes head                     # the state without its elements
    cdef ParsedState parsed
    cdef Reader unchecked
    cdef Slice last_checked             # an element's part
    cdef size_t checked_elements
    cdef bint may_conflict              # its elements may call for a repair
    cdef StagedPieces pieces
    cdef ShadowKey copy
    cdef size_t expected_entries        # of the shadow; 0: not estimated yet
    cdef size_t sampled_bytes           # its memory then
    cdef object index_place             # see `widen_index`
    cdef int restarts
    cdef uint64_t needed_bytes          # of free disk space, to begin
    cdef bint is_admitted, is_refused, is_ready, is_over
    cdef int64_t touched_ms

    def __cinit__(self, Keyspace keys not None, state):
        cdef Slice whole = spooled_slice(state), head = head_of_state(whole)
        self.keys, self.state, self.head, self.touched_ms = keys, state, slice_bytes(head), keys.clock.now_ms()
        change_parse(whole, &self.parsed.change)
        self.last_checked = slice_of(whole.data + head.size, 0)
        self.unchecked = reader_of(slice_of(whole.data + head.size, whole.size - head.size))
        self.needed_bytes = JOIN_SPACE_FACTOR * whole.size if type(state) is Spool else 0

    def __dealloc__(self):
        if self.copy is not None:
            self.keys.lock()
            self.copy.end()
            self.keys.unlock()

    def step(self):
        """Take a step. Returns whether more are needed.

        Raises ReadOnlyError while the disk lacks the space, and StorageError. The step can be repeated after both.
        """
        try:
            with Locked(self.keys):
                return not self.is_over and self.advance(True)
        except ProtocolError:
            return False    # `prepare` raises it again, where the state is dropped

    cdef bint advance(self, bint in_steps) except -1:
        self.keys.errors.check_usable()
        self.keys.errors.check(self.keys.errors.refused)
        self.touched_ms, self.is_ready = self.keys.clock.now_ms(), False
        try:
            if not (self.is_admitted or self._admit(in_steps)):
                return True
            self.is_ready = not (self._validate() or self._log_ahead(in_steps) or self._join(in_steps))
        except ProtocolError:
            self.is_ready = True
            raise
        except BaseException as error:
            self.drop_copy()
            self.pieces, self.is_admitted = None, False
            if not (isinstance(error, StorageError) and is_disk_full(error)):
                raise
            self.is_refused = True
            raise self._refusal() from None
        return not self.is_ready

    cdef void drop_copy(self) noexcept:
        if self.copy is not None:
            self.copy.end()
        self.copy, self.is_ready = None, False

    cdef uint64_t wanted_bytes(self, uint64_t size) except? 0:
        return size + self.keys.log.guard.statistics()["disk_reserve_bytes"]

    cdef object _refusal(self):
        cdef Slice key = self.parsed.change.key
        return ReadOnlyError(
            errno.ENOSPC,
            f"merging key {shown_key(key.data[1 : key.size])} of {len(self.state) / 1e6:.0f} MB needs "
            f"{self.wanted_bytes(self.needed_bytes) / 1e6:.0f} MB of free disk space: delete data or enlarge the "
            "volume",
            self.keys.errors.path,
        )

    cdef bint _admit(self, bint in_steps) except -1:
        """Whether the disk has the space. False while the retained log is giving way."""
        if self.needed_bytes and self.keys.log.guard.lacks(wanted := self.wanted_bytes(self.needed_bytes)):
            if self.keys.log.guard.ask_log_for(wanted) and in_steps:
                return False
            raise self._refusal()
        self.is_admitted, self.is_refused = True, False
        return True

    cdef bint _validate(self) except -1:
        """Check the next elements, with the head and the one before them. Returns whether there were any."""
        cdef Reader r = self.unchecked
        cdef Slice last = self.last_checked
        cdef Slice* elements
        cdef size_t budget = max(COPY_BUDGET_FACTOR * JOIN_STEP_BYTES, len(self.head))
        cdef uint64_t newest = 0
        cdef Change change
        cdef Part part
        if not reader_left(&r):
            return False
        while reader_left(&r) and <size_t>(r.at - self.unchecked.at) < budget:
            last.data = r.at
            if part_next(&r, &part) != 1 or part.tag != PART_ELEMENT_STATE:
                raise _malformed_state()
            last.size, elements = r.at - last.data, &self.parsed.elements[part.kind]
            if elements.size == 0:
                elements.data = last.data
            elements.size = r.at - elements.data
            self.checked_elements += 1
        window = self.head + self.last_checked.data[: r.at - self.last_checked.data]
        if change_validate(bytes_slice(window), True, &newest) < 0:
            raise _malformed_state()
        change_parse(bytes_slice(window), &change)
        self.may_conflict = self.may_conflict or may_renumber(&change)
        self.unchecked, self.last_checked = r, last
        return True

    cdef bint _log_ahead(self, bint in_steps) except -1:
        if self.pieces is None and in_steps and type(self.state) is Spool:
            self.pieces = StagedPieces(self.keys, self.state)
        return self.pieces is not None and self.pieces.write_some(COPY_BUDGET_FACTOR * JOIN_STEP_BYTES)

    cdef bint _join(self, bint in_steps) except -1:
        cdef Overflow overflow
        cdef size_t memory
        cdef bint is_behind
        if self.copy is not None and self.copy.is_stale():
            self.drop_copy()
            self.restarts += 1
        if self.copy is None:
            if in_steps and self._free_cleared():
                return True
            self.copy, self.expected_entries, self.index_place = ShadowKey(self.keys), 0, None
            self.copy.begin(&self.parsed, self.restarts >= JOIN_RESTARTS_MAX)
        memory = self.copy.shadow.lsm.active.memory
        if type(self.state) is not Spool and memory <= spools.SPOOL_MEMORY_BYTES:
            return self.copy.step(JOIN_STEP_BYTES)
        overflow = overflow_of(self.copy.shadow.lsm)
        with overflow:
            was_open = overflow.is_open
            is_behind = self._widen_index(overflow) or self.copy.step(JOIN_STEP_BYTES)
            # It closes when a file cannot grow, and the rest of the step has then used the heap.
            if was_open and (not overflow.is_open or self.keys.log.guard.lacks(self.wanted_bytes(0))):
                self.needed_bytes = max(self.needed_bytes, 2 * memory + len(self.state))
                raise self._refusal()
        return is_behind

    cdef bint _widen_index(self, Overflow overflow) except -1:
        """Size the shadow's index ahead, so that the sweep writes the other files in order. Whether that took a step.

        Only the index, 13 to 26 bytes for each entry, then has to stay resident.
        """
        cdef Slice elements
        cdef size_t count = self.copy.shadow.lsm.active.count, swept
        cdef bint is_sampled = count >= SAMPLED_ENTRIES or self.copy.shadow.lsm.active.memory >= SAMPLED_BYTES
        if not self.expected_entries and is_sampled and self.copy.kind <= KIND_LAST:
            elements = self.parsed.elements[self.copy.kind]
            swept = elements.size - reader_left(&self.copy.theirs.shown)
            # The entries so far may be removals of this store's elements, which say nothing about the rest.
            self.expected_entries = max(
                count, min(count * elements.size // max(swept, 1), count + ELEMENT_ENTRIES_MAX * self.checked_elements)
            )
            self.index_place, self.sampled_bytes = 0, self.copy.shadow.lsm.active.memory
        if self.index_place is None:
            return False
        self.index_place = widen_index(self.copy.shadow.lsm, self.expected_entries, self.index_place)
        if self.index_place is None:
            # A small index is cheap to fault in again, and its file has mostly entries.
            if (index_bytes := self.copy.shadow.lsm.active.memory - self.sampled_bytes) >= RESIDENT_INDEX_BYTES_MIN:
                overflow.keep_resident(index_bytes)
        return True

    cdef bint _free_cleared(self) except -1:
        """Free entries of the key's deleted collections, which the shadow would do in one step."""
        return self.keys.errors.check(free_key(self.keys, self.parsed.change.key, FREED_PER_JOIN_STEP)) > 0

    cdef int merge(self, Settler settler, bint logs) except? -1:
        cdef Keyspace keys = self.keys, shadow = self.copy.shadow
        # The merge reads the elements only to find renumbered items.
        cdef Slice body = self.parsed.change.body if logs or self.may_conflict else bytes_slice(self.head)
        cdef uint64_t conflicts_lww = keys.conflicts_lww + shadow.conflicts_lww
        cdef bint notes = keys.notes.wanted
        cdef int status
        self.copy.load(shadow)
        shadow.sizes.growth = self.copy.growth
        # The shadow has noted the same conflicts, and also those of the elements.
        keys.notes.wanted = notes and shadow.notes.taken.size == 0
        with nogil:
            offer_sweep(shadow)
            status = settler.join_state(body) if logs else settler.apply(body)
            self.is_over = not withdraw_sweep()
        keys.notes.wanted = notes
        if not self.is_over:
            return status
        if notes and shadow.notes.taken.size:
            keys.notes.left_out += put_bytes(&keys.notes.taken, shadow.notes.taken.data, shadow.notes.taken.size) != 0
        keys.conflicts_add_remove += shadow.conflicts_add_remove
        keys.conflicts_lww = max(keys.conflicts_lww, conflicts_lww)
        if keys.sizes.wanted and (self.copy.has_changed or keys.sizes.unmeasured.size or not shadow.sizes.wanted):
            keys.changes.reset()    # the growth does not count from the size that the consumer has
        self.copy.end()
        return status


@cython.final
cdef class _HeldMemtable:
    """A reference to the keyspace's active memtable."""

    cdef Memtable* table

    def __cinit__(self, Keyspace keys not None):
        self.table = keys.lsm.active
        counted_hold(&self.table.counted)

    def __dealloc__(self):
        if self.table != NULL:
            with nogil:
                counted_release(&self.table.counted)


@cython.final
cdef class LargeJoins:
    """The joins that are under way in a keyspace. They outlast the connection that has brought the state."""

    def __cinit__(self, Keyspace keys not None):
        self.keys, self.joins, self.handed_over = keys, [], []

    cdef object unready(self, states):
        cdef LargeJoin join
        if not self.in_steps:
            return None
        joins = [_join_of(self, each, True) for each in states if _takes_steps(self.keys, each)]
        for join in joins:
            if not join.is_ready or (join.copy is not None and join.copy.is_stale()):
                return Joining(tuple([each.step for each in joins]))
        return None

    cdef int prepare(self, states) except -1:
        cdef LargeJoin join
        for each in states:
            if (join := _join_of(self, each, type(each) is Spool)) is None:
                continue
            try:
                while join.advance(False):
                    pass
            except ProtocolError:
                self.joins.remove(join)
                raise
        return 0

    cdef uint64_t log_in_pieces(self, list states) except 0:
        cdef LargeJoin join
        cdef StagedPieces pieces = None
        unstaged = []
        for each in states:
            if (join := _join_of(self, each, False)) is None:
                unstaged.append(each)
            elif join.pieces is None or pieces is not None:
                unstaged.append(join.state)
            else:
                pieces, join.pieces = join.pieces, None
        return log_pieces(self.keys, unstaged, 0 if pieces is None else pieces.splice())

    cdef int merge(self, Settler settler, state, bint logs) except? -1:
        cdef LargeJoin other, join = _join_of(self, state, False)
        cdef Slice body = spooled_slice(state)
        cdef Change change
        cdef int status
        if join is None:
            with nogil:
                status = settler.join_state(body) if logs else settler.apply(body)
        else:
            held = _HeldMemtable(join.copy.shadow)
            status = join.merge(settler, logs)
            if join.is_over:
                self.joins.remove(join)
            if join.is_over and self.in_steps:
                self.spent = join
                self.handed_over.append(held)
        # A shadow sees neither a memtable that is handed over nor a state in pieces.
        change_parse(body, &change)
        for other in self.joins:
            if other.copy is not None and slice_equal(other.parsed.change.key, change.key):
                other.copy.watch.lost = True
        return status

    cdef void restart(self) noexcept:
        cdef LargeJoin join
        for join in self.joins:
            if join.copy is not None:
                join.copy.watch.lost = True

    cdef uint64_t lacking_bytes(self) noexcept:
        cdef LargeJoin join
        cdef uint64_t most = 0
        for join in self.joins:
            if join.is_refused:
                most = max(most, join.needed_bytes or 1)
        return most

    cdef int forget_idle(self, bint all) except -1:
        cdef LargeJoin join
        cdef _HeldMemtable held
        self.spent = None
        for held in list(self.handed_over):
            if (all or held.table.counted.refs == 1) and held in self.handed_over:
                self.handed_over.remove(held)
        if not self.joins:
            return 0
        dropped = []    # freed after the lock
        with Locked(self.keys):
            for join in list(self.joins):
                if all or abs(self.keys.clock.now_ms() - join.touched_ms) > JOIN_IDLE_MS:
                    self.joins.remove(join)
                    dropped += [join, join.copy, join.pieces]
                    join.drop_copy()
                    join.pieces, join.is_over = None, True
        return 0


cdef bint _takes_steps(Keyspace keys, state) except -1:
    cdef Slice whole = spooled_slice(state)
    if type(state) is Spool or whole.size - head_of_state(whole).size > part_format.PART_BYTES:
        return True
    return sweeps_large_key(keys, whole)


cdef LargeJoin _join_of(LargeJoins joins, state, bint creates):
    """States with equal sizes and heads count as equal: a head has the context, and a checksum of the elements."""
    cdef LargeJoin join
    for join in joins.joins:
        if len(join.state) == len(state) and slice_equal(bytes_slice(join.head), head_of_state(spooled_slice(state))):
            return join
    if not creates:
        return None
    join = LargeJoin(joins.keys, state)
    joins.joins.append(join)
    return join


cdef object _malformed_state():
    return ProtocolError("malformed state: its parts don't make a whole; nothing of it was joined")

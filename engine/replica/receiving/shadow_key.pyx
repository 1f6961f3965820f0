"""Joining a state into a copy of its key; see shadow_key.pxd. A budget is in bytes, as for `sweep_some`."""

cimport cython
from libc.stdint cimport int64_t, uint8_t, uint64_t

from everwrite.crdt.change cimport CHANGE_FULL_STATE, PART_CLEAR, Change, Part, change_parse, part_next
from everwrite.crdt.join cimport Seen
from everwrite.crdt.partitions cimport leaf_set_bytes, leaf_set_load
from everwrite.crdt.state cimport (
    ELEMENT_KINDS, KIND_HIDDEN, KIND_LAST, KIND_STRING, head_context_dict, head_decode, head_find,
)
from everwrite.keys.changes.change_log cimport ChangeLog, ClockBound
from everwrite.keys.delete_wins cimport forget_stable_delete
from everwrite.keys.elements cimport SWEPT_ELEMENT_COST, spell_out_context, sweep_some
from everwrite.keys.error_state cimport ErrorState
from everwrite.keys.freeing cimport finish_clear
from everwrite.keys.keyspace cimport Keyspace
from everwrite.keys.merge cimport merge_change
from everwrite.keys.packing cimport choose_packing, own_pack
from everwrite.keys.swept cimport offer_sweep, withdraw_sweep
from everwrite.keys.ttl.hidden_writes cimport reveal_sides
from everwrite.replica.log.frame_iterator cimport LogFrame, next_change, open_frame
from everwrite.replica.log.log_reader cimport read_log
from everwrite.replica.receiving.watched_lsm cimport WatchedLsm
from everwrite.storage.lsm cimport Pin, pin_init, pin_release
from everwrite.storage.lsm_view cimport view_of_present
from everwrite.storage.memtable cimport memtable_find
from everwrite.storage.spool cimport Spool, spooled_slice
from everwrite.util.coding cimport (
    Reader, Slice, buffer_free, buffer_slice, get_slice, reader_left, reader_of, slice_equal, slice_of, store_varint,
)
from everwrite.util.hashing cimport hash64
from everwrite.util.status cimport Status, check

from everwrite.errors import LogCutError

cdef enum:
    LOG_BUDGET_FACTOR = 16      # reading the log is so much cheaper than merging


# `end` is called while its owner is deallocated.
@cython.final
@cython.no_gc_clear
cdef class ShadowKey:
    """The copy of a key of `keys`."""

    def __cinit__(self, Keyspace keys not None):
        self.keys = keys

    def __dealloc__(self):
        buffer_free(&self.place)

    cdef int begin(self, const ParsedState* state, bint takes_clears) except -1:
        cdef Keyspace keys = self.keys
        cdef Reader parts = reader_of(state.change.parts)
        cdef Part head
        self.state, self.takes_clears, self.read_to = state, takes_clears, keys.log.wal.end
        (<WatchedLsm?>keys.lsm).add_watch(&self.watch, state.change.key)
        self.load(keys)
        self.context, self.is_unfilled = head_context_dict(&keys.head), keys.background() == &keys.nothing
        self.shadow = _shadow_of(keys)
        self.load(self.shadow)
        part_next(&parts, &head)
        check(head_decode(&self.shadow.theirs, head.value) or own_pack(self.shadow) or spell_out_context(self.shadow))
        return self._next_kind()

    cdef void end(self) noexcept:
        if self.watch.head_key.size:
            (<WatchedLsm>self.keys.lsm).remove_watch(&self.watch)
        if self.shadow is not None:
            # Blocks of the cache need the lock, which deallocation may lack.
            pin_release(&self.shadow.pin)
            pin_release(&self.shadow.element_pin)

    cdef int load(self, Keyspace keys) except -1:
        cdef Slice key = self.state.change.key
        return check(keys.load(key.data[0], slice_of(key.data + 1, key.size - 1)))

    cdef bint is_stale(self) except -1:
        self.load(self.keys)
        return self.watch.lost or self.is_unfilled != (self.keys.background() == &self.keys.nothing)

    cdef bint step(self, int64_t budget) except -1:
        self._shield_written()
        cdef bint is_behind = self._read_log(LOG_BUDGET_FACTOR * budget)
        if self.watch.lost:
            return True
        if self.kind <= KIND_LAST:
            self._sweep_on(budget)
            return True
        return self._replay_on(budget) or is_behind

    cdef int _shield_written(self) except -1:
        cdef Reader entries = reader_of(buffer_slice(&self.watch.written))
        cdef Slice entry, value
        cdef Pin pin
        cdef int status = Status.OK
        pin_init(&pin)
        with nogil:
            while reader_left(&entries) and status >= 0:
                entry = get_slice(&entries)
                if memtable_find(self.shadow.lsm.active, hash64(entry, self.shadow.lsm.seed), entry) != NULL:
                    continue
                if (status := self.shadow.lsm.get(entry, &pin, &value)) >= 0:
                    status = self.shadow.lsm.put(entry, value) if status else self.shadow.lsm.remove(entry)
        pin_release(&pin)
        self.watch.written.size = 0
        return check(status)

    cdef bint _read_log(self, int64_t budget) except -1:
        """Collect the key's changes. Returns whether some log is left."""
        cdef uint64_t end = self.keys.log.wal.end, pause_at = self.read_to + budget
        cdef Slice payload
        cdef int status = 1
        self.load(self.keys)
        context = head_context_dict(&self.keys.head)
        if not self.watch.head_written and context == self.context:
            self.read_to = end
            return False
        self.keys.errors.check(self.keys.write_log(False))
        if self.collected is None:
            self.collected = Spool(self.keys.lsm)
        try:
            if self.reader is None or self.reader.position != self.read_to:
                self.reader = read_log(self.keys, self.read_to)
            with nogil:
                while status > 0 and self.reader.position < pause_at:
                    if (status := self.reader.next(end, &payload)) == 1:
                        status = self._collect(payload) or 1
            check(status)
        except LogCutError:
            self.watch.lost = True
            return True
        self.read_to = self.reader.position
        self.watch.head_written, self.context = self.read_to < end, context
        return self.read_to < end

    cdef int _collect(self, Slice payload) noexcept nogil:
        cdef LogFrame frame = open_frame(payload)
        cdef Change change
        cdef uint8_t length[10]
        cdef int status
        while (status := next_change(&frame, &change)) == 1:
            if not slice_equal(change.key, self.state.change.key):
                continue
            self.has_changed = True
            self.watch.lost |= not self.takes_clears and _visits_all_elements(&change)
            status = self.collected.append(slice_of(length, store_varint(length, change.body.size)))
            if status < 0 or (status := self.collected.append(change.body)) < 0:
                break
        return status

    cdef int _sweep_on(self, int64_t budget) except -1:
        cdef Keyspace shadow = self.shadow
        cdef Seen seen
        cdef int status
        seen.rows, seen.row_count = shadow.theirs.rows, shadow.theirs.size
        seen.dots, seen.dot_count, seen.vector = NULL, 0, False
        with nogil:
            status = sweep_some(shadow, self.kind, &seen, &self.theirs, &self.place, budget)
        return 0 if check(status) else self._next_kind()

    cdef int _next_kind(self) except -1:
        """Start on the next kind that either side has. After the last one, join the heads."""
        cdef Keyspace shadow = self.shadow
        cdef int status
        if self.kind <= KIND_STRING:
            check(reveal_sides(shadow))
        while self.kind < KIND_LAST:
            self.kind += 1
            if ELEMENT_KINDS >> self.kind & 1 and (
                head_find(&shadow.head, self.kind) != NULL or head_find(&shadow.theirs, self.kind) != NULL
            ):
                check(finish_clear(shadow, self.kind))
                choose_packing(shadow, self.kind, self.state.change.parts.size)
                self.theirs.shown, self.place.size = reader_of(self.state.elements[self.kind]), 0
                self.theirs.hidden = reader_of(self.state.elements[<int>KIND_HIDDEN])
                return 0
        self.kind, self.growth = KIND_LAST + 1, shadow.sizes.growth
        with nogil:
            offer_sweep(shadow)
            status = merge_change(shadow, &self.state.change)
            withdraw_sweep()
        self.growth += shadow.sizes.growth
        shadow.notes.wanted = False     # the store has noted the conflicts of its own changes
        return check(status)

    cdef bint _replay_on(self, int64_t budget) except -1:
        """Merge collected changes. Returns whether some are left."""
        cdef Keyspace shadow = self.shadow
        cdef uint64_t add_remove = shadow.conflicts_add_remove, lww = shadow.conflicts_lww
        cdef Change change
        if not reader_left(&self.unreplayed) and self.collected is not None:
            self.replaying, self.collected = self.collected, None
            self.unreplayed = reader_of(spooled_slice(self.replaying))
        while reader_left(&self.unreplayed) and budget > 0:
            check(change_parse(get_slice(&self.unreplayed), &change))
            budget -= 2 * SWEPT_ELEMENT_COST + change.body.size
            self.load(shadow)
            forget_stable_delete(shadow)
            # The store has checked the guards, and the copy has all that the store had.
            if not 0 < change.dot.timestamp <= shadow.key_context(change.dot.origin):
                check(merge_change(shadow, &change))
        shadow.conflicts_add_remove, shadow.conflicts_lww = add_remove, lww
        return reader_left(&self.unreplayed) != 0 or self.collected is not None


cdef Keyspace _shadow_of(Keyspace keys):
    """A keyspace on a snapshot. It logs nothing, and its failure is not the store's."""
    cdef Keyspace shadow = Keyspace(keys.clock, ChangeLog(ErrorState(), ClockBound()))
    shadow.errors.closed, shadow.errors.failed = False, Status.OK
    shadow.lsm = view_of_present(keys.lsm)
    shadow.own_origin, shadow.placement = keys.own_origin, keys.placement
    shadow.horizon, shadow.unheld = keys.horizon, keys.unheld
    leaf_set_load(&shadow.unfilled, leaf_set_bytes(&keys.unfilled))
    shadow.policies, shadow.has_policies = keys.policies, keys.has_policies
    shadow.evicting_databases, shadow.volatile_databases = keys.evicting_databases, keys.volatile_databases
    shadow.has_other_regions, shadow.pack_bytes = keys.has_other_regions, keys.pack_bytes
    shadow.order.ranks_off = keys.order.ranks_off
    shadow.notes.wanted, shadow.sizes.wanted = keys.notes.wanted, keys.sizes.wanted
    return shadow


cdef bint _visits_all_elements(const Change* change) noexcept nogil:
    cdef Reader parts = reader_of(change.parts)
    cdef Part part
    if change.flags & CHANGE_FULL_STATE:
        return True
    while part_next(&parts, &part) == 1:
        if part.tag == PART_CLEAR:
            return True
    return False

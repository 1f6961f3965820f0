"""Garbage collection of causally stable CRDT metadata during compaction."""

from libc.stdint cimport SIZE_MAX, uint64_t
from libc.string cimport memcmp

from everwrite.crdt.clock cimport (
    Dot, Vector, vector_covers, vector_dict, vector_free, vector_init, vector_raise,
)
from everwrite.crdt.horizons cimport Horizon
from everwrite.crdt.join cimport drop_empty_rows
from everwrite.crdt.key_filter cimport KeyFilter
from everwrite.crdt.kind_traits cimport TRAITS
from everwrite.crdt.last_updates cimport ForgottenUpdates, forgettable_update, newest_client_update
from everwrite.crdt.packs cimport pack_decode, pack_encode, pack_may_have_rows
from everwrite.crdt.partitions cimport leaf_set_free, leaf_set_has, leaf_set_load
from everwrite.crdt.placement cimport PlacementRule
from everwrite.crdt.state cimport (
    KIND_ENDED, PACK_HEADER, SPACE_ELEMENT, SPACE_EXPIRY, SPACE_FREEING, SPACE_SYSTEM, SPACE_USER, YIELD_MARK, Element,
    Head, Row, element_decode, element_encode, element_free, element_init, element_key, head_decode, head_encode,
    head_free, head_hides_writes, head_init, put_entry_key, register_deadline, row_live,
)
from everwrite.crdt.ttl.field_ends cimport FIELD_CUT_ORIGIN, field_run_origin
from everwrite.crdt.ttl.entries cimport has_ttl_entry_of
from everwrite.crdt.ttl.lifetimes cimport collect_lifetime
from everwrite.storage.block_cache cimport BlockCache
from everwrite.storage.compaction cimport Collected, CompactionFilter
from everwrite.storage.merge_iterator cimport (
    Merge, merge_key, merge_next, merge_removed, merge_seek, merge_value,
)
from everwrite.storage.sorted_run cimport RunRecord, run_read
from everwrite.util.coding cimport (
    Slice, buffer_free, buffer_init, buffer_slice, load_u32_big, put_bytes, put_slice, slice_equal, slice_of,
)
from everwrite.util.status cimport Status, check, fault_corrupt


cdef enum:
    INCARNATION_BITS = 16        # of an origin
    COUNTER_BITS = 16            # of a timestamp
    RETIRED_AFTER_MS = 3600000
    SKIPPED_MARKERS_MAX = 4096   # in the search for a collection's first element


cdef inline bint _names_script(Slice key) noexcept nogil:
    """Other emptied system registers stay: they are few, and a node that was rolled back has to learn of them."""
    return key.size > 16 and key.data[0] == SPACE_SYSTEM and memcmp(key.data + 1, b"scripts/loaded/", 15) == 0


cdef inline bint _remembers_defeat(const Head* head, const Row* row, const Vector* horizon) noexcept nogil:
    """A yielding origin's next update may overtake the write that has defeated it, and must then announce that."""
    return row.basis & YIELD_MARK and head.has_register and not vector_covers(
        horizon, head.dot.origin, head.dot.timestamp
    )


cdef bint _is_redundant(const Head* head, const Row* row, const Vector* horizon) noexcept nogil:
    """Whether the horizon says all that the row says. The dots in a head must stay inside its own rows."""
    return not (
        row.counter
        or row.floor
        or _remembers_defeat(head, row, horizon)
        or not vector_covers(horizon, row.origin, max(row.context, row.seen))
        or (head.has_register and row.origin == head.dot.origin)
        or (head.has_expiry and row.origin == head.expiry_dot.origin)
        or has_ttl_entry_of(head, row.origin)
        or (head.replacement.dot.timestamp and row.origin == head.replacement.dot.origin)
    )


cdef void drop_retired_rows(Head* head, const Vector* horizon) noexcept nogil:
    # Rows of active writers stay: a peer whose horizon is a moment behind would take their absence for a missed
    # write, and send the key again.
    cdef const Row* row
    cdef uint64_t newest = 0
    cdef size_t kept = 0
    cdef size_t i
    cdef bint retired
    for i in range(head.size):
        newest = max(newest, head.rows[i].context)
    for i in range(head.size):
        row = &head.rows[i]
        retired = (newest - row.context) >> COUNTER_BITS > RETIRED_AFTER_MS or (
            i + 1 < head.size and head.rows[i + 1].origin >> INCARNATION_BITS == row.origin >> INCARNATION_BITS
        )
        if not (retired and _is_redundant(head, row, horizon)):
            head.rows[kept] = row[0]
            kept += 1
    head.size = kept


cdef int put_owner(Buffer* into, Slice entry) noexcept nogil:
    cdef int space = entry.data[0]
    cdef size_t start = 1 if space <= SPACE_USER else 9 if space == SPACE_EXPIRY else 2 if space == SPACE_FREEING else 5
    cdef size_t size = entry.size - start
    if start == 5 and entry.size >= start:
        size = load_u32_big(entry.data + 1)
    if entry.size < start or size > entry.size - start:
        return fault_corrupt(b"key state", 0, b"the key of an entry is malformed")
    return put_entry_key(into, min(space, <int>SPACE_USER), slice_of(entry.data + start, size))


cdef class Collector(CompactionFilter):
    """What a compaction leaves out, because it lies behind the horizon.

    Of any head the rows that tell no more than a context goes when the horizon covers it. A key is *settled* when the
    horizon covers all rows of its head: all that has led to its state is with every member. Of a settled key go
    the tombstone, a deadline that isn't in effect, kinds without elements, and the totals that resets have made
    nothing of, with their floors; what nothing is left of goes whole. Totals and floors go only of origins in
    `holders`: whoever may not have seen the reset goes on from his total.

    Totals of elements go, too, when their entry has come from the oldest table as it is, and the horizon covers all
    that had led to that one: a key that is written all the time may never be settled.

    Nothing goes from the leaves in `spared`, a bitmap that may be empty; `placement` maps keys to leaves. Nor does
    anything go from the `unheld` keys. `forgotten` is told when a key loses the trace of its last update.

    A head and its elements may be collected in different steps, so a head keeps a kind while any table has an element
    of it. `elements` is a merge of all tables for such lookups.
    """

    def __cinit__(
        self, Horizon horizon not None, Horizon holders not None, bytes spared, PlacementRule placement=None,
        KeyFilter unheld=None, ForgottenUpdates forgotten=None,
    ):
        self.horizons, self.all_holders, self.unheld, self.forgotten = horizon, holders, unheld, forgotten
        self.placement = PlacementRule() if placement is None else placement
        self.resumed_age = SIZE_MAX
        vector_init(&self.oldest)
        vector_init(&self.unsettled)
        buffer_init(&self.prefix)
        buffer_init(&self.pack)
        buffer_init(&self.settled_key)
        head_init(&self.head)
        element_init(&self.element)
        leaf_set_load(&self.spared, spared)

    def __dealloc__(self):
        vector_free(&self.oldest)
        vector_free(&self.unsettled)
        leaf_set_free(&self.spared)
        buffer_free(&self.prefix)
        buffer_free(&self.pack)
        buffer_free(&self.settled_key)
        head_free(&self.head)
        element_free(&self.element)

    def resume(self, size_t age, summary):
        """Take the `summary()` of the collector that wrote the input `age`. The oldest inputs come first."""
        for origin, timestamp in summary.items():
            check(vector_raise(&self.oldest, origin, timestamp))
        self.resumed_age = age

    def summary(self):
        """Which contexts beyond the horizon this merge has met: a dict of origin to timestamp."""
        return vector_dict(&self.unsettled)

    cdef int looks(self, const Merge* m, BlockCache cache) noexcept nogil:
        """What becomes of the entry that the merge stands on: a `Collected`, or a negative error."""
        cdef Slice key = merge_key(m)
        if key.data[0] == SPACE_USER and head_decode(&self.head, merge_value(m)) == Status.OK:
            key = slice_of(key.data + 1, key.size - 1)
            self._aim(key)
            return Collected.KEPT if self._is_spared(key) else self._look_at_head(key, cache)
        if key.data[0] == SPACE_ELEMENT:
            return self._look_at_element(m, cache)
        if _names_script(key) and head_decode(&self.head, merge_value(m)) == Status.OK and not self.head.value.size:
            self.horizon = &self.horizons.base
            return Collected.DROPPED if self._is_settled() else Collected.KEPT
        return Collected.KEPT

    # ---- what lies behind the horizon ----

    cdef void _aim(self, Slice key) noexcept nogil:
        self.horizon, self.holders = self.horizons.of_key(key), self.all_holders.of_key(key)

    cdef bint _is_oldest_settled(self) noexcept nogil:
        """Whether the horizon covers all that had led to the oldest table when that was written."""
        cdef size_t i
        for i in range(self.oldest.size):
            if not vector_covers(self.horizon, self.oldest.dots[i].origin, self.oldest.dots[i].timestamp):
                return False
        return True

    cdef int _note_unsettled(self) noexcept nogil:
        cdef const Row* row
        cdef size_t i
        for i in range(self.head.size):
            row = &self.head.rows[i]
            if not vector_covers(self.horizon, row.origin, row.context) and (
                vector_raise(&self.unsettled, row.origin, row.context) != 0
            ):
                return Status.ERR_MEMORY
        return Status.OK

    cdef bint _is_settled(self) noexcept nogil:
        cdef size_t i
        for i in range(self.head.size):
            if not vector_covers(self.horizon, self.head.rows[i].origin, self.head.rows[i].context):
                return False
        return True

    cdef size_t _drop_totals(self, Row* rows, size_t size) noexcept nogil:
        """Make nothing of the rows of a settled key whose totals no longer count: how many it were."""
        cdef size_t i, dropped = 0
        cdef uint64_t needed = 0    # the origin of a live total: it needs its newest floor, and its run
        cdef bint is_spent, needs_cut = False
        cdef Row* row
        # Backwards, because the marks of a field precede the totals that need them.
        for i in range(size, 0, -1):
            row = &rows[i - 1]
            if row.origin == FIELD_CUT_ORIGIN:
                is_spent = not needs_cut
            else:
                is_spent = (row.counter or row.floor) and not row_live(row) and row.origin != field_run_origin(needed)
                is_spent &= vector_covers(self.holders, row.origin >> INCARNATION_BITS, row.origin)
                is_spent &= row.origin != needed
            if is_spent:
                row.counter = row.floor = 0
                row.total = row.floor_total = 0
                row.fraction = row.floor_fraction = 0
                dropped += 1
            elif row.counter > row.floor:
                needed, needs_cut = row.origin, needs_cut or row.is_hidden
        return dropped

    cdef bint _is_spared(self, Slice key) noexcept nogil:
        """Whether the horizon doesn't speak for what is gone of this key."""
        if self.unheld is not None and self.unheld.has(key):
            return True
        return self.spared.words != NULL and leaf_set_has(&self.spared, self.placement.leaf(key))

    # ---- heads ----

    cdef int _look_at_head(self, Slice key, BlockCache cache) noexcept nogil:
        cdef bint changed = False
        cdef int status = Status.OK
        cdef Dot deleted = self.head.deleted
        cdef uint64_t updated = forgettable_update(&self.head, self.horizon) if self.forgotten is not None else 0
        # What a collection would drop decides these keys' TTL, and which of their writes are hidden.
        if self.head.has_missed_ttl or head_hides_writes(&self.head):
            return Collected.KEPT
        if self._is_settled():
            changed = self.head.has_record and collect_lifetime(&self.head)
            changed |= self._drop_totals(self.head.rows, self.head.size) != 0
            # A condition that fails for a live register holds once that is removed.
            if self.head.has_expiry and register_deadline(&self.head) == 0 and not (
                self.head.ttl_count and self.head.has_register and not self.head.tombstone
            ):
                self.head.has_expiry = False
                changed = True
            if self.head.has_register and self.head.tombstone:
                self.head.has_register = self.head.tombstone = False
                self.head.has_lost = False
                changed = True
            if self.head.replacement.dot.timestamp and not self.head.tombstone:
                # Every concurrent replacement has arrived, and lost.
                self.head.replacement.dot.timestamp = 0
                changed = True
            if pack_may_have_rows(self.head.pack.bytes):
                changed |= _collect_pack(self)
            status = self._drop_kinds(key, cache)
        if status < 0:
            return status
        changed |= status | self._drop_rows(key)
        if deleted.timestamp and vector_covers(self.horizon, deleted.origin, deleted.timestamp):
            # Every update that it defeats has arrived.
            self.head.deleted, changed = Dot(0, 0), True
        if changed and updated > newest_client_update(&self.head):
            self.forgotten.note(key, updated)
        if not (
            self.head.has_register or self.head.has_expiry or self.head.size or self.head.collection_count
            or self.head.deleted.timestamp or self.head.has_record
        ):
            return Collected.DROPPED
        if not changed:
            return Collected.KEPT
        self.slimmed.size = 0
        if head_encode(&self.head, &self.slimmed) < 0:
            return Status.ERR_MEMORY
        return Collected.SLIMMED

    cdef int _drop_kinds(self, Slice key, BlockCache cache) noexcept nogil:
        """Let go of the kinds that no element is left of: whether there was one, or an error."""
        cdef int kept = 0
        cdef int i
        cdef int status
        for i in range(self.head.collection_count):
            # An index of ranks has entries, too.
            status = self.head.collections[i].count != 0 or self.head.collections[i].levels != 0
            if not status:
                status = self._has_elements(key, self.head.collections[i].kind, cache)
            if status < 0:
                return status
            if status:
                self.head.collections[kept] = self.head.collections[i]
                kept += 1
        status = kept != self.head.collection_count
        self.head.collection_count = kept
        return status

    cdef bint _drop_rows(self, Slice key) noexcept nogil:
        """Remove the rows that the horizon covers. Returns whether the head changed."""
        cdef Row* row
        cdef bint changed = False
        cdef size_t size = self.head.size
        cdef size_t kept = 0
        cdef size_t i
        for i in range(size):
            row = &self.head.rows[i]
            if row.seen and vector_covers(self.horizon, row.origin, row.seen):
                row.seen = 0
                changed = True
            if row.basis and vector_covers(self.horizon, row.origin, row.context) and not _remembers_defeat(
                &self.head, row, self.horizon
            ):
                row.basis, changed = 0, True
            if not _is_redundant(&self.head, row, self.horizon):
                self.head.rows[kept] = row[0]
                kept += 1
            elif self.forgotten is not None:
                self.forgotten.raise_collected(key, row.context)
        self.head.size = kept
        return changed or kept != size

    cdef int _has_elements(self, Slice key, int kind, BlockCache cache) noexcept nogil:
        """Whether the tables may have an element of a kind of a settled key, or an error."""
        cdef size_t markers = 0
        cdef Slice found
        cdef int status
        if kind == self.head.pack.kind:
            return self.head.pack.bytes.size != 0
        if element_key(&self.prefix, key, kind, slice_of(NULL, 0)) != 0:
            return Status.ERR_MEMORY
        status = merge_seek(&self.elements, cache, buffer_slice(&self.prefix))
        while status == 1:
            found = merge_key(&self.elements)
            if found.size < self.prefix.size or memcmp(found.data, self.prefix.data, self.prefix.size) != 0:
                return 0
            if not merge_removed(&self.elements):
                self.deferred |= (
                    element_decode(&self.element, merge_value(&self.elements)) >= 0 and self.element.size == 0
                    and self._drop_totals(self.element.rows, self.element.row_count) == self.element.row_count
                )
                return 1
            markers += 1
            if markers == SKIPPED_MARKERS_MAX:
                self.deferred = True
                return 1
            status = merge_next(&self.elements, cache)
        return status

    # ---- elements ----

    cdef int _look_at_element(self, const Merge* m, BlockCache cache) noexcept nogil:
        cdef Slice key = merge_key(m)
        cdef size_t size
        cdef int status
        if key.size < 6:
            return Collected.KEPT
        size = load_u32_big(key.data + 1)
        if size + 6 <= key.size and key.data[size + 5] == KIND_ENDED:
            return Collected.DROPPED
        if size + 6 > key.size or not TRAITS[key.data[size + 5]].counters:
            return Collected.KEPT
        if element_decode(&self.element, merge_value(m)) < 0 or not _has_dead_totals(&self.element):
            return Collected.KEPT
        key = slice_of(key.data + 5, size)
        self._aim(key)
        status = self._find_settled(key, cache) or (m.order[0].age >= self.resumed_age and self._is_oldest_settled())
        if status <= 0:
            return status
        if self._is_spared(key) or self._drop_totals(self.element.rows, self.element.row_count) == 0:
            return Collected.KEPT
        if not drop_empty_rows(&self.element):
            return Collected.DROPPED
        self.slimmed.size = 0
        if element_encode(&self.element, &self.slimmed) < 0:
            return Status.ERR_MEMORY
        return Collected.SLIMMED

    cdef int _find_settled(self, Slice key, BlockCache cache) noexcept nogil:
        """Whether the key is settled: 1, 0, or an error. The elements of a key stand side by side."""
        cdef int status
        if put_entry_key(&self.prefix, SPACE_USER, key) != 0:
            return Status.ERR_MEMORY
        if slice_equal(buffer_slice(&self.prefix), buffer_slice(&self.settled_key)):
            return self.settled
        self.settled_key.size = 0
        if put_bytes(&self.settled_key, self.prefix.data, self.prefix.size) != 0:
            return Status.ERR_MEMORY
        self.settled = False
        status = merge_seek(&self.elements, cache, buffer_slice(&self.prefix))
        if status == 1 and slice_equal(merge_key(&self.elements), buffer_slice(&self.prefix)):
            if not merge_removed(&self.elements) and head_decode(&self.head, merge_value(&self.elements)) == Status.OK:
                self.settled = self._is_settled()
                status = self._note_unsettled()
        return status if status < 0 else self.settled


cdef inline bint _has_dead_totals(const Element* element) noexcept nogil:
    cdef size_t i
    for i in range(element.row_count):
        if (element.rows[i].counter or element.rows[i].floor) and not row_live(&element.rows[i]):
            return True
    return False


cdef bint _collect_pack(Collector self) noexcept nogil:
    """Drop the dead totals in a settled key's pack. Returns whether it changed: after any error it stays as it is."""
    cdef Slice old = self.head.pack.bytes
    cdef RunRecord record
    cdef size_t dropped = 0
    cdef int status = Status.OK
    record.end, self.pack.size = PACK_HEADER, 0
    while status >= 0 and (status := run_read(old, record.end, &record)) > 0:
        if pack_decode(old.data, record.value, &self.element) < 0:
            return False
        dropped += self._drop_totals(self.element.rows, self.element.row_count)
        if drop_empty_rows(&self.element):
            self.slimmed.size = 0
            status = pack_encode(&self.pack, &self.element, &self.slimmed)
            status = status or put_slice(&self.pack, record.name) or put_slice(&self.pack, buffer_slice(&self.slimmed))
    if status < 0 or dropped == 0:
        return False
    self.head.pack.bytes = buffer_slice(&self.pack)
    return True

"""Loading keys and their elements; see keyspace.pxd for the invariants."""

cimport cython
from libc.stdint cimport uint8_t, uint64_t
from libc.stdlib cimport free
from libc.string cimport memcpy

from everwrite.crdt.clock cimport HybridClock, Vector, vector_covers, vector_free, vector_get, vector_init
from everwrite.crdt.collector cimport drop_retired_rows
from everwrite.crdt.digest cimport leaves_new
from everwrite.crdt.element_cursor cimport aim_at_elements, find_element
from everwrite.crdt.horizons cimport Horizon
from everwrite.crdt.partitions cimport leaf_set_free, leaf_set_has
from everwrite.crdt.placement cimport PlacementRule
from everwrite.crdt.state cimport (
    MAX_KEY, SPACE_USER, Head, Kind, element_free, element_init, head_clear, head_context, head_deadline, head_decode,
    head_expired, head_free, head_init, head_is_cleared, head_kind, put_entry_key, show,
)
from everwrite.crdt.ttl.expired_fields cimport visible_kind
from everwrite.crdt.write_ranges cimport WriteRanges
from everwrite.keys.changes.change_log cimport ChangeLog
from everwrite.keys.changes.key_changes cimport KeyChanges
from everwrite.keys.freeing cimport reset_element
from everwrite.storage.lsm cimport pin_init, pin_release
from everwrite.storage.undo cimport undo_free, undo_init
from everwrite.storage.walk cimport Walk, walk_prepare, walk_use_run
from everwrite.types.strings.bit_writes cimport show_with_bits
from everwrite.util.coding cimport Buffer, Slice, buffer_free, buffer_init, buffer_slice, empty_slice, slice_of
from everwrite.util.status cimport Status, fault_corrupt, fault_key
from everwrite.util.threads cimport ew_recursive_mutex_init, pthread_mutex_destroy, pthread_mutex_lock


# Iterators in the same garbage cycle need the tables and the lock while they are deallocated.
@cython.no_gc_clear
cdef class Keyspace:
    """The states of all keys of a store."""

    def __cinit__(self, HybridClock clock not None, ChangeLog log not None):
        self.clock = clock
        self.log = log
        self.changes = KeyChanges()
        self.errors = log.errors
        self.horizon, self.held_by = Horizon(), {}
        self.placement = PlacementRule()
        self.uncommitted = self.void_writes = self.rolled_back = WriteRanges()
        ew_recursive_mutex_init(&self.own_mutex)
        self.mutex = &self.own_mutex
        vector_init(&self.applied)
        vector_init(&self.nothing)
        head_init(&self.head)
        head_init(&self.theirs)
        element_init(&self.element)
        element_init(&self.their_element)
        pin_init(&self.pin)
        pin_init(&self.element_pin)
        undo_init(&self.undo)
        _each_buffer(self, buffer_init)
        self.leaves = leaves_new()
        if self.leaves == NULL:
            raise MemoryError

    def __dealloc__(self):
        pin_release(&self.pin)
        pin_release(&self.element_pin)
        vector_free(&self.applied)
        leaf_set_free(&self.unfilled)
        leaf_set_free(&self.left)
        head_free(&self.head)
        head_free(&self.theirs)
        element_free(&self.element)
        element_free(&self.their_element)
        undo_free(&self.undo)
        _each_buffer(self, buffer_free)
        free(self.leaves)
        pthread_mutex_destroy(&self.own_mutex)

    cdef void _wait_for_lock(self) noexcept nogil:
        # The lock's holder may be waiting for the GIL.
        with nogil:
            pthread_mutex_lock(self.mutex)

    cdef int write_log(self, bint sync) noexcept nogil:
        cdef int status = Status.OK
        if self.log.wal is None:
            return Status.ERR_CLOSED
        if self.log.wal.end != self.log.wal.written:
            self.lock()
            status = self.log.wal.flush()
            self.unlock()
        if status >= 0 and sync and self.log.wal.durable < self.log.wal.written:
            status = self.log.wal.sync()
        if status < 0:
            self.errors.remember(status)
        return status

    # ---- loading ----

    cdef int load(self, int space, Slice key) noexcept nogil:
        cdef Slice stored
        cdef int found
        pin_release(&self.pin)
        if put_entry_key(&self.key, space, key) != 0:
            return Status.ERR_MEMORY
        found = self.lsm.get(buffer_slice(&self.key), &self.pin, &stored)
        if found <= 0:
            head_clear(&self.head)
            return found
        if head_decode(&self.head, stored) != Status.OK:
            return fault_corrupt(b"key state", 0, b"the head of a key can't be decoded")
        if self.head.size > 1 and space == SPACE_USER:
            drop_retired_rows(&self.head, self.background())
        return 1

    cdef uint64_t prefetch(self, Slice key) noexcept nogil:
        cdef uint8_t name[128]
        if key.size >= sizeof(name):
            return 0
        name[0] = <uint8_t>SPACE_USER
        memcpy(&name[1], key.data, key.size)
        return self.lsm.prefetch(slice_of(name, key.size + 1))

    cdef void prefetch_entry(self, uint64_t key_hash) noexcept nogil:
        self.lsm.prefetch_entry(key_hash)

    cdef int begin(self, Slice key) noexcept nogil:
        cdef int status
        if self.errors.failed:
            return Status.ERR_FAILED
        if key.size > MAX_KEY:
            return fault_key(Status.ERR_TOO_LARGE, key)
        status = self.load(SPACE_USER, key)
        self.expired = False
        self.absent = True
        if status <= 0:
            return status
        self.expired = head_deadline(&self.head) != 0 and head_expired(&self.head, self.clock.now_ms())
        status = Kind.KIND_NONE if self.expired else self.kind_of(self.loaded_key(), &self.head)
        self.absent = status == Kind.KIND_NONE
        return status

    cdef int kind_of(self, Slice key, Head* head) noexcept nogil:
        return visible_kind(self.lsm, key, head, self.field_time()) if head.field_deadline else head_kind(head)

    cdef int show_string(self, const Head* head, Slice* value) noexcept nogil:
        cdef int kind = self.kind_of(self.loaded_key(), &self.head) if head == &self.head else head_kind(head)
        if kind != Kind.KIND_STRING:
            return Status.ERR_WRONG_TYPE if kind > 0 else kind
        if head == &self.head and head.collection_count:
            return show_with_bits(self, value)
        return show(
            head.has_register and not head.tombstone, head.dot, head.value, head.rows, head.size, self.text, value
        )

    cdef int load_element(self, int kind, Slice name) noexcept nogil:
        cdef int found = find_element(
            self.lsm, self.loaded_key(), &self.head, kind, name, &self.element_key, &self.element_pin, &self.element
        )
        self.name = name
        return reset_element(&self.element) if found > 0 and head_is_cleared(&self.head, kind) else found

    cdef int walk_elements(self, int kind, Walk* walk) noexcept nogil:
        walk_prepare(walk)
        if head_is_cleared(&self.head, kind):
            return walk_use_run(walk, empty_slice(), 0)
        return aim_at_elements(walk, self.lsm, self.loaded_key(), &self.head, kind)

    # ---- the loaded key's causal context ----

    cdef const Vector* background(self) noexcept nogil:
        if self.is_unheld(buffer_slice(&self.key)) or (
            self.unfilled.words != NULL
            and self.key.data[0] == SPACE_USER
            and leaf_set_has(&self.unfilled, self.placement.leaf(self.loaded_key()))
        ):
            return &self.nothing
        return self.key_horizon()

    cdef uint64_t key_context(self, uint64_t origin) noexcept nogil:
        return max(head_context(&self.head, origin), vector_get(self.background(), origin))

    cdef bint includes(self, uint64_t origin, uint64_t timestamp) noexcept nogil:
        return self.key_context(origin) >= timestamp or (
            not self.selective and vector_covers(&self.applied, origin, timestamp)
            and not self.is_unheld(buffer_slice(&self.key))
        )


cdef void _each_buffer(Keyspace keys, void (*action)(Buffer*) noexcept nogil) noexcept nogil:
    action(&keys.key)
    action(&keys.pack)
    action(&keys.element_key)
    action(&keys.creation_key)
    action(&keys.expiry_key)
    action(&keys.ending_from)
    action(&keys.tally.next_key)
    action(&keys.encoded)
    action(&keys.encoded_old)
    action(&keys.delta)
    action(&keys.exported)
    action(&keys.increment_hints)
    action(&keys.stream_record)
    action(&keys.bitmap)
    action(&keys.unfolded.keys)
    action(&keys.defeated)
    action(&keys.head_changes)
    action(&keys.sizes.unmeasured)
    action(&keys.notes.taken)
    action(&keys.notes.losers)
    action(&keys.order.order_key)
    action(&keys.order.rank_entry)
    action(&keys.order.span_start)
    action(&keys.order.span_end)
    action(&keys.order.span_middle)
    action(&keys.order.place_found)
    action(&keys.order.owner_before)

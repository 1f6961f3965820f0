"""The time of a key's last update; see last_updates.pxd."""

cimport cython
from libc.stdint cimport uint8_t, uint64_t
from libc.stdlib cimport calloc, free
from libc.string cimport memcmp, memset

from everwrite.crdt.clock cimport Vector
from everwrite.crdt.databases cimport without_database
from everwrite.crdt.kind_traits cimport TRAITS
from everwrite.crdt.placement cimport cluster_slot
from everwrite.crdt.state cimport Head, row_live
from everwrite.crdt.ttl.lifetimes cimport LifetimeEnd, next_lifetime_end
from everwrite.util.coding cimport Reader, Slice, buffer_slice, empty_slice, reader_of

cdef enum:
    FORGOTTEN_SLOTS = 16384
    FORGOTTEN_BITMAP_BYTES = 2048


cdef uint64_t _newest_addition(const Head* head) noexcept nogil:
    cdef uint64_t newest = 0
    cdef size_t i
    cdef int j
    for i in range(head.size):
        newest = max(newest, head.rows[i].counter)
    for j in range(head.collection_count):
        newest = max(newest, head.collections[j].newest.timestamp)
    return newest


cdef uint64_t newest_client_update(const Head* head) noexcept nogil:
    # The node itself folds bit writes and removes expired fields, and the context includes that.
    cdef bint is_folded = head.has_register and not head.tombstone and head.rank != 0
    cdef bint has_own_updates = is_folded
    cdef uint64_t newest = _newest_addition(head)
    cdef size_t i
    cdef int j
    for j in range(head.collection_count):
        has_own_updates |= TRAITS[head.collections[j].kind].ttls
    if head.has_register and not is_folded:
        newest = max(newest, head.dot.timestamp)
    if head.has_expiry:
        newest = max(newest, head.expiry_dot.timestamp)
    for i in range(0 if has_own_updates else head.size):
        newest = max(newest, head.rows[i].context)
    return newest


cdef bint _has_several_stores(const Vector* vector) noexcept nogil:
    cdef size_t i
    for i in range(1, vector.size):
        if vector.dots[i].origin >> 16 != vector.dots[0].origin >> 16:
            return True
    return False


cdef bint has_ended_by_expiry(const Head* head, uint64_t newest, const Vector* known) noexcept nogil:
    # A delete repeats or replaces the TTL.
    if head.has_register and head.tombstone and head.dot.timestamp == newest:
        return False
    if not (head.has_expiry and head.deadline == 0 and head.expiry_dot.timestamp < newest):
        return False
    # A client may as well have removed the last element of a collection that had lost its TTL. Only the lifetime
    # record tells, which a store without peers does not write.
    if head.collection_count == 0 or not _has_several_stores(known):
        return True
    cdef LifetimeEnd end
    cdef Reader ends = reader_of(buffer_slice(&head.lifetimes.ends) if head.has_lifetimes else empty_slice())
    while next_lifetime_end(&ends, &end):
        if end.dot.timestamp >= newest:
            return True
    return False


cdef bint _has_live_part(const Head* head) noexcept nogil:
    cdef bint is_live = head.has_register and not head.tombstone
    cdef size_t i
    cdef int j
    for i in range(head.size):
        is_live |= row_live(&head.rows[i])
    for j in range(head.collection_count):
        is_live |= head.collections[j].count != 0
    return is_live


cdef uint64_t forgettable_update(const Head* head, const Vector* known) noexcept nogil:
    cdef uint64_t newest = newest_client_update(head)
    if _has_live_part(head):
        return newest
    # A dead key may be collected in several steps. The first one has seen why it ended.
    return 0 if newest == _newest_addition(head) or has_ended_by_expiry(head, newest, known) else newest


@cython.final
cdef class ForgottenUpdates:
    """For each Redis Cluster slot, the newest update by a client that garbage collection has left no trace of.

    It covers the compactions since the store was opened.
    """

    def __cinit__(self):
        self.timestamps = <uint64_t*>calloc(FORGOTTEN_SLOTS, sizeof(uint64_t))
        if self.timestamps == NULL:
            raise MemoryError("out of memory")

    def __dealloc__(self):
        free(self.timestamps)

    cdef void note(self, Slice key, uint64_t timestamp) noexcept nogil:
        cdef Slice name = without_database(key)
        # An import deletes its own checkpoint after its last write.
        if name.size >= 17 and memcmp(name.data, b"everwrite:import:", 17) == 0:
            return
        cdef int slot = cluster_slot(name)
        self.timestamps[slot] = max(self.timestamps[slot], timestamp)
        self.newest = max(self.newest, timestamp)

    def slots_after(self, uint64_t timestamp):
        """An int whose bit n is set if slot n has had a newer update than `timestamp`."""
        cdef uint8_t bits[FORGOTTEN_BITMAP_BYTES]
        cdef size_t slot
        if self.newest <= timestamp:
            return 0
        memset(bits, 0, sizeof(bits))
        for slot in range(FORGOTTEN_SLOTS):
            bits[slot // 8] |= (self.timestamps[slot] > timestamp) << slot % 8
        return int.from_bytes(bits[:sizeof(bits)], "little")

"""The time of a key's last update; see last_updates.pxd."""

cimport cython
from cpython.pythread cimport (
    WAIT_LOCK, PyThread_acquire_lock, PyThread_allocate_lock, PyThread_free_lock, PyThread_release_lock,
)
from libc.stdint cimport uint64_t
from libc.stdlib cimport calloc, free

from everwrite.crdt.clock cimport Vector
from everwrite.crdt.kind_traits cimport TRAITS
from everwrite.crdt.state cimport ROLE_TICK, Head, row_live
from everwrite.crdt.ttl.lifetimes cimport newest_added
from everwrite.util.coding cimport Slice
from everwrite.util.hashing cimport hash64

cdef enum:
    NOTES_MAX = 32768
    NOTE_NEIGHBOURS = 16


cdef uint64_t newest_client_update(const Head* head) noexcept nogil:
    # The node itself folds bit writes and removes expired fields, and the context includes that.
    cdef bint is_folded = head.has_register and not head.tombstone and head.rank != 0 and not head.yields
    cdef bint has_own_updates = is_folded
    cdef uint64_t newest = newest_added(head).timestamp
    cdef size_t i
    cdef int j
    for j in range(head.collection_count):
        has_own_updates |= TRAITS[head.collections[j].kind].ttls
    if head.has_register and not is_folded:
        newest = max(newest, head.dot.timestamp)
    newest = max(newest, head.expiry_dot.timestamp if head.has_expiry else 0)
    for i in range(head.record.count):
        newest = max(newest, head.record.entries[i].dot.timestamp if head.record.entries[i].role < ROLE_TICK else 0)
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
    cdef size_t i
    for i in range(head.record.count):
        if head.record.entries[i].role == ROLE_TICK and head.record.entries[i].dot.timestamp >= newest:
            return True
    # The rest is about a TTL that was written as a register, which a delete repeats or replaces.
    if head.has_register and head.tombstone and head.dot.timestamp == newest:
        return False
    if not (head.has_expiry and head.deadline == 0 and head.expiry_dot.timestamp < newest):
        return False
    # A client may as well have removed the last element of a collection that had lost its TTL.
    return head.collection_count == 0 or not _has_several_stores(known)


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
    return 0 if newest == newest_added(head).timestamp or has_ended_by_expiry(head, newest, known) else newest


cdef ForgottenNote* _cell_for(ForgottenNote* notes, uint64_t key_hash) noexcept nogil:
    """The key's note, or else the oldest of the cells in which it could be."""
    cdef ForgottenNote* oldest = &notes[key_hash % NOTES_MAX]
    cdef ForgottenNote* cell
    cdef size_t i
    for i in range(NOTE_NEIGHBOURS):
        cell = &notes[(key_hash + i) % NOTES_MAX]
        if cell.key_hash == key_hash or cell.timestamp == 0:
            return cell
        if cell.timestamp < oldest.timestamp:
            oldest = cell
    return oldest


@cython.final
cdef class ForgottenUpdates:
    """By the hash of a stored key, the newest update by a client that garbage collection has left no trace of.

    It covers the compactions since the store was opened, and keeps the newest notes that fit. Removals from a hash with
    field TTLs never leave a trace, so their commands add a note at once.
    """

    def __cinit__(self):
        self.notes = <ForgottenNote*>calloc(NOTES_MAX, sizeof(ForgottenNote))
        self.lock, self.saved = PyThread_allocate_lock(), {}
        if self.notes == NULL or self.lock == NULL:
            raise MemoryError("out of memory")

    def __dealloc__(self):
        free(self.notes)
        if self.lock != NULL:
            PyThread_free_lock(self.lock)

    cdef void note(self, Slice key, uint64_t timestamp) noexcept nogil:
        cdef uint64_t key_hash = hash64(key, 0)
        PyThread_acquire_lock(self.lock, WAIT_LOCK)
        cdef ForgottenNote* cell = _cell_for(self.notes, key_hash)
        if cell.key_hash != key_hash:
            self.lost = max(self.lost, min(cell.timestamp, timestamp))
        if cell.timestamp < timestamp:
            cell.key_hash, cell.timestamp = key_hash, timestamp
        self.count += 1
        PyThread_release_lock(self.lock)

    cdef uint64_t raise_collected(self, Slice key, uint64_t timestamp) noexcept nogil:
        cdef uint64_t* newest = &self.collected[hash64(key, 0) % COLLECTED_BUCKETS]
        PyThread_acquire_lock(self.lock, WAIT_LOCK)
        timestamp = newest[0] = max(newest[0], timestamp, self.collected_before)
        PyThread_release_lock(self.lock)
        return timestamp

    cdef uint64_t timestamp_of(self, Slice key) except? 0:
        cdef uint64_t key_hash = hash64(key, 0)
        cdef uint64_t saved = self.saved.get(key_hash, 0) if self.saved else 0
        PyThread_acquire_lock(self.lock, WAIT_LOCK)
        cdef ForgottenNote found = _cell_for(self.notes, key_hash)[0]
        PyThread_release_lock(self.lock)
        return max(found.timestamp, saved) if found.key_hash == key_hash else saved

    def newer_than(self, uint64_t timestamp):
        """The timestamps of this process's notes from after `timestamp`, by key hash."""
        cdef bytes copy
        cdef ForgottenNote note
        PyThread_acquire_lock(self.lock, WAIT_LOCK)
        try:
            copy = (<char*>self.notes)[: NOTES_MAX * sizeof(ForgottenNote)]
        finally:
            PyThread_release_lock(self.lock)
        cdef ForgottenNote* notes = <ForgottenNote*><char*>copy
        return {note.key_hash: note.timestamp for note in notes[:NOTES_MAX] if note.timestamp > timestamp}

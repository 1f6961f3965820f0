"""The stream of key changes: the one source for all state that is derived from users' keys.

Every merge and purge appends a record. A transaction's undo withdraws its records, and a rebuild of the memtables
resets all consumers. Nothing is recorded while there is no consumer; see change_cursor.pxd.

Thread safety: needs the keyspace's lock.
"""

cimport cython
from libc.stdint cimport int64_t, uint32_t, uint64_t

from everwrite.util.coding cimport Buffer, Slice, slice_of


cdef enum KeyChangeFlag:
    KEY_LIVE = 1            # the key holds something, though perhaps past its expiry time
    KEY_WAS_LIVE = 2
    KEY_CLEARED = 4         # `growth` counts from an empty collection
    KEY_OWN = 8             # this store has made the change
    KEY_EVICTED = 16
    KEY_EXPIRED = 32        # the key was readable, and has got an expiry time that has passed


cdef struct KeyChange:
    # The stored key follows, padded to a multiple of 8 bytes.
    uint64_t position       # the end of the log when the key changed
    uint64_t timestamp      # 0: a full state or a purge
    int64_t deadline        # Unix ms; 0: no TTL
    int64_t growth          # of the sum of `DataType.footprint`; see sizes.pxd
    uint64_t elements       # live ones of all kinds, afterwards
    uint64_t value_bytes    # of the register, and the `table_footprint` of the collections
    uint32_t key_bytes
    uint32_t flags


cdef struct ChangeConsumer:
    ChangeConsumer* following
    uint64_t offset         # of its next record, from the start of the stream
    size_t backlog_max      # bytes
    bint attached           # false after a reset


cdef inline size_t key_change_bytes(const KeyChange* change) noexcept nogil:
    return sizeof(KeyChange) + ((<size_t>change.key_bytes + 7) & ~<size_t>7)


cdef inline Slice changed_key(const KeyChange* change) noexcept nogil:
    return slice_of(change + 1, change.key_bytes)


@cython.final
cdef class KeyChanges:
    cdef Buffer records
    cdef uint64_t end                   # the offset after the last of `records`
    cdef ChangeConsumer* consumers      # NULL: `append` need not be called

    cdef inline const KeyChange* at(self, uint64_t offset) noexcept nogil:
        return <const KeyChange*>(self.records.data + self.records.size - (self.end - offset))

    # Record a change of a stored key. Sets `key_bytes`.
    cdef void append(self, Slice key, KeyChange* change) noexcept nogil
    # Drop the records from an earlier `end` on.
    cdef void withdraw(self, uint64_t end) noexcept nogil
    # Any key may have changed: detach all consumers.
    cdef void reset(self) noexcept nogil
    cdef void attach(self, ChangeConsumer* consumer) noexcept nogil     # at the end
    cdef void detach(self, ChangeConsumer* consumer) noexcept nogil
    # Free the records that all consumers have read, and detach those that are too far behind.
    cdef void trim(self) noexcept nogil

"""A consumer's position in the stream of key changes (key_changes.pxd)."""

cimport cython
from libc.stdint cimport uint64_t

from everwrite.crdt.state cimport SPACE_USER
from everwrite.keys.changes.key_changes cimport ChangeConsumer, KeyChange, key_change_bytes
from everwrite.keys.keyspace cimport Keyspace
from everwrite.storage.table_format cimport KEY_HASH_SEED
from everwrite.util.coding cimport Slice
from everwrite.util.hashing cimport hash64_behind


cdef inline uint64_t user_key_hash(Slice key) noexcept nogil:
    """Identifies a stored key in caches and in their invalidations."""
    return hash64_behind(SPACE_USER, key, KEY_HASH_SEED)


@cython.final
cdef class ChangeCursor:
    cdef Keyspace keys
    cdef ChangeConsumer consumer
    cdef bint is_open
    cdef bint awaits_sync

    cdef inline bint was_reset(self) noexcept nogil:
        """Whether records are missing. None follow until `restart`."""
        return self.is_open and not self.consumer.attached

    cdef inline bint has_unread(self) noexcept nogil:
        """Whether there are records, synced or not."""
        return self.consumer.attached and self.consumer.offset < self.keys.changes.end

    cdef inline const KeyChange* peek(self) noexcept nogil:
        """The next record or NULL. Needs the lock; valid until a key changes or the stream is trimmed."""
        cdef const KeyChange* change
        if not self.has_unread() or self.keys.atomic:
            return NULL
        change = self.keys.changes.at(self.consumer.offset)
        # A merge precedes its frame, and a purge follows it.
        if self.awaits_sync and self.keys.log.wal.durable < min(change.position + 1, self.keys.log.wal.end):
            return NULL
        return change

    cdef inline const KeyChange* take(self) noexcept nogil:
        """As `peek`, and advances."""
        cdef const KeyChange* change = self.peek()
        if change != NULL:
            self.consumer.offset += key_change_bytes(change)
        return change

    # These take the lock.
    cdef bint lags(self) noexcept nogil     # whether there is a record to take, or a reset
    cdef void restart(self) noexcept nogil  # follow the changes from now on
    cdef void stop(self) noexcept nogil

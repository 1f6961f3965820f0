"""Reading the stream of key changes; see change_cursor.pxd."""

cimport cython

from everwrite.keys.changes.key_changes cimport KEY_LIVE, KEY_OWN, KeyChange, changed_key
from everwrite.keys.keyspace cimport Keyspace
from everwrite.util.arguments cimport slice_bytes
from everwrite.util.coding cimport Buffer, buffer_free, buffer_init, buffer_slice, put_u64


@cython.final
@cython.no_gc_clear
cdef class ChangeCursor:
    """Follows the changes of users' keys in `store` from now on. The passing of an expiry time is no change.

    Args:
        durable: Withhold a change until it is as durable as the store was opened for.
        backlog_bytes: A cursor that falls further behind is reset.

    After a reset, one read returns None: any key may have changed, and the cursor continues from then.
    """

    def __cinit__(self, store, *, bint durable=True, size_t backlog_bytes=16 << 20):
        self.keys = <Keyspace?>store._keyspace
        self.awaits_sync = durable and self.keys.log.wal.buffered
        self.consumer.backlog_max = backlog_bytes
        self.restart()

    def __dealloc__(self):
        if self.is_open:
            # No trim: the garbage collector may have interrupted another consumer that holds a record.
            self.keys.lock()
            self.keys.changes.detach(&self.consumer)
            self.keys.unlock()

    def next_changes(self, Py_ssize_t limit=4096):
        """Up to `limit` tuples: a stored key, the timestamp of a local change or 0, and whether the key is live."""
        cdef const KeyChange* change
        cdef list found = []
        self.keys.lock()
        try:
            if self.was_reset():
                self.restart()
                return None
            while len(found) < limit and (change := self.take()) != NULL:
                timestamp = change.timestamp if change.flags & KEY_OWN else 0
                found.append((slice_bytes(changed_key(change)), timestamp, change.flags & KEY_LIVE != 0))
        finally:
            self.keys.unlock()
        return found

    def next_hashes(self, size_t limit=4096):
        """The `user_key_hash` of up to `limit` changed keys, 8 little-endian bytes each."""
        cdef const KeyChange* change
        cdef Buffer found
        if not self.lags():
            return b""
        buffer_init(&found)
        self.keys.lock()
        try:
            while found.size < 8 * limit and (change := self.take()) != NULL:
                if put_u64(&found, user_key_hash(changed_key(change))) < 0:
                    self.keys.changes.detach(&self.consumer)
            if self.was_reset():
                self.restart()
                return None
            return slice_bytes(buffer_slice(&found))
        finally:
            self.keys.unlock()
            buffer_free(&found)

    @property
    def is_current(self):
        """Whether it has returned every change, including those that await a sync or the end of a transaction."""
        return not (self.has_unread() or self.was_reset())

    def close(self):
        """Stop following. Idempotent."""
        self.stop()

    cdef bint lags(self) noexcept nogil:
        cdef bint found
        if not self.has_unread():
            return self.was_reset()
        self.keys.lock()
        found = self.peek() != NULL
        self.keys.unlock()
        return found

    cdef void restart(self) noexcept nogil:
        self.keys.lock()
        self.is_open = True
        self.keys.changes.attach(&self.consumer)
        self.keys.unlock()

    cdef void stop(self) noexcept nogil:
        self.keys.lock()
        self.is_open = False
        self.keys.changes.detach(&self.consumer)
        self.keys.changes.trim()
        self.keys.unlock()

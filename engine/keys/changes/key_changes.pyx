"""The stream of key changes; see key_changes.pxd."""

cimport cython
from libc.stdint cimport uint32_t, uint64_t
from libc.string cimport memcpy, memmove

from everwrite.crdt.databases cimport reserved_range_of
from everwrite.util.coding cimport Slice, buffer_free, buffer_init, buffer_reserve

cdef enum:
    KEPT_CHANGES_BYTES = 256 << 10


@cython.final
cdef class KeyChanges:
    """The records that some consumer has yet to read."""

    def __cinit__(self):
        buffer_init(&self.records)

    def __dealloc__(self):
        buffer_free(&self.records)

    cdef void append(self, Slice key, KeyChange* change) noexcept nogil:
        if self.consumers == NULL or reserved_range_of(key) == 0:   # no client reads the records of EW.ONCE
            return
        change.key_bytes = <uint32_t>key.size
        cdef size_t size = key_change_bytes(change)
        if self.records.size + size > self.records.capacity:
            self.trim()
            if buffer_reserve(&self.records, size) < 0:
                self.reset()
                return
        memcpy(self.records.data + self.records.size, change, sizeof(KeyChange))
        if key.size:
            memcpy(self.records.data + self.records.size + sizeof(KeyChange), key.data, key.size)
        self.records.size += size
        self.end += size

    cdef void withdraw(self, uint64_t end) noexcept nogil:
        cdef ChangeConsumer* each = self.consumers
        if end >= self.end:
            return
        self.records.size -= min(self.records.size, <size_t>(self.end - end))
        self.end = end
        while each != NULL:
            each.offset = min(each.offset, end)
            each = each.following

    cdef void reset(self) noexcept nogil:
        while self.consumers != NULL:
            self.detach(self.consumers)
        self.trim()

    cdef void attach(self, ChangeConsumer* consumer) noexcept nogil:
        consumer.offset = self.end
        if not consumer.attached:
            consumer.following = self.consumers
            consumer.attached = True
            self.consumers = consumer

    cdef void detach(self, ChangeConsumer* consumer) noexcept nogil:
        cdef ChangeConsumer** link = &self.consumers
        if consumer.attached:
            while link[0] != consumer:
                link = &link[0].following
            link[0] = consumer.following
            consumer.attached = False

    cdef void trim(self) noexcept nogil:
        cdef ChangeConsumer* each = self.consumers
        cdef size_t unread = 0
        while each != NULL:
            if self.end - each.offset > each.backlog_max:
                self.detach(each)
            else:
                unread = max(unread, <size_t>(self.end - each.offset))
            each = each.following
        if unread == 0:
            self.records.size = 0
            if self.records.capacity > KEPT_CHANGES_BYTES:
                buffer_free(&self.records)
        elif 2 * unread <= self.records.size:
            memmove(self.records.data, self.at(self.end - unread), unread)
            self.records.size = unread

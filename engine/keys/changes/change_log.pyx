"""Frames of changes; see change_log.pxd."""

from libc.stdint cimport uint8_t, uint64_t
from libc.stdlib cimport free, realloc

from everwrite.crdt.change cimport Change, change_parse
from everwrite.crdt.databases cimport reserved_range_of
from everwrite.crdt.state cimport SPACE_USER
from everwrite.keys.error_state cimport ErrorState
from everwrite.keys.growth_guard cimport GrowthGuard
from everwrite.keys.changes.transaction_index cimport TransactionIndex
from everwrite.storage.memtable cimport LARGE_VALUE
from everwrite.util.coding cimport (
    Reader, Slice, buffer_free, buffer_init, buffer_slice, get_u8, get_varint, put_bytes, put_u8, put_varint,
    reader_left, reader_of, slice_equal, slice_of, store_varint,
)
from everwrite.util.status cimport Status


cdef class ClockBound:
    """The persisted upper bound of a store's timestamps. `IdentityFile` implements it."""

    cdef void extend(self) noexcept with gil:
        pass


cdef class ChangeLog:
    """The WAL of a store, and the frame that is being built for it."""

    def __cinit__(self, ErrorState errors not None, ClockBound bound not None):
        self.errors = errors
        self.bound = bound
        self.guard = GrowthGuard()
        self.index = []
        self.transactions = TransactionIndex()
        buffer_init(&self.group)

    def __dealloc__(self):
        buffer_free(&self.group)
        free(self.borrowed)
        free(self.frame)

    cdef void batch_begin(self) noexcept nogil:
        self.grouping = True

    cdef int batch_end(self) noexcept nogil:
        self.grouping = False
        self.values_stay = False
        if self.group.size and _index_transaction(self) < 0:
            self.drop_group()
            return self.errors.fail(Status.ERR_MEMORY)
        return self.append_group()

    cdef int reserve(self, uint64_t size) noexcept nogil:
        cdef int status
        if self.bound.reached() and not self.errors.refused:
            # Rare: the wall clock stepped, or the threads are late. Nothing at or beyond the bound may be exposed.
            self.bound.extend()
        status = self.errors.refused
        if not status:
            status = self.wal.reserve(self.group.size + self.borrowed_bytes + size + CHANGE_HEAD_BYTES)
        self.errors.log_full = status == Status.ERR_READ_ONLY
        return status

    cdef int add_change(self, Slice body, bint transient) noexcept nogil:
        cdef Slice parts[2]
        cdef uint8_t head[CHANGE_HEAD_BYTES]
        if not self.grouping and self.group.size == 0:
            # Straight from where it is to the log.
            head[0] = FrameKind.FRAME_CHANGES
            parts[0] = slice_of(head, 1 + store_varint(head + 1, body.size))
            parts[1] = body
            return self.logged(self.wal.append_parts(parts, 2))
        if self.group.size == 0 and put_u8(&self.group, FrameKind.FRAME_CHANGES) != 0:
            return self.errors.fail(Status.ERR_MEMORY)
        if put_varint(&self.group, body.size) != 0:
            return self.errors.fail(Status.ERR_MEMORY)
        if (put_bytes(&self.group, body.data, body.size) if transient else self.group_put(body)) != 0:
            return self.errors.fail(Status.ERR_MEMORY)
        return Status.OK if self.grouping else self.append_group()

    cdef int group_put(self, Slice bytes) noexcept nogil:
        cdef size_t capacity
        cdef void* grown
        if bytes.size < LARGE_VALUE or (self.grouping and not self.values_stay):
            return put_bytes(&self.group, bytes.data, bytes.size)
        if self.borrowed_count == self.borrowed_capacity:
            capacity = self.borrowed_capacity * 2 if self.borrowed_capacity else 8
            grown = realloc(self.borrowed, capacity * sizeof(Borrowed))
            if grown == NULL:
                return Status.ERR_MEMORY
            self.borrowed = <Borrowed*>grown
            grown = realloc(self.frame, (2 * capacity + 1) * sizeof(Slice))
            if grown == NULL:
                return Status.ERR_MEMORY
            self.frame = <Slice*>grown
            self.borrowed_capacity = capacity
        self.borrowed[self.borrowed_count].at = self.group.size
        self.borrowed[self.borrowed_count].bytes = bytes
        self.borrowed_count += 1
        self.borrowed_bytes += bytes.size
        return Status.OK

    cdef void drop_group(self) noexcept nogil:
        self.group.size = 0
        self.borrowed_count = 0
        self.borrowed_bytes = 0
        self.values_stay = False

    cdef int append_group(self) noexcept nogil:
        cdef size_t at = 0
        cdef size_t i
        cdef int status
        if self.group.size == 0:
            return Status.OK
        if self.borrowed_count == 0:
            status = self.wal.append(buffer_slice(&self.group))
            self.group.size = 0
            return self.logged(status)
        for i in range(self.borrowed_count):
            self.frame[2 * i] = slice_of(self.group.data + at, self.borrowed[i].at - at)
            self.frame[2 * i + 1] = self.borrowed[i].bytes
            at = self.borrowed[i].at
        self.frame[2 * self.borrowed_count] = slice_of(self.group.data + at, self.group.size - at)
        status = self.wal.append_parts(self.frame, 2 * self.borrowed_count + 1)
        self.drop_group()
        return self.logged(status)

    cdef int logged(self, int status) noexcept nogil:
        # There was room: the log itself has failed. Memory is whole, but nothing may be built on it any more.
        if status < 0:
            self.errors.refused = Status.ERR_FAILED
        return status


cdef int _index_transaction(ChangeLog log) noexcept nogil:
    """Add the changes of the unfinished frame to the index, if they are about several user keys."""
    cdef Reader r = reader_of(buffer_slice(&log.group))
    cdef Change first, change
    cdef Slice head
    cdef size_t size, at, borrowed = 0
    cdef bint several = False
    first.key.size = 0
    if get_u8(&r) == FrameKind.FRAME_JOIN:
        get_varint(&r)
    while reader_left(&r):
        size = get_varint(&r)
        at, head = r.at - log.group.data, slice_of(r.at, min(size, reader_left(&r)))
        # Either the whole change is borrowed, or a value behind its key.
        if borrowed < log.borrowed_count and log.borrowed[borrowed].at < at + size:
            if log.borrowed[borrowed].at == at:
                head = log.borrowed[borrowed].bytes
            size -= log.borrowed[borrowed].bytes.size
            borrowed += 1
        r.at += min(size, reader_left(&r))
        if change_parse(head, &change) < 0 or change.dot.timestamp == 0 or change.key.data[0] != SPACE_USER:
            continue
        if reserved_range_of(slice_of(change.key.data + 1, change.key.size - 1)) == 0:
            continue  # a record of EW.ONCE, which no client reads
        # The last change of each key counts, because a received group may be several of its origin's transactions.
        if first.key.size == 0 or slice_equal(change.key, first.key):
            first = change
        else:
            several = True
            if log.transactions.add(change.key, change.dot) < 0:
                return Status.ERR_MEMORY
    return log.transactions.add(first.key, first.dot) if several else Status.OK

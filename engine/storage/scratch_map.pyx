"""A temporary sorted map for work on all elements of a key, whose memory does not grow with it."""

cimport cython
from libc.stdint cimport uint64_t

from everwrite.storage.lsm_files cimport LsmFiles
from everwrite.storage.memtable cimport Memtable, MemtableCursor, entry_key, entry_value, memtable_new, memtable_put
from everwrite.storage.memtable_order cimport cursor_next, cursor_seek
from everwrite.storage.overflow cimport begin_overflow
from everwrite.util.arguments cimport bytes_slice, slice_bytes
from everwrite.util.hashing cimport hash64
from everwrite.util.pins cimport counted_release
from everwrite.util.status cimport check

__all__ = ["ScratchMap"]

SCRATCH_MEMORY_BYTES = 4 << 20

cdef enum:
    DICT_ITEM_BYTES = 128
    SCRATCH_PAGE_BYTES = 512 << 10


@cython.final
cdef class ScratchMap:
    """From bytes to bytes: a dict while it is small, then a memtable in files in the folder of `lsm`.

    Thread safety: none.
    """

    cdef LsmFiles lsm
    cdef dict small                     # None once there is a table
    cdef size_t small_bytes
    cdef Memtable* table

    def __cinit__(self, LsmFiles lsm not None):
        self.lsm, self.small = lsm, {}

    def __dealloc__(self):
        if self.table != NULL:
            counted_release(&self.table.counted)

    def __len__(self):
        return len(self.small) if self.table == NULL else self.table.count

    def put(self, bytes key not None, bytes value not None):
        """Set the value of a key."""
        if self.table != NULL:
            check(memtable_put(self.table, self._hash(key), bytes_slice(key), bytes_slice(value)))
            return
        self.small[key] = value
        self.small_bytes += len(key) + len(value) + DICT_ITEM_BYTES
        if self.small_bytes > SCRATCH_MEMORY_BYTES:
            self._move_to_table()

    def page(self, bytes start not None=b""):
        """The first items from the key `start` on, sorted: all of a small map, otherwise a few thousand at most."""
        cdef MemtableCursor cursor
        cdef size_t size = 0
        if self.table == NULL:
            return sorted([item for item in self.small.items() if item[0] >= start])
        found = []
        check(cursor_seek(&cursor, self.table, bytes_slice(start)))
        while cursor.entry != NULL and size < SCRATCH_PAGE_BYTES:
            found.append((slice_bytes(entry_key(cursor.entry)), slice_bytes(entry_value(cursor.entry))))
            size += entry_key(cursor.entry).size + cursor.entry.value_size + DICT_ITEM_BYTES
            check(cursor_next(&cursor))
        return found

    def items(self):
        """Yield all items, sorted."""
        start = b""
        while found := self.page(start):
            yield from found
            start = found[len(found) - 1][0] + b"\0"

    cdef uint64_t _hash(self, bytes key) noexcept:
        return hash64(bytes_slice(key), self.table.seed)

    cdef int _move_to_table(self) except -1:
        self.table = memtable_new(self.lsm.seed)
        if self.table == NULL:
            raise MemoryError("out of memory")
        begin_overflow(self.table, self.lsm)
        small, self.small = self.small, None
        for key, value in small.items():
            self.put(key, value)
        return 0

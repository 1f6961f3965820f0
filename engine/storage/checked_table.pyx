"""Reads a table file past the block cache and verifies its checksums, for scrubs, backups and repairs."""

cimport cython
from cpython.bytes cimport PyBytes_FromStringAndSize
from libc.stdint cimport int64_t, uint8_t, uint64_t

import errno as errno_numbers
import os

from everwrite.fs.files cimport Files
from everwrite.storage.block_cache cimport BlockCache, stored_check
from everwrite.storage.table_format cimport BlockView, Table, TableEntry, decode_entry, entry_offset, view_count
from everwrite.storage.table_reader cimport table_close, table_open, table_separator
from everwrite.util.arguments cimport slice_bytes
from everwrite.util.pins cimport counted_release
from everwrite.util.status cimport Status, check, fault_corrupt

from everwrite.errors import CorruptionError, StorageError

__all__ = ["CheckedTable", "is_damage", "is_failed_read", "is_unreadable_table"]


def is_damage(error):
    """Whether an exception from reading a file means that its data is lost, as opposed to a lack of resources."""
    return isinstance(error, CorruptionError) or isinstance(error, StorageError) and (
        errno_numbers.errorcode.get(error.errno) in ("EIO", "ENOENT", "EBADMSG", "EUCLEAN")
    )


def is_failed_read(error):
    """Whether an exception comes from reading a file. A failed write or sync can have the same errno."""
    return isinstance(error, CorruptionError) or (isinstance(error, StorageError) and error._failed_read)


def is_unreadable_table(error):
    """Whether an exception comes from reading a table file, so that a table repair may remove its cause."""
    if not is_failed_read(error):
        return False
    return ".table" in os.path.basename(error.path if isinstance(error, CorruptionError) else error.filename)


# __dealloc__ needs `files`.
@cython.no_gc_clear
@cython.final
cdef class CheckedTable:
    """The table file `path`, which must have `size` bytes. It stays open until this object is dropped.

    The constructor verifies the footer, the properties and the directory. It and all methods raise `StorageError`.
    """

    cdef Files files
    cdef BlockCache cache
    cdef Table* table

    def __cinit__(self, Files files not None, path, uint64_t size):
        cdef bytes name = os.fsencode(path)
        cdef const char* raw = name
        cdef int status
        self.files, self.cache = files, BlockCache(files, 0, bypass=True)
        with nogil:
            status = table_open(files, raw, 0, size, False, &self.table)
        check(status)

    def __dealloc__(self):
        if self.table != NULL:
            table_close(self.files, self.table)

    def read(self, uint64_t offset, uint64_t size):
        """Up to `size` bytes from `offset` on. Every block that begins among them is verified. Thread-safe."""
        offset = min(offset, self.table.size)
        size = min(size, self.table.size - offset)
        cdef size_t first = self._block_from(offset), stop = self._block_from(offset + size), i, content_size
        cdef const uint64_t* offsets = self.table.offsets
        cdef uint64_t wanted = max(size, offsets[stop] - offset) if first < stop else size
        cdef bytes data = PyBytes_FromStringAndSize(NULL, wanted)
        cdef uint8_t* stored = <uint8_t*><char*>data
        cdef int64_t got
        cdef int status
        with nogil:
            got = self.files.read(self.table.file, offset, stored, wanted)
            status = <int>min(got, 0)
            if 0 <= got < <int64_t>wanted:
                status = fault_corrupt(self.table.path, offset + got, "the file is truncated")
            for i in range(first, stop):
                if status == Status.OK:
                    status = stored_check(
                        self.table.path, offsets[i], stored + (offsets[i] - offset), offsets[i + 1] - offsets[i],
                        <size_t>-1, &content_size,
                    )
        check(status)
        return data[:size]

    cdef size_t _block_from(self, uint64_t offset) noexcept:
        """The first data block or index page that begins at or after `offset`."""
        cdef size_t low = 0, high = self.table.block_count + self.table.page_count, middle
        while low < high:
            middle = (low + high) // 2
            if self.table.offsets[middle] < offset:
                low = middle + 1
            else:
                high = middle
        return low

    def __len__(self):
        return self.table.block_count

    def bounds(self, size_t number):
        """The keys that a data block may hold: from the first, and before the second."""
        cdef Table* table = self.table
        if number >= table.block_count:
            raise IndexError(number)
        first = slice_bytes(table_separator(table, number) if number else table.smallest)
        if number + 1 == table.block_count:
            return first, slice_bytes(table.largest) + b"\0"
        return first, slice_bytes(table_separator(table, number + 1))

    def entries(self, size_t number):
        """The (key, value) pairs of a data block. The value of a deletion marker is None."""
        cdef BlockView block
        cdef TableEntry e
        cdef const uint8_t* end
        cdef size_t i
        cdef int status
        if number >= self.table.block_count:
            raise IndexError(number)
        with nogil:
            status = self.cache.load(self.table, number, &block)
        check(status)
        found, end = [], block.content + block.entries_size
        try:
            for i in range(view_count(self.table, number, &block)):
                if not decode_entry(block.content + entry_offset(end, i), end, &e):
                    check(fault_corrupt(self.table.path, self.table.offsets[number], "a block has a malformed entry"))
                found.append((slice_bytes(e.key), None if e.removed else slice_bytes(e.value)))
        finally:
            counted_release(block.holder)
        return found

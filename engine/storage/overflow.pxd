"""File-backed memory for a memtable that one atomic update makes far larger than its limit.

Such an update can be neither split nor flushed halfway. While an `Overflow` is open, the table allocates from mappings
of nameless files, which the kernel can write back and evict. They are released with the table.

Thread safety: as the table's.
"""

from libc.stdint cimport uint8_t

from everwrite.fs.files cimport Files
from everwrite.storage.lsm_files cimport LsmFiles
from everwrite.storage.memtable cimport Memtable
from everwrite.util.coding cimport Buffer


cdef class Overflow:
    cdef Files files
    cdef bytes path
    cdef bint is_open
    cdef bint has_begun                 # see `begin_overflow`
    cdef bint is_admitted               # its user has checked the disk space
    cdef Buffer regions                 # a `Slice` for each mapping
    cdef size_t mapped_bytes
    cdef uint8_t* at                    # the free part of the newest one
    cdef uint8_t* end


# A zeroed table, with room behind it for its `Overflow`; NULL when out of memory.
cdef Memtable* memtable_blank() noexcept nogil
cdef bint is_overflowing(Memtable* t) noexcept nogil
# Zeroed bytes, aligned to 64; NULL unless the table is overflowing and the disk has room.
cdef void* overflow_take(Memtable* t, size_t size) noexcept nogil
cdef bint overflow_holds(Memtable* t, const void* data) noexcept nogil
# `free`, for what may have come from `overflow_take`.
cdef void memtable_release(Memtable* t, void* data) noexcept nogil
cdef void overflow_free(Memtable* t) noexcept nogil
cdef bint has_overflowed(const Memtable* t) noexcept nogil
# Let a table grow into files in the folder of `lsm` while the disk has room to spare. Only the first call counts.
cdef void begin_overflow(Memtable* t, LsmFiles lsm) noexcept nogil
# Before other threads sort the table: adding a file takes the GIL.
cdef void end_overflow(Memtable* t) noexcept nogil

"""A sorted run: a few records in one byte string, ordered by name. A record is a name and a value, each a slice."""

from libc.stdint cimport uint8_t

from everwrite.util.coding cimport Buffer, Reader, Slice, get_slice, reader_of, slice_of
from everwrite.util.status cimport fault_corrupt


cdef struct RunRecord:
    Slice name
    Slice value
    size_t start           # offsets in the run
    size_t end


cdef inline int run_read(Slice run, size_t at, RunRecord* record) noexcept nogil:
    """The record at an offset: 1, 0 at the end, or ERR_CORRUPT."""
    cdef Reader r
    cdef size_t middle
    record.start = record.end = at
    if at >= run.size:
        return 0
    middle = at + 1 + run.data[at]
    if middle < run.size and (run.data[at] | run.data[middle]) < 0x80 and middle + run.data[middle] < run.size:
        record.name = slice_of(run.data + at + 1, run.data[at])
        record.value = slice_of(run.data + middle + 1, run.data[middle])
        record.end = middle + 1 + record.value.size
        return 1
    r = reader_of(slice_of(run.data + at, run.size - at))
    record.name = get_slice(&r)
    record.value = get_slice(&r)
    record.end = r.at - run.data
    return fault_corrupt(b"key state", 0, b"a packed record is cut short") if r.failed else 1


# Search from the offset `before`, which becomes that of the last record passed. 1 and the record of `name`; 0 and an
# empty record where it would stand; or an error.
cdef int run_find(Slice run, size_t* before, Slice name, RunRecord* record) noexcept nogil
# Replace a record that `run_find` returned by one with this name and a value of `size` bytes, which the caller writes
# to the result. NULL when out of memory. The name must not lie in the run.
cdef uint8_t* run_replace(Buffer* run, const RunRecord* old, Slice name, size_t size) noexcept nogil
cdef void run_remove(Buffer* run, const RunRecord* old) noexcept nogil

"""Iteration over elements and keys."""

from libc.stdint cimport int64_t

from everwrite.crdt.state cimport SHOWN_BYTES, Element, Head
from everwrite.keys.keyspace cimport Keyspace
from everwrite.storage.walk cimport Walk
from everwrite.util.coding cimport Buffer, Slice


cdef struct Elements:
    # An open iteration over a set or map: see elements_open.
    Walk walk
    Element element
    int64_t expired_ms      # skip the fields that have expired by then; 0: none has
    Buffer key              # with `expired_ms`
    char text[SHOWN_BYTES]


cdef struct Keys:
    # An open iteration over keys: see key_scan_open.
    Walk walk
    Head head
    int64_t now
    int64_t looked          # keys, with those that are gone
    int64_t looks_max       # after so many `key_scan_next` returns 2 and a key that is gone; 0: however many there are


# Live elements of a set or map in byte order. Returns 1 (*it is open), 0 (no such key, *it is NULL), or an error.
cdef int elements_open(Keyspace keys, Slice key, int kind, Elements** it) noexcept nogil
cdef int elements_open_from(Keyspace keys, Slice key, int kind, Slice start, Elements** it) noexcept nogil
cdef int elements_next(Keyspace keys, Elements* it, Slice* name, Slice* value) noexcept nogil  # 1, 0 at the end
cdef void elements_close(Keyspace keys, Elements* it) noexcept nogil

# Live keys in byte order, from the first that is >= start. The lock is held from open to close.
cdef Keys* key_scan_open(Keyspace keys, Slice start) noexcept nogil  # NULL when out of memory
cdef int key_scan_seek(Keys* it, Slice start) noexcept nogil         # start again, forwards; OK or ERR_MEMORY
# 1, 0 at the end, 2: see looks_max
cdef int key_scan_next(Keyspace keys, Keys* it, Slice* key, int* kind) noexcept nogil
cdef void key_scan_close(Keyspace keys, Keys* it) noexcept nogil

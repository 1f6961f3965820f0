"""Buckets: prefixes of keys with a level each, of which the longest that a key begins with counts."""

cimport cython

from everwrite.util.coding cimport Slice


cdef struct Bucket:
    Slice prefix
    int parent          # the bucket of the longest other prefix that this one begins with, -1: none
    int level


@cython.final
cdef class Buckets:
    cdef bytes text                 # the memory of the prefixes
    cdef bytearray memory           # of `buckets`
    cdef const Bucket* buckets      # ascending by prefix
    cdef readonly int count

    # The level of a key's bucket, 0 when it is in none.
    cdef int level(self, Slice key) noexcept nogil

"""The table of buckets; buckets.pxd says what it is for.

Lookup: of all prefixes that aren't above the key in byte order the greatest is taken. Every prefix between the key's
longest one and the key begins with that, so following parents from there finds it: O(log n) comparisons and as many
more as prefixes are nested.

A bucket applies in every Redis database, unless a bucket that begins with the database's own prefix matches the key.
"""

cimport cython
from libc.string cimport memcmp

from cpython.bytearray cimport PyByteArray_AS_STRING
from cpython.bytes cimport PyBytes_AS_STRING

from everwrite.crdt.databases cimport DATABASE_PREFIX_BYTES, database_of, without_database
from everwrite.util.coding cimport Slice, slice_of


cdef inline bint _begins_with(Slice key, Slice prefix) noexcept nogil:
    return prefix.size == 0 or (key.size >= prefix.size and memcmp(key.data, prefix.data, prefix.size) == 0)


cdef inline bint _is_above(Slice prefix, Slice key) noexcept nogil:
    cdef size_t common = prefix.size if prefix.size < key.size else key.size
    # Most comparisons end at the first byte, which is cheaper than a call.
    cdef int order = (<int>prefix.data[0] - <int>key.data[0]) or memcmp(prefix.data, key.data, common) if common else 0
    return order > 0 or (order == 0 and prefix.size > key.size)


cdef inline int _longest(const Bucket* buckets, int count, Slice key) noexcept nogil:
    """The index of the longest prefix of `key`; -1 if there is none."""
    cdef int low = 0, high = count, middle
    while low < high:
        middle = (low + high) // 2
        if _is_above(buckets[middle].prefix, key):
            high = middle
        else:
            low = middle + 1
    low -= 1
    while low >= 0 and not _begins_with(key, buckets[low].prefix):
        low = buckets[low].parent
    return low


@cython.final
cdef class Buckets:
    """The consistency level of each key prefix. In `levels`, the empty prefix gives the default."""

    def __cinit__(self, levels):
        cdef Bucket* bucket
        cdef size_t at = 0
        cdef int number, parent
        ordered = sorted(levels.items())
        self.text = b"".join(prefix for prefix, _ in ordered)
        self.memory = bytearray(len(ordered) * sizeof(Bucket))
        self.buckets = <const Bucket*>PyByteArray_AS_STRING(self.memory)
        self.count = len(ordered)
        for number, (prefix, level) in enumerate(ordered):
            bucket = <Bucket*>PyByteArray_AS_STRING(self.memory) + number
            bucket.prefix = slice_of(<const unsigned char*>PyBytes_AS_STRING(self.text) + at, len(prefix))
            bucket.level = int(level)
            at += len(prefix)
            parent = number - 1
            while parent >= 0 and not _begins_with(bucket.prefix, self.buckets[parent].prefix):
                parent = self.buckets[parent].parent
            bucket.parent = parent

    def level_of(self, bytes key not None):
        """The level of a key's bucket, 0 when it is in none."""
        return self.level(slice_of(<const unsigned char*>PyBytes_AS_STRING(key), len(key)))

    cdef int level(self, Slice key) noexcept nogil:
        cdef int found = _longest(self.buckets, self.count, key)
        if database_of(key) and (found < 0 or self.buckets[found].prefix.size < DATABASE_PREFIX_BYTES):
            found = _longest(self.buckets, self.count, without_database(key))
        return self.buckets[found].level if found >= 0 else 0

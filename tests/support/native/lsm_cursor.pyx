"""A place in an Lsm's map that can be moved both ways."""

cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_GET_SIZE
from libc.stdint cimport uint64_t

from everwrite.storage._native cimport (
    UNFILTERED, HashCursor, Lsm, LsmIterator, Version, hash_cursor_free, hash_cursor_init, hash_cursor_next,
)
from everwrite.util._native cimport Slice, check, slice_bytes, slice_of

from everwrite.errors import ClosedError

_ABOVE_ALL_BYTES = 1 << 17  # longer than any key


# __dealloc__ needs the tree.
@cython.no_gc_clear
cdef class LsmCursor:
    """Stands on an entry of `lsm`, or nowhere. Every move returns the (key, value) it leads to, or None.

    Sees writes made meanwhile. Like the map's own methods, these must be serialised by the caller.
    """

    cdef Lsm lsm
    cdef LsmIterator* it

    def __init__(self, Lsm lsm not None):
        if lsm.closed:
            raise ClosedError("the map is closed")
        self.lsm = lsm
        self.it = lsm.iterator()
        if self.it == NULL:
            raise MemoryError

    def __dealloc__(self):
        if self.it != NULL:
            self.lsm.iterator_free(self.it)

    cdef object _arrived(self, int status):
        if check(status) == 0:
            return None
        return slice_bytes(self.lsm.key(self.it)), slice_bytes(self.lsm.value(self.it))

    def bound(self, bytes prefix not None):
        """Use and record dead ranges among the keys with this prefix. Moves may then end where the prefix does."""
        cdef Slice start = slice_of(PyBytes_AS_STRING(prefix), PyBytes_GET_SIZE(prefix))
        check(self.lsm.bound_to_prefix(self.it, start, UNFILTERED))

    def seek(self, bytes key not None):
        """Go to the first entry whose key is >= `key`."""
        return self._arrived(self.lsm.seek(self.it, slice_of(PyBytes_AS_STRING(key), PyBytes_GET_SIZE(key))))

    def seek_for_prev(self, bytes key not None):
        """Go to the last entry whose key is <= `key`."""
        return self._arrived(self.lsm.seek_for_prev(self.it, slice_of(PyBytes_AS_STRING(key), PyBytes_GET_SIZE(key))))

    def last(self):
        """Go to the last entry."""
        return self.seek_for_prev(b"\xff" * _ABOVE_ALL_BYTES)

    def next(self):
        """Go to the next entry in key order."""
        return self._arrived(self.lsm.next(self.it))

    def prev(self):
        """Go to the entry before."""
        return self._arrived(self.lsm.prev(self.it))


def table_items_by_hash(Lsm lsm not None, uint64_t first, uint64_t last):
    """For each table file, newest first: its (hash, key, value) whose hash lies in [first, last], by hash.

    The value of a remove marker is None. The hash is the fixed one of table files, see docs/internals/formats/table.md.
    """
    cdef Version* version = lsm.versions.hold()
    cdef HashCursor c
    cdef size_t i
    tables = []
    try:
        for i in range(version.tables.count):
            found = []
            hash_cursor_init(&c, version.tables.tables[i], first, last)
            try:
                while check(hash_cursor_next(&c, lsm.cache)) == 1:
                    found.append((c.key_hash, slice_bytes(c.key), None if c.removed else slice_bytes(c.value)))
            finally:
                hash_cursor_free(&c)
            tables.append(found)
    finally:
        lsm.versions.release(version)
    return tables

"""The updates that repair conflicts; see expiry_repairs.pxd."""

from libc.stdint cimport uint8_t

from everwrite.crdt.element_cursor cimport walk_element
from everwrite.crdt.state cimport element_encode
from everwrite.keys.keyspace cimport Keyspace
from everwrite.storage.walk cimport Walk, walk_free, walk_next
from everwrite.util.coding cimport Slice, buffer_slice, put_bytes

cdef enum:
    ENTRY_PAGE_BYTES = 256 << 10


cdef class Repair:
    """An update of one key that is owed after a conflict."""

    cdef int run(self, Keyspace keys) except -1:
        raise NotImplementedError


def entries_of(Keyspace keys, int kind):
    """Yield (name, stored bytes) of the loaded key's elements of one kind."""
    start = b""
    while start is not None:
        entries, start = _page_of_entries(keys, kind, start)
        yield from entries


cdef tuple _page_of_entries(Keyspace keys, int kind, bytes start):
    cdef Walk walk
    cdef Slice name
    cdef size_t size = 0
    entries = []
    try:
        checked(keys, keys.walk_elements(kind, &walk))
        checked(keys, put_bytes(&walk.edge, <const uint8_t*>start, len(start)))
        while checked(keys, walk_next(&walk, keys.lsm, &name)):
            if size > ENTRY_PAGE_BYTES:
                return entries, copied(name)
            keys.encoded.size = 0
            checked(keys, walk_element(&walk, keys.lsm, &keys.their_element))
            checked(keys, element_encode(&keys.their_element, &keys.encoded))
            entries.append((copied(name), copied(buffer_slice(&keys.encoded))))
            size += name.size + keys.encoded.size
    finally:
        walk_free(&walk, keys.lsm)
    return entries, None

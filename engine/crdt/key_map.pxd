"""The mapping from a client's key to its stored key, for regional databases and regional prefixes.

A regional key is stored in its region's instance of the database (databases.pxd). In a regional database that is every
key; in any other, the keys with a regional prefix. The *keeper* of a prefix goes on using the stored keys that the
prefix had while it was global, so a conversion copies nothing.

A command's database id with a region tag means the database as that region sees it, and maps alike in every region.
An id without a tag means the database as this region sees it.
"""

cimport cython
from libc.stdint cimport uint8_t

from everwrite.crdt.databases cimport DATABASES, REGION_TAG_MASK, database_number
from everwrite.util.coding cimport Slice


cdef struct RegionalPrefix:
    Slice text
    Slice end                       # the first key above all that begin with it
    int keepers[DATABASES]          # the keeper's instance of each database; 0: there is no keeper


cdef struct KeyTable:
    int ids[DATABASES]              # what SELECT selects
    int shared[DATABASES]           # the ids of the global keys; -1 for a regional database
    int own[DATABASES]              # this region's instances
    int count
    const RegionalPrefix* prefixes  # ascending; none begins with another
    uint8_t first[256]              # by first byte, 1 + the index of the first prefix with it; 0: there is none


@cython.final
cdef class KeyMap:
    cdef KeyTable table
    cdef tuple arguments
    cdef list bounds                # the memory of the slices
    cdef bytearray memory           # of `table.prefixes`


cdef inline bint mixes_scopes(const KeyTable* table, int database) noexcept nogil:
    """Whether a database has both global keys and regional prefixes."""
    return table.count != 0 and table.shared[database_number(database)] >= 0


cdef inline int view_of(const KeyTable* table, int database) noexcept nogil:
    """An id that selects the same keys in every region."""
    if database & REGION_TAG_MASK or not mixes_scopes(table, database):
        return database
    return table.own[database_number(database)]


cdef inline bint may_have_prefix(const KeyTable* table, Slice key) noexcept nogil:
    """A cheap test that excludes most keys without a regional prefix."""
    return key.size != 0 and table.first[key.data[0]] != 0


cdef int look_up_id(const KeyTable* table, int database, Slice key) noexcept nogil


cdef inline int stored_id(const KeyTable* table, int database, Slice key) noexcept nogil:
    """The id under which a client's key is stored. Without a table it is `database`."""
    if table == NULL or not (database & REGION_TAG_MASK or may_have_prefix(table, key)):
        return database
    return look_up_id(table, database, key)


# The id under which a listing finds the client keys from `start` up to `end`, which is set; empty: to the last key.
# Another region's view lists only its regional keys, so that flushing a taken-over instance spares the global ones.
cdef int listed_id(const KeyTable* table, int database, Slice start, Slice* end) noexcept nogil
# Whether a listing of a database has a stored key.
cdef bint lists_key(const KeyTable* table, int database, Slice stored) noexcept nogil
# The id of the instance that a stored key belongs to; 0 for a global key.
cdef int owning_instance(const KeyTable* table, Slice stored) noexcept nogil
# The number under which this region's clients find a stored key; -1 for a standby copy or a sealed key.
cdef int selecting_number(const KeyTable* table, Slice stored) noexcept nogil

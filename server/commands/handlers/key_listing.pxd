"""Iteration over the keys of a database, for the commands that list, count, sample and flush them."""

from libc.stdint cimport int64_t, uint64_t

from everwrite.crdt.databases cimport DATABASES, database_number
from everwrite.crdt.key_map cimport KeyTable
from everwrite.keys.keyspace cimport Keyspace
from everwrite.keys.scans cimport Keys
from everwrite.replica.store cimport Store
from everwrite.server.commands.resp.dispatch cimport Call
from everwrite.util.coding cimport Buffer, Slice

cdef enum:
    ALL_DATABASES = -1
    SCAN_LOOKS_MAX = 10000          # deleted keys in a row, and others

cdef enum Listed:
    LISTED_END = 0
    LISTED_KEY = 1
    LISTED_PAUSE = 2                # `looks_max` entries were visited; the key is a deleted one


cdef struct Listing:
    # An iteration over the stored keys of a database, in the order of their client keys, which begin with `wanted`.
    Keys* keys
    const KeyTable* table           # NULL: `selected` is the id of all keys
    int selected
    Slice wanted
    # Regional prefixes divide it into ranges. The current one: its id, stored prefix, and end (empty for the last).
    int database
    Buffer prefix
    Slice end
    int64_t looks_max               # 0: no limit
    bint with_expired


cdef inline uint64_t keys_in(Keyspace keys, int database) noexcept nogil:
    """The number of keys in a database, or in ALL_DATABASES, with those that have expired but are not yet removed.

    It includes the regional keys of all regions.
    """
    cdef uint64_t count = keys.live_keys
    cdef int i
    if database > 0 and database_number(database):
        return keys.reserved_keys[database_number(database)]
    for i in range(1 if database == ALL_DATABASES else DATABASES):
        count -= keys.reserved_keys[i]
    return count


# Begin at the first key, or behind the client key `after`. `listing_close` is due also after an error.
cdef int listing_open(
    Store store, Listing* listing, const KeyTable* table, int database, Slice prefix, const Slice* after,
    int64_t looks_max, bint with_expired,
) noexcept nogil
cdef void listing_close(Store store, Listing* listing) noexcept nogil
# A Listed, or an error.
cdef int listing_next(Store store, Listing* listing, Slice* key, int* kind) noexcept nogil
cdef int listing_seek(Store store, Listing* listing, Slice start) noexcept nogil
# Whether this node can run a command on a whole database by itself. False: the error was replied.
cdef bint has_all_keys(Call* call) noexcept nogil
# Whether DBSIZE would have to visit more than `keys_max` keys. Needs the store's lock.
cdef bint count_takes_long(Store store, const KeyTable* table, int database, uint64_t keys_max) noexcept nogil
cdef void run_dbsize(Store store, Call* call) noexcept nogil

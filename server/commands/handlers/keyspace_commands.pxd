"""Commands that list, count, flush, rename and copy the keys of a database."""

from libc.stdint cimport uint64_t

from everwrite.crdt.databases cimport DATABASES, database_number
from everwrite.crdt.key_map cimport KeyTable
from everwrite.keys.keyspace cimport Keyspace
from everwrite.replica.store cimport Store
from everwrite.server.commands.resp.dispatch cimport Call
from everwrite.util.coding cimport Slice

cdef enum:
    ALL_DATABASES = -1


cdef inline const char* reserved_key_error() noexcept nogil:
    return b"ERR the key begins with a prefix that is reserved for the databases 1 to 15"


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


# Whether DBSIZE would have to visit more than `keys_max` keys. Needs the store's lock.
cdef bint count_takes_long(Store store, const KeyTable* table, int database, uint64_t keys_max) noexcept nogil
# The number of the database that the arguments of COPY name; -1 if they name no valid one.
cdef int copy_database(const Slice* args, size_t count) noexcept nogil

cdef void run_dbsize(Store store, Call* call) noexcept nogil
cdef void run_scan(Store store, Call* call) noexcept nogil
cdef void run_keys(Store store, Call* call) noexcept nogil
cdef void run_flushall(Store store, Call* call) noexcept nogil
cdef void run_copy(Store store, Call* call) noexcept nogil
cdef void run_move(Store store, Call* call) noexcept nogil

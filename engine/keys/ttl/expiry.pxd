"""The removal of expired keys."""

cimport cython
from libc.stdint cimport int64_t, uint64_t

from everwrite.crdt.clock cimport Vector
from everwrite.crdt.key_filter cimport KeyFilter
from everwrite.keys.keyspace cimport Keyspace
from everwrite.storage.lsm cimport LsmIterator
from everwrite.util.coding cimport Buffer, Slice


cdef enum:
    ENDING_MARK = 1     # the value of an index entry at which a lifetime ends beside a longer one


cdef struct ReapBound:
    # Which expired keys no other replica can still update or extend; see crdt/ttl/expiry_bound.py.
    int64_t before_ms      # the latest expiry time to remove
    const Vector* seen     # must cover the update that set the TTL; NULL: there is no other replica


@cython.final
cdef class ReapScan:
    cdef Buffer cursor     # the index entry to resume at; empty: the front
    cdef int waiting       # keys before it that could not be removed yet
    cdef int64_t next_look  # when to look at these again
    cdef bint has_removed
    cdef int polls         # steps in a row that have only waited for the disk
    cdef readonly bint unfinished


# Remove expired keys until they and their elements number `limit` or more. Without a `bound` all expired keys qualify.
# With `defer_foreign`, a key whose TTL another store set is left to that store for a minute.
# Returns the work done; less than `limit` means that nothing else can be removed now, unless `scan` is unfinished.
# With a `scan`, it also looks at only about `limit` keys, and stops before one that is not in memory.
cdef int op_reap(Keyspace keys, int limit, const ReapBound* bound, bint defer_foreign, ReapScan scan) noexcept nogil
# As `op_reap`, with a bound that holds only for some keys: the `chosen` ones or, with None, the strings that this store
# created with their TTL after the timestamp `created_after`. It goes on at the index entry `cursor`, which is empty at
# first, and returns the number of entries that it passed.
# With a `scan` it stops before a key that is not in memory, and the scan is then `unfinished`.
cdef int op_reap_some(
    Keyspace keys, int limit, const ReapBound* bound, KeyFilter chosen, uint64_t created_after, Buffer* cursor,
    ReapScan scan,
) noexcept nogil
# Have `op_reap` hide the loaded key's lifetime that ends at this time, whatever its bound.
cdef int note_ending(Keyspace keys, int64_t deadline) noexcept nogil
# The expiry time of an entry of the expiry index, or 0 for any other entry; and its key.
cdef int64_t indexed_expiry(Slice stored) noexcept nogil
cdef Slice indexed_key(Slice stored) noexcept nogil
cdef bint reap_due(Keyspace keys) noexcept nogil
# The earliest expiry time after `after_ms`; 0 when there is none, or a negative error.
cdef int64_t op_next_expiry(Keyspace keys, int64_t after_ms) noexcept nogil
cdef LsmIterator* expiry_iterator(Keyspace keys) noexcept nogil  # over the index of expiries; NULL when out of memory

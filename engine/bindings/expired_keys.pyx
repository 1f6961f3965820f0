"""Counting and freeing the expired keys whose removal waits for another replica."""

from libc.stdint cimport int64_t, uint8_t, uint64_t

from everwrite.crdt.clock cimport Vector, vector_free, vector_init, vector_load
from everwrite.crdt.key_filter cimport KeyFilter
from everwrite.keys.ttl.expired_tally cimport TALLY_STEP, tally_advance
from everwrite.keys.ttl.expiry cimport ReapBound, ReapScan, op_reap_some
from everwrite.keys.keyspace cimport ExpiredTotals
from everwrite.keys.preloading cimport PRELOAD_POLLS_MAX
from everwrite.replica.store cimport Store
from everwrite.util.coding cimport Buffer, buffer_free, buffer_init, put_bytes


def may_expire_within(Store store not None, int64_t milliseconds):
    """Whether a key or field may have expired by then: a cheap check that can be true in vain."""
    return not store.errors.closed and store.keyspace.next_deadline <= store.keyspace.clock.now_ms() + milliseconds


def count_expired(Store store not None, int limit=TALLY_STEP, ReapScan scan=None):
    """Add up to `limit` newly expired keys to the tally of those that are not removed yet.

    Returns their number in each of the 16 databases, their estimated uncompressed bytes, and whether more are left.
    With a `scan` it stops before a key that is not in memory.
    """
    cdef ExpiredTotals totals
    cdef double element_bytes
    cdef int looked
    cdef bint missed = False
    with nogil:
        store.lock()
        if scan is None or store.errors.closed:
            looked = 0 if store.errors.closed else tally_advance(store.keyspace, limit)
        else:
            store.keyspace.lsm.cache.begin_attempt(&store.log.wal.end)
            store.keyspace.lsm.cache.allow_misses(scan.polls < PRELOAD_POLLS_MAX)
            looked = tally_advance(store.keyspace, limit)
            missed = store.keyspace.lsm.cache.end_attempt()
            scan.polls = scan.polls + 1 if missed and looked == 0 else 0
        totals, element_bytes = store.keyspace.tally.totals, store.keyspace.tally.element_bytes
        store.unlock()
    cdef list counts = totals.keys
    return counts, totals.bytes + int(totals.elements * element_bytes), looked >= limit or missed


def reap_some(
    Store store not None, int limit, bound, KeyFilter chosen, uint64_t created_after, bytes cursor not None,
    ReapScan scan=None,
):
    """Remove the expired `chosen` keys and their fields, but not recent TTLs of other stores. With None, remove the
    strings that the store created, with their TTL, after the timestamp `created_after`.

    `bound` is the `ExpiryBound` of the replicas that may have them. Looks at up to `limit` keys from `cursor`, which is
    empty at first, and returns their number and the next cursor. The caller commits. Raises StorageError.
    With a `scan` it stops before a key that is not in memory, and the scan is then `unfinished`.
    """
    cdef Vector seen
    cdef ReapBound native = ReapBound(bound.before_ms, &seen)
    cdef Buffer position
    cdef int status
    store.errors.check_usable()
    vector_init(&seen)
    buffer_init(&position)
    try:
        if bound.seen is None:
            native.seen = NULL
        else:
            vector_load(&seen, bound.seen)
        store._check(put_bytes(&position, <const uint8_t*>cursor, len(cursor)))
        with nogil:
            store.lock()
            status = op_reap_some(store.keyspace, limit, &native, chosen, created_after, &position, scan)
            store.unlock()
        store._check(status)
        return status, position.data[: position.size]
    finally:
        vector_free(&seen)
        buffer_free(&position)

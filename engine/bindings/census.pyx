"""Counting the keys that have a TTL, by Redis database."""

from libc.stdint cimport int64_t, uint64_t
from libc.string cimport memcmp, memset

from everwrite.crdt.databases cimport DATABASES, reserved_range_of
from everwrite.crdt.state cimport head_deadline
from everwrite.keys.scans cimport Keys, key_scan_close, key_scan_next, key_scan_open
from everwrite.replica.store cimport Store
from everwrite.util.arguments cimport bytes_slice
from everwrite.util.coding cimport Buffer, Slice, buffer_free, buffer_init, put_bytes
from everwrite.util.status cimport Status

cdef enum:
    BYTES_PER_KEY = 256


cdef struct Counted:
    uint64_t keys
    uint64_t expiring
    double ttl_ms


def count_expiring(Store store not None, bytes start not None, int64_t limit, bytes prefix not None=b""):
    """Look at about `limit` stored keys from `start` on, up to the first that does not begin with `prefix`.

    Values are read with their keys, so a string counts as one key for every 256 bytes.

    Returns for each database (keys, keys with a TTL, the sum of these TTLs in ms), and the key at which to go on, or
    None at the end. Raises StorageError.
    """
    cdef Counted counts[DATABASES]
    cdef Slice first = bytes_slice(start), stem = bytes_slice(prefix)
    cdef Buffer resume
    cdef int status
    memset(counts, 0, sizeof(counts))
    buffer_init(&resume)
    try:
        with nogil:
            store.lock()
            status = _count(store, first, stem, limit, counts, &resume)
            store.unlock()
        store._check(status)
        found = [(counts[i].keys, counts[i].expiring, counts[i].ttl_ms) for i in range(DATABASES)]
        return found, (resume.data[: resume.size] if resume.size else b"") + b"\0" if status else None
    finally:
        buffer_free(&resume)


cdef int _count(Store store, Slice start, Slice prefix, int64_t limit, Counted* counts, Buffer* last) noexcept nogil:
    """1: it has stopped after the key `last`; 0: at the end; or an error."""
    cdef Keys* it
    cdef Slice key
    cdef int kind = 0, status = 1, reserved
    cdef int64_t deadline, value_bytes = 0
    cdef Counted* counted
    if store.errors.closed:
        return Status.ERR_CLOSED
    it = key_scan_open(store.keyspace, start)
    if it == NULL:
        return Status.ERR_MEMORY
    it.looks_max = limit
    while status == 1 and it.looked + value_bytes // BYTES_PER_KEY < limit:
        status = key_scan_next(store.keyspace, it, &key, &kind)
        if status > 0 and prefix.size and (key.size < prefix.size or memcmp(key.data, prefix.data, prefix.size) != 0):
            status = 0
        reserved = reserved_range_of(key) if status == 1 else 0
        if status == 1 and it.head.has_register:
            value_bytes += max(<int64_t>it.head.value.size - BYTES_PER_KEY, 0)
        if reserved:
            counted = &counts[max(reserved, 0)]
            counted.keys += 1
            deadline = head_deadline(&it.head)
            if deadline:
                counted.expiring += 1
                counted.ttl_ms += deadline - it.now
    if status > 0:
        status = Status.ERR_MEMORY if put_bytes(last, key.data, key.size) else 1
    key_scan_close(store.keyspace, it)
    return status

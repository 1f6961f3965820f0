"""The removal of expired keys; see expiry.pxd."""

from libc.stdint cimport INT64_MAX, int64_t

from everwrite.crdt.state cimport SPACE_EXPIRY, Kind, head_deadline, put_expiry_key
from everwrite.keys.deltas cimport delta_begin, delta_end, put_removals
from everwrite.keys.keyspace cimport Keyspace
from everwrite.storage.lsm cimport LsmIterator
from everwrite.util.coding cimport (
    Buffer, Slice, buffer_free, buffer_init, buffer_slice, empty_slice, put_bytes, slice_of,
)
from everwrite.util.status cimport Status

# After a deadline the region that set it removes the key; the others step in when that hasn't happened for so long.
cdef enum Reaping:
    FOREIGN_GRACE_MS = 60000
    FOREIGN_LOOKS = 16           # keys passed over for each that may be removed


cdef bint reap_due(Keyspace keys) noexcept nogil:
    return keys.next_deadline <= keys.clock.now_ms()


cdef int _expire_now(Keyspace keys) noexcept nogil:
    """Remove the loaded, expired key: what was observed of it, and its deadline."""
    cdef int status = delta_begin(keys)
    if status == Status.OK:
        status = put_removals(keys, Kind.KIND_NONE)
    return status if status < 0 else delta_end(keys)


cdef int op_reap(Keyspace keys, int limit) noexcept nogil:
    cdef LsmIterator* it
    cdef Buffer due
    cdef Slice stored
    cdef int64_t deadline
    cdef int64_t now = keys.clock.now_ms()
    cdef int64_t next_look = INT64_MAX
    cdef int64_t first_left = INT64_MAX
    cdef int looked = 0
    cdef int removed = 0
    cdef int status
    cdef size_t i
    if keys.errors.failed:
        return Status.ERR_FAILED
    it = keys.lsm.iterator()
    if it == NULL:
        return Status.ERR_MEMORY
    buffer_init(&due)
    # Not from the beginning: what was removed there stands in the way until all tables are merged.
    status = put_expiry_key(&due, keys.first_deadline, empty_slice())
    if status == 0:
        status = keys.lsm.seek(it, buffer_slice(&due))
    while status > 0:
        stored = keys.lsm.key(it)
        if stored.size < 9 or stored.data[0] != SPACE_EXPIRY:
            break
        deadline = 0
        for i in range(1, 9):
            deadline = (deadline << 8) | stored.data[i]
        if deadline > now or removed >= limit:
            next_look = min(next_look, deadline)
            first_left = min(first_left, deadline)
            break
        if looked == limit * FOREIGN_LOOKS:
            # Keys that other regions are about to remove fill the front of the index: look again in a second.
            next_look = now + 1000
            first_left = min(first_left, deadline)
            break
        looked += 1
        due.size = 0
        status = put_bytes(&due, stored.data, stored.size)
        if status == 0:
            status = keys.begin(slice_of(due.data + 9, due.size - 9))
        if status >= 0 and (not keys.expired or head_deadline(&keys.head) != deadline):
            status = keys.lsm.remove(buffer_slice(&due))
            removed += 1
        elif status >= 0:
            if (
                keys.head.expiry_dot.origin >> 16 == keys.own_origin >> 16
                or deadline + FOREIGN_GRACE_MS <= now
            ):
                removed += 1
                for i in range(<size_t>keys.head.collection_count):
                    removed += <int>min(keys.head.collections[i].count, 1 << 20)
                status = _expire_now(keys)
            else:
                next_look = min(next_look, deadline + FOREIGN_GRACE_MS)
                first_left = min(first_left, deadline)
        if status >= 0:
            status = keys.lsm.next(it)
    keys.lsm.iterator_free(it)
    buffer_free(&due)
    if status < 0:
        return status
    keys.next_deadline = next_look
    keys.first_deadline = first_left
    return max(looked, removed)

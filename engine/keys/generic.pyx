"""Type, deletion and TTL of a key; see generic.pxd."""

from libc.stdint cimport int64_t

from everwrite.crdt.change cimport put_expiry
from everwrite.crdt.state cimport head_deadline, head_hides_writes, head_kind
from everwrite.types.strings.bit_writes cimport op_outlast_eviction
from everwrite.keys.deltas cimport delta_begin, delta_end, put_eviction, put_tombstone, reset_increments
from everwrite.keys.fast_path cimport delete_quick
from everwrite.keys.keyspace cimport Keyspace
from everwrite.util.coding cimport Slice
from everwrite.util.status cimport Status


cdef int op_type(Keyspace keys, Slice key) noexcept nogil:
    return keys.begin(key)


cdef int64_t op_count(Keyspace keys) noexcept nogil:
    return <int64_t>keys.live_keys


cdef int op_delete(Keyspace keys, Slice key) noexcept nogil:
    cdef int status = delete_quick(keys, key, 0)
    return status if status != Status.WOULD_BLOCK else _delete(keys, key, True)


cdef int op_clear(Keyspace keys, Slice key) noexcept nogil:
    return _delete(keys, key, False)


cdef int _delete(Keyspace keys, Slice key, bint may_win) noexcept nogil:
    cdef int status, kind = keys.begin(key)
    # Also if the key or all its fields have expired: another replica may have extended a TTL, and would bring it back.
    if kind < 0 or not (head_kind(&keys.head) or head_hides_writes(&keys.head)):
        return kind
    status = put_tombstone(keys, may_win)
    if status == Status.ERR_TOO_LARGE and not keys.log.grouping:
        status = reset_increments(keys, key) or put_tombstone(keys, may_win)
    return status if kind else min(status, 0)


cdef int op_delete_unseen(Keyspace keys, Slice key) noexcept nogil:
    return min(keys.begin(key) or put_tombstone(keys), 0) if keys.is_shared(key) and not keys.yields_in(key) else 0


cdef int op_evict(Keyspace keys, Slice key) noexcept nogil:
    cdef int status, kind = keys.begin(key)
    if kind < 0 or not head_kind(&keys.head):
        return kind
    status = put_eviction(keys)
    if status == Status.ERR_TOO_LARGE and not keys.log.grouping:
        status = reset_increments(keys, key) or put_eviction(keys)
    return status if kind else min(status, 0)


cdef int op_expire_at(Keyspace keys, Slice key, int64_t deadline_ms) noexcept nogil:
    cdef int status
    if deadline_ms <= keys.clock.now_ms():
        return _delete(keys, key, True)
    status = keys.begin(key)
    if status <= 0:
        return status
    status = delta_begin(keys) or put_expiry(&keys.delta, deadline_ms) or delta_end(keys)
    return status if status < 0 else 1


cdef int op_persist(Keyspace keys, Slice key) noexcept nogil:
    cdef int status = keys.begin(key)
    if status <= 0:
        return status
    if not (head_deadline(&keys.head) or keys.head.lifetime.next_end):
        return 0
    status = op_outlast_eviction(keys, 0) or delta_begin(keys) or put_expiry(&keys.delta, 0)
    status = status or delta_end(keys)
    return status if status < 0 else 1


cdef int64_t op_deadline(Keyspace keys, Slice key) noexcept nogil:
    cdef int status = keys.begin(key)
    cdef int64_t deadline
    if status < 0:
        return status - 100
    if status == 0:
        return -2
    deadline = head_deadline(&keys.head)
    return deadline if deadline else -1

"""Strings; see strings.pxd.

An operation checks the bucket's policy first, then tries the fast path, and otherwise merges a delta.
"""

from libc.stdint cimport int64_t, uint8_t

from everwrite.crdt.change cimport put_expiry, put_register
from everwrite.crdt.state cimport MAX_VALUE, Kind, head_count, head_deadline
from everwrite.keys.atomic cimport atomic_begin, atomic_finish
from everwrite.types.strings.bit_writes cimport op_fold_bits
from everwrite.keys.deltas cimport (
    Total, delta_begin, delta_end, next_total, put_large_register, put_resets, put_string_total, sum_checked,
)
from everwrite.keys.fast_path cimport get_short, increment_quick, set_plain
from everwrite.keys.keyspace cimport Keyspace, SetFlag
from everwrite.types.strings.siblings cimport one_sibling, op_sibling_write
from everwrite.storage.memtable cimport LARGE_VALUE
from everwrite.util.coding cimport Slice, buffer_slice, put_bytes, slice_of
from everwrite.util.decimals cimport parse_integer, write_decimal
from everwrite.util.status cimport Status, fault_key


cdef int op_get(Keyspace keys, Slice key, Slice* value) noexcept nogil:
    # Here a file may be read. Only long keys and siblings are left.
    cdef int status = get_short(keys, key, 0, False, value)
    return status if status != Status.WOULD_BLOCK else load_string(keys, key, value)


cdef int load_string(Keyspace keys, Slice key, Slice* value) noexcept nogil:
    return one_sibling(keys, key, value) if keys.has_policies else _get(keys, key, value)


cdef int _get(Keyspace keys, Slice key, Slice* value) noexcept nogil:
    cdef int status = keys.begin(key)
    if status > 0:
        status = keys.show_string(&keys.head, value)
    return fault_key(status, key) if status < 0 else status


cdef int op_set(
    Keyspace keys, Slice key, Slice value, int flags, int64_t deadline_ms, Slice* old, bint* found
) noexcept nogil:
    if keys.keeps_siblings(key):
        return op_sibling_write(keys, key, value, flags, deadline_ms, NULL, old, found)
    return _set_lww(keys, key, value, flags, deadline_ms, old, found)


cdef int _set_lww(
    Keyspace keys, Slice key, Slice value, int flags, int64_t deadline_ms, Slice* old, bint* found
) noexcept nogil:
    cdef int status = Status.WOULD_BLOCK
    if flags == 0 or flags == SetFlag.SET_NX:
        status = set_plain(keys, key, 0, value, deadline_ms, flags != 0)
    if status != Status.WOULD_BLOCK:
        return status
    return _set_by_delta(keys, key, value, flags, deadline_ms, old, found)


cdef int set_register(Keyspace keys, Slice key, Slice value) noexcept nogil:
    return _set_by_delta(keys, key, value, SetFlag.SET_KEEPTTL, 0, NULL, NULL)


cdef int _set_by_delta(
    Keyspace keys, Slice key, Slice value, int flags, int64_t deadline_ms, Slice* old, bint* found
) noexcept nogil:
    cdef int kind
    cdef int status
    if value.size > MAX_VALUE:
        return fault_key(Status.ERR_TOO_LARGE, key)
    kind = keys.begin(key)
    if kind < 0:
        return kind
    if flags & SetFlag.SET_WANT_OLD:
        found[0] = False
        if kind == Kind.KIND_STRING:
            status = _get(keys, key, old)
            if status < 0:
                return status
            found[0] = status == 1
            if old.data != <const uint8_t*>keys.text:
                # What follows replaces the stored bytes: keep the old ones for the caller.
                keys.encoded_old.size = 0
                if put_bytes(&keys.encoded_old, old.data, old.size) != 0:
                    return Status.ERR_MEMORY
                old[0] = buffer_slice(&keys.encoded_old)
        elif kind != Kind.KIND_NONE:
            return fault_key(Status.ERR_WRONG_TYPE, key)
    if (flags & SetFlag.SET_NX and kind) or (flags & SetFlag.SET_XX and not kind):
        return 0
    if flags & SetFlag.SET_KEEPTTL and kind:
        deadline_ms = head_deadline(&keys.head)
    status = delta_begin(keys)
    if status == Status.OK:
        if value.size < LARGE_VALUE:
            status = put_register(&keys.delta, 0, keys.head.dot, value)
        else:
            status = put_large_register(keys, value)
    status = status or put_resets(keys)
    if status == Status.OK and deadline_ms:
        status = put_expiry(&keys.delta, deadline_ms)
    status = status or delta_end(keys)
    return status if status < 0 else 1


cdef int op_increment(Keyspace keys, Slice key, int64_t amount, int64_t* result) noexcept nogil:
    cdef Slice value
    cdef uint8_t number[24]
    cdef int64_t current = 0
    cdef bint alone = not keys.log.grouping
    cdef int status = _increment(keys, key, amount, result)
    if status != Status.ERR_WRONG_TYPE or not keys.has_policies or keys.begin(key) != Kind.KIND_MULTI:
        return status
    # What is counted merges as a counter, whatever the policy: it begins with the one value that is there.
    status = one_sibling(keys, key, &value)
    if status <= 0:
        return status
    if not parse_integer(value, &current):
        return fault_key(Status.ERR_NOT_INTEGER, key)
    if sum_checked(current, amount, result) < 0:
        return fault_key(Status.ERR_OVERFLOW, key)
    value = slice_of(number, write_decimal(number, current))
    status = atomic_begin(keys) if alone else Status.OK
    if status >= 0:
        status = set_register(keys, key, value)
    if status >= 0:
        status = _increment(keys, key, amount, result)
    return atomic_finish(keys, status) if alone else status


cdef int _increment(Keyspace keys, Slice key, int64_t amount, int64_t* result) noexcept nogil:
    cdef int status = increment_quick(keys, key, amount, result)
    if status != Status.WOULD_BLOCK:
        return status if status < 0 else Status.OK
    return _increment_by_delta(keys, key, amount, result)


cdef int _increment_by_delta(Keyspace keys, Slice key, int64_t amount, int64_t* result) noexcept nogil:
    cdef Slice shown
    cdef int64_t current = 0
    cdef Total total
    cdef int status, kind = _get(keys, key, &shown)
    if kind < 0:
        return kind
    if kind and not parse_integer(shown, &current):
        return fault_key(Status.ERR_NOT_INTEGER, key)
    status = sum_checked(current, amount, result)
    if status == Status.OK and kind and head_count(&keys.head, Kind.KIND_BITS):
        # Increments add to the register, which lacks the bit writes.
        status = op_fold_bits(keys)
    status = status or next_total(keys, keys.head.rows, keys.head.size, amount, &total)
    return fault_key(status, key) if status < 0 else put_string_total(keys, total)

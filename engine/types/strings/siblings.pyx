"""Siblings; see siblings.pxd."""

from libc.stdint cimport int64_t
from libc.string cimport memcmp

from everwrite.crdt.change cimport ELEMENT_WRITE, put_expiry
from everwrite.crdt.clock cimport Dot, Vector, dot_compare, vector_covers
from everwrite.crdt.state cimport (
    MAX_VALUE, Kind, element_add_dot, element_clear, head_deadline, head_string_live, row_live, rows_sum, wide_t,
)
from everwrite.types.strings.bit_writes cimport show_with_bits
from everwrite.keys.deltas cimport delta_begin, delta_end, put_element, put_removals
from everwrite.keys.keyspace cimport Keyspace, SetFlag
from everwrite.util.coding cimport Slice, buffer_slice, empty_slice, put_bytes
from everwrite.util.status cimport Status, fault_key


cdef enum:
    # So many that their writer hasn't seen: then somebody has to see them before anything is added.
    SIBLINGS_MAX = 100
    # Nobody gets there without a client that never reads: time to warn.
    SIBLINGS_MANY = SIBLINGS_MAX // 2


# As op_siblings, of the key that `begin` named.
cdef int _load_siblings(Keyspace keys, int kind) noexcept nogil:
    cdef Slice shown
    cdef Dot dot = keys.head.dot
    cdef wide_t total
    cdef Dot newest
    cdef int status
    if kind == Kind.KIND_NONE:
        element_clear(&keys.element)
        return 0
    status = keys.load_element(Kind.KIND_MULTI, empty_slice())
    if status == 0:
        element_clear(&keys.element)
    # What was written while the bucket had another policy.
    if status >= 0 and head_string_live(&keys.head):
        if rows_sum(keys.head.rows, keys.head.size, &total, &newest) and (
            not keys.head.has_register or keys.head.tombstone or dot_compare(newest, dot) > 0
        ):
            dot = newest
        status = show_with_bits(keys, &shown)
        if status >= 0:
            status = element_add_dot(&keys.element, dot, shown)
    return status if status < 0 else <int>keys.element.size


cdef int op_siblings(Keyspace keys, Slice key) noexcept nogil:
    cdef int kind = keys.begin(key)
    if kind > 0 and kind != Kind.KIND_STRING and kind != Kind.KIND_MULTI:
        return fault_key(Status.ERR_WRONG_TYPE, key)
    return kind if kind < 0 else _load_siblings(keys, kind)


cdef int one_sibling(Keyspace keys, Slice key, Slice* value) noexcept nogil:
    cdef int count = op_siblings(keys, key)
    cdef int i
    if count <= 0:
        return count
    value[0] = keys.element.dots[count - 1].value
    if keys.keeps_siblings(key):
        for i in range(count - 1):
            if keys.element.dots[i].value.size != value.size or (
                value.size and memcmp(keys.element.dots[i].value.data, value.data, value.size) != 0
            ):
                return fault_key(Status.ERR_SIBLINGS, key)
    return 1


# Whether a context covers the plain value and all increments of the loaded key.
cdef bint _covers_string(Keyspace keys, const Vector* seen) noexcept nogil:
    cdef size_t i
    if keys.head.has_register and not keys.head.tombstone and not vector_covers(
        seen, keys.head.dot.origin, keys.head.dot.timestamp
    ):
        return False
    for i in range(keys.head.size):
        if row_live(&keys.head.rows[i]) and not vector_covers(
            seen, keys.head.rows[i].origin, keys.head.rows[i].counter
        ):
            return False
    return True


cdef int op_sibling_write(
    Keyspace keys, Slice key, Slice value, int flags, int64_t deadline_ms, const Vector* seen, Slice* old, bint* found
) noexcept nogil:
    cdef int64_t deadline_before
    cdef size_t i, kept = 0
    cdef int status = Status.OK
    cdef int kind
    if value.size > MAX_VALUE:
        return fault_key(Status.ERR_TOO_LARGE, key)
    if flags & SetFlag.SET_WANT_OLD:
        status = one_sibling(keys, key, old)
        if status < 0:
            return status
        found[0] = status == 1
        keys.encoded_old.size = 0
        if found[0]:
            if put_bytes(&keys.encoded_old, old.data, old.size) != 0:
                return Status.ERR_MEMORY
            old[0] = buffer_slice(&keys.encoded_old)
    kind = keys.begin(key)
    if seen != NULL and kind > 0 and kind != Kind.KIND_STRING and kind != Kind.KIND_MULTI:
        return fault_key(Status.ERR_WRONG_TYPE, key)
    if kind < 0 or (flags & SetFlag.SET_NX and kind) or (flags & SetFlag.SET_XX and not kind):
        return min(kind, 0)
    deadline_before = head_deadline(&keys.head) if kind else 0
    if flags & SetFlag.SET_KEEPTTL:
        deadline_ms = deadline_before
    if seen != NULL:
        # What comes later of that would come back: nothing here says that it is over.
        for i in range(seen.size):
            if not keys.includes(seen.dots[i].origin, seen.dots[i].timestamp):
                return fault_key(Status.ERR_GUARD, key)
    status = delta_begin(keys)
    if status == Status.OK and (seen == NULL or keys.absent or _covers_string(keys, seen)):
        # With a kind, this would clear a former TTL under the same dot as the new one, and prevail over it.
        status = put_removals(keys, Kind.KIND_NONE if keys.absent and deadline_ms else Kind.KIND_MULTI)
    status = status or keys.load_element(Kind.KIND_MULTI, empty_slice())
    if status < 0:
        return status
    for i in range(keys.element.size):
        if seen == NULL or keys.expired or vector_covers(
            seen, keys.element.dots[i].dot.origin, keys.element.dots[i].dot.timestamp
        ):
            keys.element.dots[kept] = keys.element.dots[i]
            kept += 1
    if keys.element.size - kept >= SIBLINGS_MANY:
        keys.siblings_unseen += 1
    if keys.element.size - kept >= SIBLINGS_MAX:
        return fault_key(Status.ERR_TOO_MANY, key)
    keys.element.size = kept
    status = put_element(keys, Kind.KIND_MULTI, empty_slice(), ELEMENT_WRITE, value, 0, True)
    if status == Status.OK and (seen == NULL or deadline_ms != deadline_before):
        # Also none: it is the newest that counts, where another one was set meanwhile.
        status = put_expiry(&keys.delta, deadline_ms)
    status = status or delta_end(keys)
    return status if status < 0 else 1

"""Copying and replacing a key; see copying.pxd."""

from libc.stdint cimport int64_t, uint64_t

from everwrite.crdt.change cimport ELEMENT_WRITE, REGISTER_TOMBSTONE, put_expiry, put_register, put_replacement
from everwrite.crdt.state cimport Kind, head_context, head_deadline, head_kind
from everwrite.keys.bounded_counters cimport BoundedCounters
from everwrite.keys.change_log cimport GROUP_BYTES_LIMIT
from everwrite.keys.collections cimport op_remove_elements
from everwrite.keys.deltas cimport delta_begin, delta_end, put_element, put_removals
from everwrite.keys.elements cimport JOINED_KINDS, kind_content
from everwrite.keys.field_ttls cimport op_field_deadline, op_field_expire_at
from everwrite.keys.generic cimport op_delete, op_expire_at
from everwrite.keys.keyspace cimport Keyspace
from everwrite.keys.streams cimport op_stream_copy
from everwrite.keys.strings cimport op_get, op_set
from everwrite.util.coding cimport (
    Buffer, Reader, Slice, buffer_free, buffer_init, buffer_slice, empty_slice, get_slice, put_bytes, reader_left,
    reader_of,
)
from everwrite.util.status cimport Status, fault_key, last_fault

cdef enum:
    DELTA_BYTES = 1 << 18       # a change ends with the element that passes this size


cdef int op_copy(Keyspace keys, BoundedCounters counters, Slice source, Slice target) noexcept nogil:
    cdef Buffer content
    cdef int64_t deadline_ms
    cdef bint has_field_ttls
    cdef int kind, status = op_delete(keys, target)
    if status < 0:
        return status
    kind = keys.begin(source)
    if kind <= 0:
        return kind
    deadline_ms = head_deadline(&keys.head)
    has_field_ttls = kind == Kind.KIND_MAP and keys.head.field_deadline != 0
    buffer_init(&content)
    if kind == Kind.KIND_BOUNDED:
        status = _copy_bounded_counter(counters, source, target)
    elif kind == Kind.KIND_STREAM:
        status = op_stream_copy(keys, source, target)
    elif kind == Kind.KIND_STRING or (kind == Kind.KIND_MULTI and keys.has_policies):
        status = _copy_string(keys, source, target, &content)
        if status == Status.ERR_SIBLINGS and kind == Kind.KIND_MULTI and keys.keeps_siblings(target):
            status = _copy_elements(keys, kind, source, target, &content)
    else:
        status = _copy_elements(keys, kind, source, target, &content)
    if status >= 0 and has_field_ttls:
        status = _copy_field_ttls(keys, source, target, reader_of(buffer_slice(&content)))
    buffer_free(&content)
    if status >= 0 and deadline_ms:
        status = op_expire_at(keys, target, deadline_ms)
    return status if status < 0 else 1


cdef int op_end_replacement(Keyspace keys, Slice key, uint64_t after) noexcept nogil:
    cdef int64_t deadline_ms
    cdef int kind, status = keys.begin(key)
    if status < 0 or head_context(&keys.head, keys.own_origin) <= after:
        return min(status, 0)
    kind, deadline_ms = head_kind(&keys.head), head_deadline(&keys.head)
    if kind == Kind.KIND_STRING or (kind == Kind.KIND_MULTI and keys.has_policies):
        return Status.OK    # as a SET, it follows the bucket's policy
    status = delta_begin(keys)
    if status == Status.OK:
        # With the same dot as the replacement, these win over the string and the TTL of every older one.
        status = put_register(&keys.delta, REGISTER_TOMBSTONE, keys.head.dot, empty_slice())
        status |= put_replacement(&keys.delta, keys.head.replacement.dot, after)
    if status == Status.OK and deadline_ms:
        status = put_expiry(&keys.delta, deadline_ms)
    return delta_end(keys) if status == Status.OK else status


cdef int _copy_string(Keyspace keys, Slice source, Slice target, Buffer* content) noexcept nogil:
    cdef Slice value
    cdef bint found
    cdef int status = op_get(keys, source, &value)
    if status <= 0:
        return status
    # The next operation invalidates `value`.
    if put_bytes(content, value.data, value.size) != 0:
        return Status.ERR_MEMORY
    return op_set(keys, target, buffer_slice(content), 0, 0, &value, &found)


cdef int _copy_bounded_counter(BoundedCounters counters, Slice source, Slice target) noexcept nogil:
    """Create a counter with the same minimum and value. This store holds all its rights."""
    cdef int64_t value
    cdef int status = counters.read(source)
    if status <= 0:
        return status
    return counters.increment(target, counters.minimum(), <uint64_t>counters.value() - counters.minimum(), &value)


cdef int _copy_elements(Keyspace keys, int kind, Slice source, Slice target, Buffer* content) noexcept nogil:
    cdef Reader elements
    cdef int status = keys.begin(source)
    if status < 0:
        return status
    status = kind_content(keys, kind, GROUP_BYTES_LIMIT, content)
    if status == 0:
        last_fault().offset = GROUP_BYTES_LIMIT     # as in `delta_end`
        return fault_key(Status.ERR_TOO_LARGE, source)
    elements = reader_of(buffer_slice(content))
    while status >= 0 and reader_left(&elements):
        status = _write_elements(keys, kind, target, &elements)
    return status


cdef int _copy_field_ttls(Keyspace keys, Slice source, Slice target, Reader fields) noexcept nogil:
    """Give the copied fields their TTLs, and remove those that have expired at the source."""
    cdef Slice name
    cdef int64_t deadline_ms = 0, removed
    cdef int status = Status.OK
    while status >= 0 and reader_left(&fields):
        name = get_slice(&fields)
        get_slice(&fields)
        status = op_field_deadline(keys, source, name, &deadline_ms)
        if status == 0:
            status = op_remove_elements(keys, target, Kind.KIND_MAP, &name, 1, &removed)
        elif status > 0 and deadline_ms:
            status = op_field_expire_at(keys, target, name, deadline_ms)
    return status


cdef int _write_elements(Keyspace keys, int kind, Slice key, Reader* elements) noexcept nogil:
    """Write the next elements in one change. A joined kind needs a change for each write, since all of them count."""
    cdef Slice name, value
    cdef int status = keys.begin(key)
    if status >= 0:
        status = delta_begin(keys)
    if status == Status.OK:
        status = put_removals(keys, kind)
    while status == Status.OK and reader_left(elements):
        name = get_slice(elements)
        value = get_slice(elements)
        status = put_element(keys, kind, name, ELEMENT_WRITE, value, 0, False)
        if 1 << kind & JOINED_KINDS or keys.delta.size > DELTA_BYTES:
            break
    return delta_end(keys) if status == Status.OK else status

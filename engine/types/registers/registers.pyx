"""Multi-value register, flag, max and min register; see registers.pxd."""

from libc.stdint cimport int64_t, uint8_t, uint64_t

from everwrite.crdt.change cimport ELEMENT_WRITE
from everwrite.crdt.state cimport MAX_VALUE, Element, Kind
from everwrite.keys.deltas cimport delta_begin, delta_end, put_element, put_removals
from everwrite.keys.keyspace cimport Keyspace
from everwrite.util.coding cimport Slice, empty_slice, load_u64, slice_of, store_u64
from everwrite.util.status cimport Status, fault_key


cdef int64_t extreme_shown(const Element* element, int kind) noexcept nogil:
    cdef int64_t best = <int64_t>load_u64(element.dots[0].value.data)
    cdef int64_t value
    cdef size_t i
    for i in range(1, element.size):
        value = <int64_t>load_u64(element.dots[i].value.data)
        if (value > best) == (kind == Kind.KIND_MAX):
            best = value
    return best


cdef int op_register_load(Keyspace keys, Slice key, int kind) noexcept nogil:
    cdef int status = keys.begin_as(key, kind)
    if status <= 0:
        return status
    status = keys.load_element(kind, empty_slice())
    return status if status < 0 else keys.element.size > 0


cdef int op_register_write(Keyspace keys, Slice key, int kind, Slice value) noexcept nogil:
    cdef int status
    if value.size > MAX_VALUE:
        return fault_key(Status.ERR_TOO_LARGE, key)
    status = keys.begin_as(key, kind)
    if status >= 0:
        status = delta_begin(keys)
    status = status or put_removals(keys, kind)
    status = status or keys.load_element(kind, empty_slice())
    if status >= 0:
        status = put_element(keys, kind, empty_slice(), ELEMENT_WRITE, value, 0, True)
    return status if status < 0 else delta_end(keys)


cdef int op_flag_disable(Keyspace keys, Slice key) noexcept nogil:
    cdef int status = op_register_load(keys, key, Kind.KIND_FLAG)
    if status <= 0:
        return status
    status = delta_begin(keys)
    status = status or put_removals(keys, Kind.KIND_FLAG)
    status = status or keys.load_element(Kind.KIND_FLAG, empty_slice())
    if status >= 0:
        status = put_element(keys, Kind.KIND_FLAG, empty_slice(), 0, empty_slice(), 0, True)
    status = status or delta_end(keys)
    return status if status < 0 else 1


cdef int op_extreme_update(Keyspace keys, Slice key, int kind, int64_t value, int64_t* shown) noexcept nogil:
    cdef uint8_t encoded[8]
    cdef int status = op_register_load(keys, key, kind)
    if status < 0:
        return status
    if status:
        shown[0] = extreme_shown(&keys.element, kind)
        if value == shown[0] or (value > shown[0]) != (kind == Kind.KIND_MAX):
            return 0
    shown[0] = value
    store_u64(encoded, <uint64_t>value)
    status = op_register_write(keys, key, kind, slice_of(encoded, sizeof(encoded)))
    return status if status < 0 else 1

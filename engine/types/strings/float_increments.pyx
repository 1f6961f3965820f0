"""Float increments; see float_increments.pxd."""

from libc cimport errno as c_errno
from libc.math cimport isfinite, isnan
from libc.stdint cimport int64_t, uint64_t
from libc.stdio cimport snprintf
from libc.stdlib cimport strtold
from libc.string cimport memcpy

from everwrite.crdt.change cimport ELEMENT_WRITE
from everwrite.crdt.state cimport (
    DECIMAL_ROW, KIND_BITS, KIND_MAP, KIND_MULTI, MAX_KEY, Row, decimal_sum, head_count, head_deadline, row_amount,
    rows_find, show_element,
)
from everwrite.types.strings.bit_writes cimport op_fold_bits
from everwrite.keys.deltas cimport (
    Total, delta_begin, delta_end, put_element, put_removals, put_string_total, restart_of,
)
from everwrite.types.hashes.field_ttls cimport begin_fields, increment_field, loaded_field_deadline, put_kept_field_ttl
from everwrite.keys.keyspace cimport Keyspace
from everwrite.types.strings.strings cimport op_get, op_set, set_register
from everwrite.util.coding cimport Slice, empty_slice, slice_of
from everwrite.util.fixed_point cimport fixed_floor, fixed_fraction, fixed_in_range, fixed_t, parse_fixed
from everwrite.util.status cimport Status, fault_key


cdef bint parse_long_double(Slice text, long double* value) noexcept nogil:
    cdef char terminated[FLOAT_TEXT_BYTES]
    cdef char* end
    if text.size == 0 or text.size >= FLOAT_TEXT_BYTES or text.data[0] <= c' ':
        return False
    memcpy(terminated, text.data, text.size)
    terminated[text.size] = 0
    c_errno.errno = 0
    value[0] = strtold(terminated, &end)
    if c_errno.errno == c_errno.ERANGE and (value[0] == 0 or not isfinite(value[0])):
        return False
    return end == &terminated[text.size] and not isnan(value[0])


cdef int _add(Slice current, long double amount, FloatText* result) noexcept nogil:
    cdef long double value = 0
    if not parse_long_double(current, &value):
        return Status.ERR_NOT_A_NUMBER
    value += amount
    if not isfinite(value):
        return Status.ERR_OVERFLOW
    result.size = snprintf(result.data, sizeof(result.data), b"%.17Lf", value)
    while result.data[result.size - 1] == c'0':
        result.size -= 1
    if result.data[result.size - 1] == c'.':
        result.size -= 1
    if result.size == 2 and result.data[0] == c'-' and result.data[1] == c'0':
        result.data[0] = c'0'
        result.size = 1
    return Status.OK


cdef inline Slice _text(const FloatText* text) noexcept nogil:
    return slice_of(text.data, text.size)


cdef bint _next_total(
    Keyspace keys, Slice shown, Slice wanted, Slice base, const Row* rows, size_t size, Total* total
) noexcept nogil:
    """The total with which `base` and `rows` show `wanted` instead of `shown`. False: no total does."""
    cdef const Row* row = rows_find(rows, size, keys.own_origin)
    cdef fixed_t target = 0
    cdef fixed_t amount
    if not parse_fixed(shown, &target) or not parse_fixed(wanted, &target):
        return False
    amount = target
    if not keys.absent:
        amount = amount - decimal_sum(base, rows, size)
    total.anew = restart_of(keys, row, rows + size)
    if row != NULL and not total.anew:
        amount = amount + row_amount(row)
    if not fixed_in_range(amount):
        return False
    total.whole = 0
    if row != NULL and not total.anew:
        total.whole = row.floor_total
        amount = amount + <fixed_t>row.floor_fraction
    total.whole = <int64_t>(<uint64_t>total.whole + <uint64_t>fixed_floor(amount))
    total.fraction = fixed_fraction(amount) | DECIMAL_ROW
    return True


cdef int _adopt_sibling(Keyspace keys, Slice key, long double amount, FloatText* scratch) noexcept nogil:
    """Increments merge as a counter under any policy. Its base is the one value that the key has."""
    cdef Slice value
    cdef int status = op_get(keys, key, &value)
    if status <= 0:
        return status
    status = _add(value, amount, scratch)
    if status < 0:
        return fault_key(status, key)
    memcpy(scratch.data, value.data, value.size)
    scratch.size = value.size
    return set_register(keys, key, _text(scratch))


cdef int op_increment_float(Keyspace keys, Slice key, long double amount, FloatText* result) noexcept nogil:
    cdef Slice shown = slice_of(<const char*>b"0", 1)
    cdef Slice base = empty_slice()
    cdef Total total
    cdef int64_t deadline
    cdef int status = keys.begin(key)
    if status == KIND_MULTI and keys.has_policies:
        status = _adopt_sibling(keys, key, amount, result)
        if status >= 0:
            status = keys.begin(key)
    if status > 0:
        status = keys.show_string(&keys.head, &shown)
    if status >= 0:
        status = _add(shown, amount, result)
    if status < 0:
        return fault_key(status, key)
    if not keys.absent and head_count(&keys.head, KIND_BITS):
        return op_fold_bits(keys) or op_increment_float(keys, key, amount, result)
    if keys.head.has_register and not keys.head.tombstone:
        base = keys.head.value
    if not _next_total(keys, shown, _text(result), base, keys.head.rows, keys.head.size, &total):
        deadline = 0 if keys.absent else head_deadline(&keys.head)
        return min(op_set(keys, key, _text(result), 0, deadline, NULL, NULL), 0)
    return put_string_total(keys, total)


cdef int op_map_increment_float(
    Keyspace keys, Slice key, Slice field, long double amount, FloatText* result
) noexcept nogil:
    cdef Slice shown = slice_of(<const char*>b"0", 1)
    cdef Slice base = empty_slice()
    cdef Total total
    cdef int status
    if field.size > MAX_KEY:
        return fault_key(Status.ERR_TOO_LARGE, key)
    status = begin_fields(keys, key, &field, 1, 1, True)
    if status >= 0:
        status = keys.load_element(KIND_MAP, field)
    if status > 0 and not keys.absent:
        status = show_element(&keys.element, keys.text, &shown)
    if status >= 0:
        status = _add(shown, amount, result)
    if status < 0:
        return fault_key(status, key)
    if keys.element.size:
        base = keys.element.dots[keys.element.size - 1].value
    if not _next_total(keys, shown, _text(result), base, keys.element.rows, keys.element.row_count, &total):
        return _write_field(keys, field, _text(result))
    return increment_field(keys, field, total)


cdef int _write_field(Keyspace keys, Slice field, Slice value) noexcept nogil:
    """Replace the loaded field's value and keep its TTL."""
    cdef int64_t deadline = 0 if keys.absent else loaded_field_deadline(keys, field)
    cdef int status = <int>deadline if deadline < 0 else delta_begin(keys)
    status = status or put_removals(keys, KIND_MAP)
    status = status or keys.load_element(KIND_MAP, field)
    if status >= 0:
        status = put_element(keys, KIND_MAP, field, ELEMENT_WRITE, value, 0, True)
    status = status or put_kept_field_ttl(keys, field, deadline)
    return status if status < 0 else delta_end(keys)

"""The traits of the kinds; see kind_traits.pxd."""

from libc.stdint cimport uint64_t

from everwrite.crdt.json_format cimport json_name_valid, json_text_of
from everwrite.crdt.positions cimport position_valid
from everwrite.crdt.state cimport (
    BITS_NAME, BITS_WORD, CREATION_NAME, GIVEN_NAME, IF_FIRST, IF_GREATER, KIND_BITS, KIND_BOUNDED, KIND_JSON,
    KIND_LAST, KIND_SEQUENCE, KIND_STREAM, MAX_KEY, MAX_VALUE, USED_NAME,
)
from everwrite.crdt.stream_format cimport STREAM_ENTRY, stream_name_valid
from everwrite.util.coding cimport Slice, load_u32_big

from everwrite.crdt.kinds import KINDS


cdef int _kinds_with(str column) except -1:
    return sum([1 << number for number, kind in enumerate(KINDS) if getattr(kind, column)])


TYPE_KINDS = _kinds_with("name")
KINDS_WITH_ROWS = _kinds_with("counters")
JOINED_KINDS = _kinds_with("joined")
RANKED_KINDS = _kinds_with("ranked")
DEFERRED_KINDS = _kinds_with("deferred")
cdef int _CONDITIONAL_KINDS = _kinds_with("conditions")
cdef int _value_bytes[KIND_LAST + 1]
cdef int _packed_max[KIND_LAST + 1]
for _number, _row in enumerate(KINDS):
    _value_bytes[_number], _packed_max[_number] = _row.value_bytes, _row.packed_max


cdef bint is_type_kind(int kind) noexcept nogil:
    return TYPE_KINDS >> kind & 1


cdef uint64_t packed_elements_max(int kind) noexcept nogil:
    return _packed_max[kind]


cdef bint element_value_fits(int kind, Slice value) noexcept nogil:
    cdef int size = _value_bytes[kind]
    if kind == KIND_JSON and json_text_of(value).size == 0:
        return False
    if _CONDITIONAL_KINDS >> kind & 1 and value.size == <size_t>size + 1:
        return IF_GREATER <= value.data[size] <= IF_FIRST
    return value.size <= MAX_VALUE if size < 0 else value.size == <size_t>size


cdef bint element_name_fits(int kind, Slice name) noexcept nogil:
    if kind == KIND_BOUNDED:
        return name.size == CREATION_NAME or name.size == USED_NAME or name.size == GIVEN_NAME
    if kind == KIND_BITS:
        return name.size == BITS_NAME and <uint64_t>load_u32_big(name.data) * BITS_WORD < MAX_VALUE
    if kind == KIND_STREAM:
        return name.size <= MAX_KEY and stream_name_valid(name)
    if kind == KIND_JSON:
        return name.size <= MAX_KEY and json_name_valid(name)
    if kind == KIND_SEQUENCE:
        return name.size <= MAX_KEY and position_valid(name)
    return name.size <= MAX_KEY


cdef bint element_counts(int kind, Slice name) noexcept nogil:
    if kind == KIND_STREAM:
        return name.size != 0 and name.data[0] <= STREAM_ENTRY
    return kind != KIND_BOUNDED or name.size == CREATION_NAME

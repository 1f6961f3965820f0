"""The table of kinds; see kind_traits.pxd."""

from everwrite.crdt.state cimport IF_FIRST, IF_GREATER, KIND_LAST, KINDS_MAX, MAX_KEY, MAX_VALUE, Element, Tally
from everwrite.util.coding cimport Slice


cdef class KindFormat:
    """The form of a kind's elements."""

    cdef bint name_fits(self, Slice name) noexcept nogil:
        return name.size <= MAX_KEY

    cdef bint value_fits(self, Slice value) noexcept nogil:
        cdef int size = TRAITS[self.kind].value_bytes
        if TRAITS[self.kind].conditions and value.size == <size_t>size + 1:
            return IF_GREATER <= value.data[size] <= IF_FIRST
        return value.size <= MAX_VALUE if size < 0 else value.size == <size_t>size

    cdef int format_of(self, Slice name) noexcept nogil:
        return self.kind

    cdef bint counts(self, Slice name) noexcept nogil:
        return True

    cdef bint is_item(self, Slice name) noexcept nogil:
        return True

    cdef Tally tally(self, Slice name, const Element* element) noexcept nogil:
        return Tally(0, 0, 0)


cdef int install_kinds(tuple kinds) except -1:
    """The caller keeps them alive."""
    global SKETCH_KINDS, TYPE_KINDS
    if len(kinds) != KIND_LAST + 1 or len(kinds) > KINDS_MAX:
        raise ImportError(f"the table has {len(kinds)} kinds, which does not fit KIND_LAST or KINDS_MAX")
    cdef dict none = TRAITS[0]
    for number, each in enumerate(kinds):
        traits = dict.fromkeys(each.traits.split(), True)
        if not traits.keys() <= none.keys():
            raise ImportError(f"{type(each).__name__} has an unknown trait: {each.traits}")
        traits.update(value_bytes=each.value_bytes, packed_max=each.packed_max, type_kind=each.part_of or number)
        TRAITS[number], DATA_TYPES[number] = none | traits, <void*>each
        (<KindFormat?>each).kind = number
        TYPE_KINDS |= (not each.part_of) << number
        SKETCH_KINDS |= bool(each.sketch) << number
    return 0

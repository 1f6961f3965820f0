"""Refusing growth; see growth_guard.pxd."""

from cpython.exc cimport PyErr_SetInterrupt
from libc.errno cimport ENOSPC
from libc.stdint cimport UINT64_MAX, uint64_t
from libc.string cimport strcmp

from everwrite.crdt.change cimport (
    ELEMENT_TOTAL, ELEMENT_WRITE, REGISTER_FOLD, REGISTER_TOMBSTONE, Change, Part, PartTag, change_parse, part_next,
)
from everwrite.crdt.databases cimport reserved_range_of
from everwrite.crdt.kind_traits cimport DATA_TYPES, KindFormat
from everwrite.crdt.state cimport SPACE_USER, Head, Kind, head_decode, head_free, head_init, head_kind
from everwrite.fs.files cimport set_errno
from everwrite.util.coding cimport Reader, Slice, reader_of, slice_of
from everwrite.util.status cimport Status, fault_io, last_fault

cdef const char* GROWTH_REFUSED = b"the disk is full up to its reserve"


cdef class GrowthGuard:
    """The base class, which refuses nothing."""

    def __cinit__(self):
        self.local_until = self.replicated_until = UINT64_MAX
        self.checks_local = True

    def has_room(self, size, replicated):
        """Whether `size` more bytes of data fit. Called with the keyspace's lock."""
        return True

    cdef int admit_growth(self, uint64_t size, bint replicated) noexcept nogil:
        if (self.replicated_until if replicated else self.local_until) and self._has_room(size, replicated):
            return Status.OK
        set_errno(ENOSPC)
        fault_io(b"", GROWTH_REFUSED)
        return Status.ERR_READ_ONLY

    cdef bint _has_room(self, uint64_t size, bint replicated) noexcept with gil:
        try:
            return self.has_room(size, replicated)
        except KeyboardInterrupt:
            PyErr_SetInterrupt()    # native callers take no exception, so it is raised once they have returned
            return False


cdef bint growth_was_refused() noexcept nogil:
    return strcmp(last_fault().reason, GROWTH_REFUSED) == 0


cdef bint is_user_data(Slice entry_key) noexcept nogil:
    # Range 0 holds the records of EW.ONCE, which deletes write too.
    return entry_key.data[0] == SPACE_USER and reserved_range_of(slice_of(entry_key.data + 1, entry_key.size - 1)) != 0


cdef bint adds_data(Slice body) noexcept nogil:
    cdef Change change
    cdef Reader parts
    cdef Part part
    if change_parse(body, &change) < 0 or not is_user_data(change.key):
        return False
    parts = reader_of(change.parts)
    while part_next(&parts, &part) == 1:
        if _part_adds_data(&part):
            return True
    return False


cdef bint _part_adds_data(const Part* part) noexcept nogil:
    cdef Head head
    cdef bint live
    if part.tag == PartTag.PART_REGISTER:
        return not part.flags & (REGISTER_TOMBSTONE | REGISTER_FOLD)
    if part.tag == PartTag.PART_ELEMENT:
        # Expiring a field, and trimming or consuming a stream, write bookkeeping elements.
        if not (<KindFormat>DATA_TYPES[part.kind]).is_item(part.name):
            return False
        return part.flags & (ELEMENT_WRITE | ELEMENT_TOTAL) != 0
    if part.tag == PartTag.PART_HEAD:
        head_init(&head)
        live = head_decode(&head, part.value) < 0 or head_kind(&head) != Kind.KIND_NONE
        head_free(&head)
        return live
    return part.tag == PartTag.PART_COUNTER or part.tag == PartTag.PART_EDIT

"""What a memory table's entries were before a group of changes, so that the whole group can be taken back.

Thread safety: none of its own; it belongs to whoever writes the memory table.
Invariant: notes stand in the order of the changes; taken back in reverse, they end where the group began.
"""

from everwrite.util.coding cimport Buffer, Slice


cdef enum Before:
    WAS_MISSING = 0                    # the table had no entry: older tables told the value
    WAS_REMOVED = 1
    WAS_VALUE = 2
    WAS_PATCHED = 3                    # only the overwritten part of the value is noted


cdef struct Note:
    void* entry                        # a memtable.Entry: it stays where it is
    Before before
    size_t at                          # of the old value in `bytes`
    size_t size
    size_t offset                      # WAS_PATCHED: of that part in the value
    size_t value_size                  # WAS_PATCHED: of the whole value


cdef struct Undo:
    Note* notes
    size_t count
    size_t capacity
    Buffer bytes


cdef void undo_init(Undo* undo) noexcept nogil
cdef void undo_free(Undo* undo) noexcept nogil
# Forget all notes; memory that one large group took is given back.
cdef void undo_clear(Undo* undo) noexcept nogil
# Room for one more note, so that `undo_missing` can't fail after the change.
cdef int undo_reserve(Undo* undo) noexcept nogil                                          # OK or ERR_MEMORY
cdef void undo_missing(Undo* undo, void* entry) noexcept nogil
cdef int undo_present(Undo* undo, void* entry, bint removed, Slice value) noexcept nogil  # OK or ERR_MEMORY
# Before `size` bytes of `value` are overwritten or added at `offset`. OK or ERR_MEMORY.
cdef int undo_patched(Undo* undo, void* entry, Slice value, size_t offset, size_t size) noexcept nogil
cdef Slice undo_value(const Undo* undo, const Note* note) noexcept nogil

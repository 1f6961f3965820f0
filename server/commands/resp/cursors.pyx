"""SCAN's cursors. The declarations say what holds."""

from libc.stdint cimport uint32_t, uint64_t
from libc.stdlib cimport calloc, free, malloc
from libc.string cimport memcpy, memset

from everwrite.util.arguments cimport bytes_slice, slice_bytes
from everwrite.util.coding cimport Slice, slice_of

__all__ = ["CursorTable"]

cdef uint64_t GENERATION_MASK = (<uint64_t>1 << CURSOR_GENERATION_BITS) - 1


cdef int cursors_init(Cursors* table, uint64_t generation) noexcept nogil:
    memset(table, 0, sizeof(Cursors))
    # Pages are touched only as slots are used.
    table.entries = <Cursor*>calloc(CURSOR_SLOTS, sizeof(Cursor))
    if table.entries == NULL:
        return -1
    table.first_generation = generation
    table.entries[1].older = table.entries[1].newer = 1
    return 0


cdef void _dequeue_cursor(Cursors* table, Cursor* entry) noexcept nogil:
    table.entries[entry.older].newer = entry.newer
    table.entries[entry.newer].older = entry.older
    table.counts[entry.spent] -= 1
    table.key_bytes[entry.spent] -= entry.size


cdef void _enqueue_cursor(Cursors* table, Cursor* entry, uint32_t spent) noexcept nogil:
    """Append an entry to a queue, whose oldest ones make room."""
    cdef Cursor* head = &table.entries[spent]
    cdef size_t limit = SPENT_CURSORS_MAX if spent else OPEN_CURSORS_MAX
    while table.counts[spent] and (
        table.counts[spent] == limit or table.key_bytes[spent] + entry.size > CURSOR_BYTES_MAX
    ):
        _drop(table, &table.entries[head.newer])
    entry.spent, entry.older, entry.newer = spent, head.older, spent
    table.entries[entry.older].newer = head.older = <uint32_t>(entry - table.entries)
    table.counts[spent] += 1
    table.key_bytes[spent] += entry.size


cdef void _drop(Cursors* table, Cursor* entry) noexcept nogil:
    _dequeue_cursor(table, entry)
    free(entry.key)
    entry.number, entry.newer = 0, table.free_slot
    table.free_slot = <uint32_t>(entry - table.entries)
    table.used -= 1


cdef void cursors_free(Cursors* table) noexcept nogil:
    cdef int queue
    for queue in range(2):
        while table.counts[queue]:
            _drop(table, &table.entries[table.entries[queue].newer])
    free(table.entries)
    table.entries = NULL


cdef Cursor* _entry(Cursors* table, uint64_t number) noexcept nogil:
    cdef Cursor* entry = &table.entries[number & (CURSOR_SLOTS - 1)]
    return entry if number and entry.number == number else NULL


cdef bint cursors_find(Cursors* table, uint64_t number, Slice* key) noexcept nogil:
    cdef Cursor* entry = _entry(table, number)
    cdef Cursor* before
    if entry == NULL:
        return False
    if (before := _entry(table, entry.previous)) != NULL and before != entry:
        _drop(table, before)
    _dequeue_cursor(table, entry)
    _enqueue_cursor(table, entry, 1)
    key[0] = slice_of(entry.key, entry.size)
    return True


cdef bint cursors_expired(Cursors* table, uint64_t number) noexcept nogil:
    cdef uint64_t ordinal = ((number >> CURSOR_SLOT_BITS) - table.first_generation) & GENERATION_MASK
    return ordinal < table.issued and _entry(table, number) == NULL


cdef uint64_t cursors_add(Cursors* table, Slice key, uint64_t previous) noexcept nogil:
    cdef unsigned char* copy = <unsigned char*>malloc(key.size if key.size else 1)
    cdef size_t slot = table.free_slot or table.used + 2
    cdef Cursor* entry = &table.entries[slot]
    if copy == NULL:
        return 0
    if key.size:
        memcpy(copy, key.data, key.size)
    table.free_slot = entry.newer
    entry.number = ((table.first_generation + table.issued) & GENERATION_MASK) << CURSOR_SLOT_BITS | slot
    entry.previous, entry.key, entry.size = previous, copy, <uint32_t>key.size
    table.issued += 1
    table.used += 1
    _enqueue_cursor(table, entry, 0)
    return entry.number


cdef class CursorTable:
    """A table of cursors for Python. `generation`, 64 random bits, keeps the numbers of different tables apart."""

    cdef Cursors table

    def __cinit__(self, uint64_t generation):
        if cursors_init(&self.table, generation) < 0:
            raise MemoryError("out of memory for scan cursors")

    def __dealloc__(self):
        cursors_free(&self.table)

    def add(self, bytes state not None, uint64_t previous):
        """Issue a cursor for `state`, which a scan has reached from the cursor `previous`. Raises MemoryError."""
        cdef uint64_t number = cursors_add(&self.table, bytes_slice(state), previous)
        if number == 0:
            raise MemoryError("out of memory for a scan cursor")
        return number

    def find(self, uint64_t cursor):
        """Spend a cursor and return its state; None if it is unknown."""
        cdef Slice state
        return slice_bytes(state) if cursors_find(&self.table, cursor, &state) else None

"""SCAN's cursors: a bounded table from the integers that clients hold to the key a scan goes on behind.

A cursor is *open* until a client uses it, and then *spent*: kept only because the reply may be lost and the request
repeated. Each state has its own queue and limits, so finished scans never evict the cursor of a scan in progress.
Going on from a cursor drops the one before it.
"""

from libc.stdint cimport uint32_t, uint64_t

from everwrite.util.coding cimport Slice


cdef enum:
    CURSOR_SLOT_BITS = 18
    CURSOR_SLOTS = 1 << CURSOR_SLOT_BITS
    CURSOR_GENERATION_BITS = 35     # with the slot 53: clients that keep cursors in a double get them back
    OPEN_CURSORS_MAX = 250000
    SPENT_CURSORS_MAX = 8192
    CURSOR_BYTES_MAX = 16 << 20     # of the keys in one queue


cdef struct Cursor:
    uint64_t number                 # generation and slot; 0: empty
    uint64_t previous               # the cursor that this one was made from, 0 at the start of a scan
    unsigned char* key
    uint32_t size
    uint32_t spent                  # 0 or 1: its queue
    uint32_t older, newer           # slots; `newer` also links the free ones


cdef struct Cursors:
    Cursor* entries                 # each in the slot that its number names; 0 and 1 head the circular queues
    uint32_t free_slot              # 0: none below `used` + 2
    uint64_t first_generation, issued
    size_t used                     # entries that aren't empty
    size_t counts[2]                # by queue
    size_t key_bytes[2]


cdef int cursors_init(Cursors* table, uint64_t generation) noexcept nogil      # -1: out of memory
cdef void cursors_free(Cursors* table) noexcept nogil
# The key behind which cursor `number` goes on; that spends it. False when it is unknown, or was evicted.
cdef bint cursors_find(Cursors* table, uint64_t number, Slice* key) noexcept nogil
# Whether this table has issued the cursor and dropped it since.
cdef bint cursors_expired(Cursors* table, uint64_t number) noexcept nogil
# A cursor that goes on behind `key`; `previous` is the one that the scan came with. 0: out of memory.
cdef uint64_t cursors_add(Cursors* table, Slice key, uint64_t previous) noexcept nogil

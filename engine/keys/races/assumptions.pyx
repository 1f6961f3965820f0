"""The assumptions of a store; see assumptions.pxd."""

cimport cython
from libc.stdint cimport uint8_t, uint64_t
from libc.stdlib cimport calloc, free
from libc.string cimport memcmp

from everwrite.keys.races.order_checks cimport EFFECT_OUTSIDE, RACE_REPLACED
from everwrite.util.coding cimport Slice, buffer_free, buffer_init, put_slice, put_u8, put_u64

cdef enum:
    ASSUMPTION_SLOTS = 1 << 16
    RACES_BYTES_MAX = 1 << 20       # of races that nobody has taken yet; further ones are dropped
    RACE_KEY_BYTES_MAX = 256


@cython.final
cdef class Assumptions:
    """Recent assumptions, and the races that joins have found with them."""

    def __cinit__(self):
        buffer_init(&self.races)
        buffer_init(&self.strict)
        self.slots = <AssumptionSlot*>calloc(ASSUMPTION_SLOTS, sizeof(AssumptionSlot))
        if self.slots == NULL:
            raise MemoryError

    def __dealloc__(self):
        buffer_free(&self.races)
        buffer_free(&self.strict)
        free(self.slots)
        free(self.command_state)

    cdef void put(self, int kind, uint64_t cell, uint64_t timestamp) noexcept nogil:
        self.slots[(cell + kind) & (ASSUMPTION_SLOTS - 1)] = AssumptionSlot(cell + kind, timestamp)
        if kind < AssumptionKind.ASSUMED_TAIL:
            self.newest = max(self.newest, timestamp)

    cdef uint64_t get(self, int kind, uint64_t cell) noexcept nogil:
        cdef const AssumptionSlot* slot = &self.slots[(cell + kind) & (ASSUMPTION_SLOTS - 1)]
        return slot.timestamp if slot.tag == cell + kind else 0

    cdef void report(self, int kind, Slice key, uint64_t origin) noexcept nogil:
        cdef size_t mark = self.races.size
        key.size = min(key.size, <size_t>RACE_KEY_BYTES_MAX)
        # A withdrawal must fit after the race that it withdraws, so it has a reserve.
        if mark >= <size_t>RACES_BYTES_MAX * (2 if kind == RACE_REPLACED else 1):
            return
        if put_slice(&self.races, key) or put_u8(&self.races, <uint8_t>kind) or put_u64(&self.races, origin):
            self.races.size = mark
        elif kind == EFFECT_OUTSIDE and _repeats_previous(self.races.data, mark, self.races.size - mark):
            self.races.size = mark      # every command of a refill reports it, and it counts once


cdef inline bint _repeats_previous(const uint8_t* records, size_t start, size_t size) noexcept nogil:
    return size <= start and memcmp(records + start - size, records + start, size) == 0

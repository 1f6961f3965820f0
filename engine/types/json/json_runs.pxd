"""Runs: consecutive numbers of an array, stored as one element. docs/internals/formats/json.md has the rules.

A run stands for one write of each of its items, under its own dot and at the position that the item would have had.
An edit treats such an *implied* write like a stored one, and records its removal in a *mask* on the run's element.

Invariants: a run is written once. A change with a mask has the run's dot in its guard, and no mask outlives its run.
Thread safety: needs the lock.
"""

from libc.stdint cimport uint8_t

from everwrite.crdt.clock cimport Dot
from everwrite.crdt.positions cimport Segment
from everwrite.crdt.state cimport Element, ElementDot
from everwrite.keys.keyspace cimport Keyspace
from everwrite.types.json.json_format cimport JSON_BITMAP_BYTES, JSON_RUN_ITEMS
from everwrite.util.coding cimport Buffer, Slice


cdef struct RunMask:
    uint8_t removed[JSON_BITMAP_BYTES]      # items whose implied write is gone
    uint8_t counted[JSON_BITMAP_BYTES]      # items that also have an element, for their increments


cdef class JsonRun:
    cdef bytes first                        # the step to its element
    cdef Segment segment                    # of that step
    cdef bytes text                         # as it is stored
    cdef list texts                         # of the numbers, once `item_text` was called
    cdef int count
    cdef int size                           # of `offsets`
    cdef uint8_t offsets[JSON_RUN_ITEMS]    # the selected items, which the methods' `at` indexes

    cdef bint selects(self, Slice step) noexcept
    cdef bytes item_step(self, int at)
    cdef bytes item_text(self, int at)
    cdef list numbers(self)


# The stored values of the runs of a list or tuple; none unless it is a long array of numbers.
cdef list json_runs_for(items)
# Append the numbers of a run's stored text, with commas between them. OK or ERR_MEMORY.
cdef int put_run_numbers(Slice text, Buffer* into) noexcept nogil
# A copy of the run in an element. It selects the items that were not removed, but without `counted` none of those.
cdef JsonRun json_run_of(const Element* element, bytes step, bint counted)
cdef const ElementDot* json_run_write(const Element* element) noexcept nogil    # NULL: it has none
cdef void json_add_mask(RunMask* mask, Slice value) noexcept nogil      # ignores a value that is no mask
cdef RunMask json_masks_of(const Element* element) noexcept nogil       # their union
# Whether an element is left with masks alone, which the join then drops.
cdef bint json_run_is_gone(const Element* element) noexcept nogil
# The name of the run that may have an item, written over `into`. The item's offset plus 1, 0 if none can, or an error.
cdef int json_run_name(Slice item, Buffer* into) noexcept nogil
# Whether the loaded key has an implied write of an element: 1, 0 or an error. Its number goes to `text`, unless NULL.
cdef int json_implied_write(Keyspace keys, Slice name, Dot* dot, Buffer* text) noexcept nogil

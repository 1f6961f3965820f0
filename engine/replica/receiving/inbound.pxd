"""Batches in: what a store takes from others, in whatever order and however often it comes.

Invariants: nothing of a batch is merged before all of it is checked; a group is merged whole or not
at all; what was merged is in the log before anything that builds on it.
"""

from libc.stdint cimport uint8_t, uint64_t

from everwrite.crdt.batch cimport Batch
from everwrite.crdt.change cimport Change
from everwrite.keys.keyspace cimport Keyspace
from everwrite.replica.receiving.decoded_batch cimport DecodedBatch
from everwrite.replica.log.foreign_ranges cimport ForeignRanges
from everwrite.replica.space.horizon cimport Settler
from everwrite.replica.receiving.large_join cimport LargeJoins
from everwrite.replica.space.stable_guards cimport StableGuards
from everwrite.replica.receiving.staging cimport Staging
from everwrite.util.coding cimport Reader, Slice


cdef class BatchApplier:
    cdef Keyspace keys
    cdef Staging staging
    cdef Settler settler
    cdef StableGuards stable_guards
    cdef uint64_t pulls
    cdef uint64_t resyncs
    cdef ForeignRanges foreign
    cdef LargeJoins joins
    cdef DecodedBatch decoded           # None, or one that was decoded ahead, and that `apply_batch` may get next
    cdef bint met_disk                  # a batch has waited for a disk read; its reader resets it
    cdef bint records                   # the replicas of its region replay its state records; see state_records.pxd

    # As the methods of `Store`. `recorded`: a batch of a resync is logged as a state record.
    cdef object apply_batch(self, bytes batch, waived, bint recorded=*)
    cdef object needs(self, bytes batch, size_t limit, set passed)      # skips the keys in `passed`, and adds to it
    cdef object settle(self, bytes batch)
    cdef object claim(self, vector)

    cdef void _note_foreign(self, uint64_t start, uint64_t store_id) noexcept
    cdef _admit(self, Batch envelope, uint64_t newest)
    cdef end_resync(self, Batch claim)  # which `_admit` has passed
    cdef dict _beyond(self, Batch envelope)
    cdef bint _group_applied(self, Slice body) noexcept nogil
    cdef int _group_fits(self, Slice body) noexcept nogil
    cdef list _group_needs(self, Slice body, set passed, set used)
    cdef bint _reaches(self, const Change* change, dict context, bint itself) except -1
    cdef object _apply_groups(self, const uint8_t* data, size_t size)
    cdef int _apply_fitting(self, Reader* r, Slice* body) noexcept nogil
    cdef int _apply_with_states(self, Slice body, list states, bint in_pieces) except? -1
    cdef int _apply_group(self, Slice body, bint unchecked) noexcept nogil
    cdef int join_states(self, const uint8_t* data, size_t size, list whole) except -1
    cdef int _apply_states(self, const uint8_t* data, size_t size) noexcept nogil


# ERR_READ_ONLY if a group of changes or states adds data for which the disk has no room.
cdef int admit_group(Keyspace keys, Slice body) noexcept nogil

"""The writing side of the log: collects changes into frames and appends them to the WAL.

Thread safety: needs the keyspace's lock.
Invariant: after `reserve` has succeeded, appending fails only if the WAL itself does.
"""

from libc.stdint cimport uint64_t

from everwrite.crdt.clock cimport HybridClock
from everwrite.keys.error_state cimport ErrorState
from everwrite.keys.growth_guard cimport GrowthGuard
from everwrite.keys.changes.transaction_index cimport TransactionIndex
from everwrite.util.coding cimport Buffer, Slice
from everwrite.wal.writer cimport WalWriter

cdef enum FrameKind:
    # The first byte of a log frame.
    FRAME_CHANGES = 1      # varint length + change, repeated: one atomic group
    FRAME_STATE = 2        # a full state without a dot, from a resync
    FRAME_CLAIM = 3        # varint count + dots: after a resync, this vector is applied
    FRAME_HORIZON = 4      # varint count of the common dots + an encoded Horizon, which holds from here on
    FRAME_PIECE = 5        # varint number + bytes: of states that are too large for a frame; see frames.pxd
    FRAME_GAP = 7          # varint count + dots: some updates up to these may be in no frame
    FRAME_HOLDINGS = 8     # a Holding, bits, a set of partitions; see holdings.pxd
    FRAME_PURGE = 9        # varint length + user's key (twice if empty), repeated: all that was held of them is gone
    FRAME_UNHELD = 10      # an encoded KeyFilter: `Keyspace.unheld` from here on
    FRAME_JOIN = 6         # varint number of the pieces before it, then as FRAME_CHANGES: their states come first
    FRAME_RECORD = 11      # a header as a slice, then as FRAME_CHANGES: a marker and states; see state_records.pxd
    FRAME_LAST = 11


cdef enum:
    # Updates that are logged together, encoded. Below what a batch may hold (batch.MAX_BATCH_BODY).
    GROUP_BYTES_LIMIT = 144 << 20


cdef enum:
    # What a change needs in the log beside its bytes, at most: the frame's kind, and its length.
    CHANGE_HEAD_BYTES = 11


cdef struct Borrowed:
    # A part of the group that is left where it is until the group is logged.
    size_t at              # it comes before this byte of `group`
    Slice bytes


cdef class ClockBound:
    cdef HybridClock clock
    cdef uint64_t limit                 # no timestamp at or beyond it has been exposed

    cdef void extend(self) noexcept with gil    # persist a higher limit; a failure refuses writes

    cdef inline bint reached(self) noexcept nogil:
        return self.clock.last >= self.limit


cdef class ChangeLog:
    cdef ErrorState errors
    cdef ClockBound bound
    cdef GrowthGuard guard
    cdef WalWriter wal
    cdef list index                 # (position, applied vector there), ascending; under the lock
    cdef Buffer group                   # the frame that is being put together, without what is borrowed
    cdef Borrowed* borrowed
    cdef size_t borrowed_count
    cdef size_t borrowed_capacity
    cdef size_t borrowed_bytes
    cdef Slice* frame                   # room for the pieces of the frame: two for each that is borrowed, and one
    cdef TransactionIndex transactions
    cdef bint grouping
    # Set by whoever has begun a batch while the bytes given to operations stay where they are until it ends.
    cdef bint values_stay

    cdef void batch_begin(self) noexcept nogil
    cdef int batch_end(self) noexcept nogil
    # Before anything is merged: may updates be made, and does the log have room for a group of changes with `size`
    # bytes more, length fields included? OK, and logging them can't fail; or the status to refuse with.
    cdef int reserve(self, uint64_t size) noexcept nogil
    # `transient`: the body is overwritten before the group ends, so it is copied whatever its size.
    cdef int add_change(self, Slice body, bint transient) noexcept nogil
    cdef int append_group(self) noexcept nogil
    cdef void drop_group(self) noexcept nogil  # unlogged
    cdef int group_put(self, Slice bytes) noexcept nogil  # borrowed when it is large; 0 or ERR_MEMORY
    cdef int logged(self, int status) noexcept nogil  # the status of an append; an error refuses writes for good

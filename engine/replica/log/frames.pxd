"""What the frames of the log hold: written when that is too large for one frame, and replayed at an open.

States that other stores sent may be larger than a frame. They are logged in pieces, and joined by the frame behind
these. Pieces alone are nobody's: a crash, or a disk that filled up, may have left them without it.
Invariant: pieces and the frame that joins them are written under one hold of the store's lock, so that neither
a checkpoint nor the start of a stream lies between them.
"""

from libc.stdint cimport uint64_t

from everwrite.crdt.clock cimport Vector
from everwrite.crdt.horizons cimport Horizon
from everwrite.keys.keyspace cimport Keyspace
from everwrite.replica.log.frame_iterator cimport Pieces
from everwrite.util.coding cimport Slice
from everwrite.wal.staged_segment cimport StagedSegment


cdef class StagedPieces:
    cdef Keyspace keys
    cdef object state
    cdef StagedSegment segment
    cdef size_t piece_bytes, written
    cdef uint64_t count

    cdef bint write_some(self, size_t size) except -1       # and sync them; returns whether any bytes were left
    cdef uint64_t splice(self) except 0                     # as `log_pieces`, once all is written


# `pieces` carries those that were read from one frame to the next.
cdef int replay_frame(Keyspace keys, Pieces* pieces, Slice payload) noexcept nogil
# Log states in pieces, behind `count` others, for a frame that `join_begin` starts. Returns how many there are then.
# Needs the lock.
cdef uint64_t log_pieces(Keyspace keys, list states, uint64_t count) except 0
cdef int join_begin(Keyspace keys, uint64_t count) noexcept nogil
# Log a frame of this kind with a version vector, and raise `held` (unless NULL) to it. Needs the lock.
cdef int log_vector(Keyspace keys, int kind, Vector* held, dict dots) except -1
# Raise the horizon, and log that. Needs the lock.
cdef int log_horizon(Keyspace keys, Horizon horizon) except -1
cdef object note_gap(Keyspace keys, vector)                # as `Store.note_gap`

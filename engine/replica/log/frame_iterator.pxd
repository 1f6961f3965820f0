"""The one parser of log frames: it yields the changes, states or dots of a frame of any kind."""

from libc.stdint cimport uint64_t

from everwrite.crdt.change cimport Change
from everwrite.crdt.clock cimport Dot
from everwrite.storage.lsm cimport Lsm
from everwrite.util.coding cimport Reader, Slice


cdef struct LogFrame:
    int kind
    uint64_t number     # of a piece; of the pieces before a join; or of the dots left in a vector
    Slice header        # of a state record
    Reader joined       # the states of those pieces, after `assemble_frame`
    Reader rest


cdef struct Pieces:
    # The consecutive pieces that were read last; see frames.pxd.
    void* spool         # a reference to the `Spool` with their bytes, or NULL
    uint64_t count


cdef LogFrame open_frame(Slice payload) noexcept nogil
# Each returns 1, 0 at the end or for a frame without such entries, or ERR_DECODE.
# They skip the parts in a state record: the frame that joins their state has all of it.
cdef int next_body(LogFrame* frame, Slice* body) noexcept nogil         # an encoded change or state
cdef int next_change(LogFrame* frame, Change* change) noexcept nogil    # the same, parsed
cdef int next_dot(LogFrame* frame, Dot* dot) noexcept nogil             # of a version vector
# The atomic group of changes in a frame, encoded; empty if it has none.
cdef Slice changes_in(Slice payload) noexcept nogil

cdef void pieces_init(Pieces* pieces) noexcept nogil
cdef void pieces_free(Pieces* pieces) noexcept nogil
# For a reader that needs states which were logged in pieces: call it with each frame, before iterating.
# OK, ERR_DECODE if a piece is missing, or an error of the spool, which is in the folder of `lsm`.
cdef int assemble_frame(LogFrame* frame, Pieces* pieces, Lsm lsm) noexcept nogil

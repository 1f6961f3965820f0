"""Groups of updates that are made whole or not at all.

Between `atomic_begin` and its end, under one acquisition of the lock, updates are merged as
they come, but logged as one frame at the end; until then all of it can be taken back.
Thread safety: needs the lock, from the beginning to the end.
What is kept beside the entries goes back in `atomic_rollback`: the counts, the applied vector and the digest's leaves.
Invariants: nothing of the group is in the log before `atomic_end`; after a rollback memory
holds what it held at the beginning, but for the clock, which never goes back. A rollback reads no table file,
so it fails only for want of memory.
"""

from everwrite.keys.keyspace cimport Counts, Keyspace


cdef struct Savepoint:
    # A place within an open group.
    Counts counts
    size_t notes
    size_t head_changes                # bytes
    size_t group_size
    size_t borrowed_count
    size_t borrowed_bytes


cdef int atomic_begin(Keyspace keys) noexcept nogil  # OK, or why nothing can be written
cdef int atomic_end(Keyspace keys) noexcept nogil  # logs the group; an error: all of it was taken back
cdef int atomic_rollback(Keyspace keys) noexcept nogil  # an error leaves the store failed
# End the group, or roll it back if `status` is an error. Returns OK or the error.
cdef int atomic_finish(Keyspace keys, int status) noexcept nogil
cdef void atomic_mark(Keyspace keys, Savepoint* savepoint) noexcept nogil
# Roll back to a savepoint of the open group, which stays open. An error leaves the store failed.
cdef int atomic_rewind(Keyspace keys, const Savepoint* savepoint) noexcept nogil


cdef enum StepUndo:
    # What takes back a step that writes entries, if one of its reads misses.
    UNDO_NOTHING = 0                   # so its reads wait for the device
    UNDO_ENCLOSING = 1                 # the open group, which cannot be logged after a miss
    UNDO_OWN = 2                       # a group of its own


cdef struct UndoableStep:
    StepUndo undo
    bint may_miss                      # of the `Attempt`, before the step


# Call these around a step that writes entries but logs nothing, so that its reads may miss if the caller's may.
cdef UndoableStep undoable_begin(Keyspace keys) noexcept nogil
# Returns ERR_MISSED if a read has missed, and then the loaded key is void. Otherwise `status`, and nothing is undone.
cdef int undoable_end(Keyspace keys, UndoableStep step, int status) noexcept nogil

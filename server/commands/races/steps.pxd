"""What the commands of a transaction or script have done to each key so far. It is kept only with several regions.

A key that is deleted and written again becomes a replacement (keys/replacements.pxd) at the end. The delete of a
missing key that was read before is a poll, and leaves a value that has not arrived for the next one.

Each thread has the steps of its outermost atomic command. Thread safety: needs the store's lock.
"""

from libc.stdint cimport uint64_t

from everwrite.keys.keyspace cimport Keyspace
from everwrite.util.coding cimport Slice

cdef enum StepFlag:
    STEP_READ = 1       # a reply has shown the value
    STEP_FILLED = 2     # a command has added data
    STEP_REFILLED = 4   # so has another one
    STEP_DELETED = 8
    STEP_ASSIGNED = 16  # a command has added data other than by an increment


cdef struct Deferred:
    # The arguments of `depend_on`. If the group writes anything, its end replaces the timestamp.
    uint64_t key
    uint64_t cell
    uint64_t effects
    uint64_t timestamp
    int needs           # a StepFlag without which it is dropped, or 0


cdef void steps_begin(Keyspace keys) noexcept nogil
# Before the atomic group ends. Writes the replacements if it `commits`. OK, or an error that must roll it back.
cdef int steps_end(Keyspace keys, bint commits) noexcept nogil

cdef bint has_steps() noexcept nogil
# Without steps, these do nothing and return 0.
cdef void mark_step(Slice key, int flag) noexcept nogil
cdef int step_flags(Slice key) noexcept nogil
cdef void defer_dependency(Deferred dependency) noexcept nogil
cdef void note_deletion(Keyspace keys, Slice key) noexcept nogil
cdef void forget_undone_deletions(Keyspace keys) noexcept nogil     # after a command that may have been rolled back

"""The step tracker: what the commands of the current transaction or script have done to each key so far.

Some merge rules and race reports depend on a whole atomic group, not on one command:

- A key that the group deletes and then writes again becomes a replacement (keys/replacements.pxd), so that only one
  of several concurrent rewrites survives.
- A read followed by the delete of a missing key is a poll. As with GETDEL, it must not delete a value that is still
  on its way from another region.
- A command's dependencies (depending.pxd) may count only if the group also adds data, so they wait for its end.

Steps are tracked only in a cluster of several regions. Each thread tracks its outermost atomic group.
Thread safety: needs the store's lock.
"""

from libc.stdint cimport uint64_t

from everwrite.keys.keyspace cimport Keyspace
from everwrite.util.coding cimport Slice

# What the group has done to a key. Flags are only ever added.
cdef enum StepFlag:
    STEP_READ = 1       # a reply has shown the value
    STEP_FILLED = 2     # a command has added data
    STEP_REFILLED = 4   # a second command has added data; implies STEP_FILLED
    STEP_DELETED = 8    # a command has deleted the key
    STEP_ASSIGNED = 16  # a command has added data other than by an increment


# A dependency that is recorded when the group commits. All fields but `needs` are arguments of `depend_on`.
cdef struct Deferred:
    uint64_t key        # the hash of the key, from `key_cell`
    uint64_t cell       # the hash of the key or element whose change would be a race
    uint64_t effects    # a mask of the effects that would change the command's result
    uint64_t timestamp  # if the group writes anything, the timestamp of its last write is used instead
    int needs           # the StepFlags that the key must have by then; otherwise the dependency is dropped


cdef void steps_begin(Keyspace keys) noexcept nogil
# Call it before the atomic group ends. If the group `commits`, this writes the replacements and records the
# dependencies. Returns OK, or an error after which the group must roll back.
cdef int steps_end(Keyspace keys, bint commits) noexcept nogil

# Whether this thread is tracking a group. If not, the functions below do nothing and return 0.
cdef bint has_steps() noexcept nogil
cdef void mark_step(Slice key, int flag) noexcept nogil
cdef int step_flags(Slice key) noexcept nogil
cdef void defer_dependency(Deferred dependency) noexcept nogil
# Call it right after the delete. The group's later writes to the key form the replacement.
cdef void note_deletion(Keyspace keys, Slice key) noexcept nogil
# Call it after each command. It drops the deletions that the command's rollback has undone.
cdef void forget_undone_deletions(Keyspace keys) noexcept nogil

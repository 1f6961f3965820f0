"""The step tracker: what the commands of the current transaction or script have done to each key so far.

Some merge rules depend on a whole atomic group, not on one command:

- A key that the group deletes or replaces, and then writes again, becomes one replacement (keys/replacements.pxd), so
  that only one of several concurrent rewrites survives.
- A read followed by the delete of a missing key is a poll. As with GETDEL, it must not delete a value that is still
  on its way from another region.

Steps are tracked only in a cluster of several regions. Each thread tracks its outermost atomic group.
Thread safety: needs the store's lock.
"""

from libc.stdint cimport uint64_t

from everwrite.keys.keyspace cimport Keyspace
from everwrite.util.coding cimport Slice


cdef void steps_begin(Keyspace keys) noexcept nogil
# Call it before the atomic group ends. If the group `commits`, this writes the replacements.
# Returns OK, or an error after which the group must roll back.
cdef int steps_end(Keyspace keys, bint commits) noexcept nogil

# Whether this thread is tracking a group. If not, the functions below do nothing and return 0.
cdef bint has_steps() noexcept nogil
cdef void note_read(Slice key) noexcept nogil
cdef bint was_read(Slice key) noexcept nogil
# Call it after a command has deleted the key, or `replaces` it. The group's writes since `after` form the replacement.
cdef void note_deletion(Keyspace keys, Slice key, uint64_t after, bint replaces) noexcept nogil
# Call it after each command. It drops the deletions that the command's rollback has undone.
cdef void forget_undone_deletions(Keyspace keys) noexcept nogil

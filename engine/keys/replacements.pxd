"""Concurrent replacements of a key: the newest one wins, and the writes of the others are removed.

Updates that are no part of a replacement survive it, as they survive a delete.

Thread safety: needs the keyspace's lock.
Invariant: a replacement's changes are one atomic group, so a state that has one of its writes has its record, too.
"""

from libc.stdint cimport uint64_t

from everwrite.crdt.state cimport Replacement
from everwrite.keys.keyspace cimport Keyspace
from everwrite.util.coding cimport Slice


# Remove the writes of `loser` from the loaded key's elements of the kinds in `mask`, and note them for the journal.
# `rule`: RULE_REPLACE, or RULE_DELETE, which also resets its increments.
cdef int discard_writes(Keyspace keys, Replacement loser, int mask, int rule) noexcept nogil
# Record that this store's updates of `key` since its timestamp `after`, a delete and then any writes, are one
# replacement. They must all be in the atomic group that is open.
cdef int op_end_replacement(Keyspace keys, Slice key, uint64_t after) noexcept nogil
# The same for a key that a transaction has deleted, or `replaces`, and may have written since. It skips a key that
# is a replacement already, and a deleted one that is still missing.
cdef int op_end_refill(Keyspace keys, Slice key, uint64_t after, bint replaces) noexcept nogil

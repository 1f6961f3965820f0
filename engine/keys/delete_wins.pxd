"""Deletes that win over concurrent updates. docs/internals/formats/state.md has the rule and its argument.

A *stamped* change has a basis: a timestamp up to which its writer has seen the winning deletes of the key. An origin
whose basis is below the key's newest such delete is *defeated*, and none of its updates of the key survive.

Thread safety: needs the lock. All functions work on the loaded key.
"""

from libc.stdint cimport uint64_t

from everwrite.crdt.change cimport Change
from everwrite.crdt.clock cimport Dot
from everwrite.crdt.state cimport Head
from everwrite.keys.keyspace cimport Keyspace
from everwrite.util.coding cimport Slice


cdef inline bint is_defeated(const Head* head, const Change* change) noexcept nogil:
    return 0 < change.basis < head.deleted.timestamp


# Drop a stable delete from the loaded head, as a compaction may have done on other replicas.
cdef void forget_stable_delete(Keyspace keys) noexcept nogil
# Whether the key has a HyperLogLog or Bloom filter that other regions may write. Their adds rewrite older items, which
# would survive a concurrent delete with them, so its deletes win under every policy.
cdef bint has_shared_sketch(Keyspace keys) noexcept nogil
cdef bint stamps_writes(Keyspace keys) noexcept nogil
# The least basis of a local update of the key with this entry key.
cdef uint64_t stamp_basis(Keyspace keys, Slice entry_key, bint creates) noexcept nogil
# Stamp the local update `dot`, of which `keys.delta` holds only the header.
cdef int stamp_delta(Keyspace keys, Dot dot) noexcept nogil

# Before a merge: remove the newly defeated origins' writes from the heads, so that they cannot beat a survivor there.
cdef int defeat_before_delta(Keyspace keys, const Change* change) noexcept nogil
cdef int defeat_before_state(Keyspace keys) noexcept nogil  # the other head is `keys.theirs`
# After the merge: remove those origins' writes and increments from the elements, and record a delta's basis.
cdef int defeat_after(Keyspace keys, const Change* change) noexcept nogil

"""Deletes that win over concurrent updates. docs/internals/formats/state.md has the rule and its argument.

A *stamped* change has a basis: a timestamp up to which its writer has seen the winning deletes of the key. An origin
whose basis is below the key's newest such delete is *defeated*, and none of its updates of the key survive.

A *yielding* origin is also defeated by a plain SET or delete above its basis. Ordered commands make their origin
yield. A row has one basis, so its plain updates of the key then yield too, until they are stable or it writes it anew.
Adds to a HyperLogLog or Bloom filter yield as well: they rewrite older items, which a delete must not leave behind.

Thread safety: needs the lock. All functions work on the loaded key.
"""

from libc.stdint cimport uint64_t

from everwrite.crdt.change cimport STAMP_YIELDS, Change
from everwrite.crdt.clock cimport Dot
from everwrite.crdt.kind_traits cimport SKETCH_KINDS
from everwrite.crdt.state cimport YIELD_MARK, Head, Row, head_live_kinds
from everwrite.keys.keyspace cimport Keyspace
from everwrite.util.coding cimport Slice

cdef enum:
    YIELDING_MANIFEST_VERSION = 5


cdef inline uint64_t overwritten_at(const Head* head) noexcept nogil:
    """The timestamp that defeats yielding origins with a lower basis."""
    return max(head.overwritten, head.deleted.timestamp)


cdef inline bint is_defeated(const Head* head, const Change* change) noexcept nogil:
    return 0 < change.basis < (overwritten_at(head) if change.stamp & STAMP_YIELDS else head.deleted.timestamp)


cdef inline bint has_yielded(const Head* head, const Row* row) noexcept nogil:
    """Whether the row is a yielding one, and defeated."""
    return row != NULL and YIELD_MARK <= row.basis < YIELD_MARK | overwritten_at(head)


cdef inline bint has_yielding_rows(const Head* head) noexcept nogil:
    cdef size_t i
    for i in range(head.size):
        if head.rows[i].basis & YIELD_MARK:
            return True
    return False


cdef inline bint may_yield(Keyspace keys) noexcept nogil:
    """Whether other regions write the loaded key, and can all read yielding writes."""
    return keys.lsm.format_version >= YIELDING_MANIFEST_VERSION and keys.is_shared(keys.loaded_key())


cdef inline bint has_shared_sketch(Keyspace keys) noexcept nogil:
    return head_live_kinds(&keys.head) & SKETCH_KINDS != 0 and may_yield(keys)


# Drop a stable delete from the loaded head, as a compaction may have done on other replicas.
cdef void forget_stable_delete(Keyspace keys) noexcept nogil
cdef bint stamps_writes(Keyspace keys) noexcept nogil
# The least basis of a local update of the key with this entry key.
cdef uint64_t stamp_basis(Keyspace keys, Slice entry_key, bint creates) noexcept nogil
# Stamp the local update `dot`, of which `keys.delta` holds only the header.
cdef int stamp_delta(Keyspace keys, Dot dot) noexcept nogil
# Add to the stamp of the finished `keys.delta` how it yields, if it does. `restores`: it writes an expired value back.
cdef int stamp_yielding(Keyspace keys, bint restores) noexcept nogil
# Make the finished `keys.delta` depend on the unstable SET or delete that it follows. A yielding write absorbs the
# updates that it replaces, so an overwrite that defeats it must not be older than those.
cdef int guard_overwrite(Keyspace keys) noexcept nogil

# Before a merge: remove the newly defeated origins' writes from the heads, so that they cannot beat a survivor there.
cdef int defeat_before_delta(Keyspace keys, const Change* change) noexcept nogil
cdef int defeat_before_state(Keyspace keys) noexcept nogil  # the other head is `keys.theirs`
# Likewise within a merge, when `overwritten_at` has risen from `before` to `after`.
cdef int defeat_yielding(Keyspace keys, Head* head, uint64_t before, uint64_t after) noexcept nogil
# After the merge: remove those origins' writes and increments from the elements, and record a delta's basis.
cdef int defeat_after(Keyspace keys, const Change* change) noexcept nogil

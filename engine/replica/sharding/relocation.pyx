"""Switching the placement rule; see relocation.pxd."""

from libc.stdint cimport uint64_t
from libc.stdlib cimport free

from everwrite.crdt.digest cimport (
    LEAF_BITS, LEAVES, DigestKey, digest_key, head_item, leaves_new, sum_add, sum_subtract,
)
from everwrite.crdt.partitions cimport leaf_set_put
from everwrite.crdt.placement cimport PlacementRule
from everwrite.crdt.state cimport SPACE_USER, Head, Sum, head_decode, head_free, head_init
from everwrite.keys.keyspace cimport Keyspace
from everwrite.storage.lsm cimport LsmIterator
from everwrite.util.arguments cimport bytes_slice
from everwrite.util.coding cimport Slice, slice_compare, slice_of
from everwrite.util.status cimport Status, check, fault_corrupt

from everwrite.crdt.database_keys import RECORD_MARK, SCOPE_PINS


cdef int _sum_moves(Keyspace keys, PlacementRule rule, Slice prefix, Sum* changes, bint* displaced) noexcept nogil:
    """Add up what each leaf gains and loses by the heads with a prefix. Returns whether a key moves, or an error."""
    cdef LsmIterator* it = keys.lsm.iterator()
    cdef Head head
    cdef Slice stored, key
    cdef DigestKey place
    cdef Sum item
    cdef uint64_t before, after
    cdef int status, moved = 0
    if it == NULL:
        return Status.ERR_MEMORY
    head_init(&head)
    status = keys.lsm.seek(it, prefix)
    while status == 1:
        stored = keys.lsm.key(it)
        if slice_compare(slice_of(stored.data, min(stored.size, prefix.size)), prefix) != 0:
            break
        key = slice_of(stored.data + 1, stored.size - 1)
        place = digest_key(stored)
        before = keys.placement.position(key, place.first)
        after = rule.position(key, place.first)
        displaced[0] |= after != place.first
        if before != after:
            if head_decode(&head, keys.lsm.value(it)) < 0:
                status = fault_corrupt(b"key state", 0, b"the head of a key can't be decoded")
                break
            item = head_item(&head, place)
            sum_subtract(&changes[before >> (64 - LEAF_BITS)], item)
            sum_add(&changes[after >> (64 - LEAF_BITS)], item)
            moved = 1
        status = keys.lsm.next(it)
    keys.lsm.iterator_free(it)
    head_free(&head)
    return status if status < 0 else moved


cdef bint relocate(Keyspace keys, PlacementRule rule) except -1:
    differing = set(rule.pins) ^ set(keys.placement.pins)
    # Scope pins are added to large stores under load, and concern few keys.
    cdef bint narrow = (rule.bits, rule.name) == (keys.placement.bits, keys.placement.name) and (
        differing <= set(SCOPE_PINS)
    )
    cdef Sum* changes = leaves_new()
    cdef bint displaced = narrow and keys.displaced, moved = False
    cdef Slice prefix
    cdef size_t leaf
    cdef int status
    if changes == NULL:
        raise MemoryError("out of memory for a digest")
    try:
        for each in [*differing, RECORD_MARK] if narrow else [b""]:
            stored = bytes([SPACE_USER]) + each
            prefix = bytes_slice(stored)
            with nogil:
                status = _sum_moves(keys, rule, prefix, changes, &displaced)
            check(status)
            moved |= status == 1
        for leaf in range(LEAVES):
            sum_add(&keys.leaves[leaf], changes[leaf])
    finally:
        free(changes)
    if keys.left.words != NULL:
        # A key that was purged under the old rule can now belong to any leaf.
        leaf_set_put(&keys.left, 0, LEAVES, True)
    keys.placement, keys.displaced = rule, displaced
    return moved

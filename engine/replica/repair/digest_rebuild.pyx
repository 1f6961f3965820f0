"""Recompute a store's Merkle leaves from a full scan, to verify the incrementally maintained ones."""

from libc.stdlib cimport free

from everwrite.crdt.digest cimport digest_key, element_item, head_item, leaves_bytes, leaves_new, no_sum, sum_add
from everwrite.crdt.element_cursor cimport aim_at_elements, walk_element
from everwrite.crdt.state cimport (
    SPACE_USER, Element, Head, Sum, element_free, element_init, head_decode, head_free, head_init, head_is_cleared,
)
from everwrite.keys.keyspace cimport Keyspace
from everwrite.replica.store cimport Store
from everwrite.storage.lsm cimport Lsm, LsmIterator
from everwrite.storage.walk cimport Walk, walk_free, walk_next, walk_prepare
from everwrite.util.coding cimport Buffer, Slice, buffer_free, buffer_init, buffer_slice, put_bytes, put_u8, slice_of
from everwrite.util.status cimport Status, check, fault_corrupt


cdef enum DigestRebuildTuning:
    KEYS_AT_ONCE = 1000          # of a rebuild, before others get the lock


cdef int _sum_elements(Lsm lsm, Walk* walk, Slice key, Head* head, int kind) noexcept nogil:
    """Add the items of all elements of one kind of the key to the head's sum."""
    cdef Element element
    cdef Slice name
    cdef int status = aim_at_elements(walk, lsm, key, head, kind)
    element_init(&element)
    while status >= 0 and (status := walk_next(walk, lsm, &name)) > 0:
        status = walk_element(walk, lsm, &element)
        sum_add(&head.sum, element_item(&element, kind, name))
    element_free(&element)
    return status


cdef int _rebuild_some(Keyspace keyspace, Buffer* start, Sum* leaves) noexcept nogil:
    """Sum up to KEYS_AT_ONCE keys from the entry key in `start` on, and set `start` to the next: 1; 0: at the end."""
    cdef LsmIterator* it = keyspace.lsm.iterator()
    cdef Walk elements
    cdef Head head
    cdef Slice stored
    cdef size_t leaf
    cdef size_t left = DigestRebuildTuning.KEYS_AT_ONCE
    cdef int status = Status.ERR_MEMORY
    cdef int i
    head_init(&head)
    walk_prepare(&elements)
    if it != NULL:
        status = keyspace.lsm.seek(it, buffer_slice(start))
    while status == 1:
        stored = keyspace.lsm.key(it)
        if stored.data[0] != SPACE_USER:
            status = 0
            break
        if left == 0:
            start.size = 0
            status = put_bytes(start, stored.data, stored.size)
            status = status if status < 0 else 1
            break
        left -= 1
        if head_decode(&head, keyspace.lsm.value(it)) < 0:
            status = fault_corrupt(b"key state", 0, b"the head of a key can't be decoded")
            break
        head.sum = no_sum()
        # Of all kinds that have entries: a bounded counter's cells are alive without being counted.
        for i in range(head.collection_count):
            if head_is_cleared(&head, head.collections[i].kind):
                continue
            status = _sum_elements(
                keyspace.lsm, &elements, slice_of(stored.data + 1, stored.size - 1), &head, head.collections[i].kind
            )
            if status < 0:
                break
        if status < 0:
            break
        leaf = keyspace.placement.leaf(slice_of(stored.data + 1, stored.size - 1))
        sum_add(&leaves[leaf], head_item(&head, digest_key(stored)))
        status = keyspace.lsm.next(it)
    if it != NULL:
        keyspace.lsm.iterator_free(it)
    walk_free(&elements, keyspace.lsm)
    head_free(&head)
    return status


def rebuild(Store store not None):
    """The leaves of `store` from a scan of all heads and elements: what `Store.digest_leaves` must equal.

    Returns bytes, 16 a leaf. Others may use the store meanwhile, but what they write may count or not.
    Raises CorruptionError when an entry can't be decoded.
    """
    cdef Sum* leaves = leaves_new()
    cdef Buffer start
    cdef int status = 1
    buffer_init(&start)
    if leaves == NULL or put_u8(&start, SPACE_USER) != 0:
        free(leaves)
        raise MemoryError("out of memory for a digest")
    try:
        while status == 1:
            with nogil:
                store.lock()
                status = _rebuild_some(store.keyspace, &start, leaves)
                store.unlock()
        check(status)
        return leaves_bytes(leaves)
    finally:
        free(leaves)
        buffer_free(&start)

"""The count of expired keys; see expired_tally.pxd."""

from libc.stdint cimport int64_t
from libc.string cimport memset

from everwrite.crdt.databases cimport reserved_range_of
from everwrite.crdt.state cimport SPACE_USER, head_count, head_deadline, head_kind, put_expiry_key
from everwrite.crdt.visibility cimport live_elements_view
from everwrite.keys.ttl.expiry cimport expiry_iterator, indexed_expiry, indexed_key
from everwrite.keys.keyspace cimport Keyspace
from everwrite.storage.lsm cimport LsmIterator
from everwrite.storage.walk cimport Walk, walk_free, walk_next
from everwrite.util.coding cimport Slice, buffer_slice, put_bytes, put_u8, slice_compare


cdef void tally_reset(Keyspace keys) noexcept nogil:
    memset(&keys.tally.totals, 0, sizeof(keys.tally.totals))
    keys.tally.next_ms = keys.tally.next_key.size = 0


cdef void tally_head(Keyspace keys, int sign) noexcept nogil:
    cdef int64_t deadline = head_deadline(&keys.head)
    cdef Slice key = keys.loaded_key(), edge = buffer_slice(&keys.tally.next_key)
    cdef int i, number = reserved_range_of(key)
    if not 0 < deadline <= keys.tally.next_ms or keys.key.data[0] != SPACE_USER or not head_kind(&keys.head):
        return
    if deadline == keys.tally.next_ms and (edge.size == 0 or slice_compare(key, edge) >= 0):
        return
    if number:      # not a record of EW.ONCE
        keys.tally.totals.keys[max(number, 0)] += sign
    keys.tally.totals.bytes += sign * <int64_t>key.size
    if keys.head.has_register and not keys.head.tombstone:
        keys.tally.totals.bytes += sign * <int64_t>keys.head.value.size
    for i in range(keys.head.collection_count):
        keys.tally.totals.elements += sign * <int64_t>keys.head.collections[i].count


cdef void _sample_element_size(Keyspace keys) noexcept nogil:
    cdef Walk walk
    cdef Slice name
    cdef double size, count = head_count(&keys.head, head_kind(&keys.head))
    cdef int status
    if count == 0:
        return
    status = keys.walk_elements(head_kind(&keys.head), &walk)
    walk.now_ms = live_elements_view(head_kind(&keys.head))
    if status >= 0 and walk_next(&walk, keys.lsm, &name) > 0:
        size = walk.prefix.size + name.size + (walk.record.value if walk.in_run else keys.lsm.value(walk.it)).size
        # Collections that have been removed must not outweigh those that wait now.
        keys.tally.sampled = max(count, min(keys.tally.sampled + count, <double>keys.tally.totals.elements))
        keys.tally.element_bytes += (size - keys.tally.element_bytes) * count / keys.tally.sampled
    walk_free(&walk, keys.lsm)


cdef int tally_advance(Keyspace keys, int limit) noexcept nogil:
    cdef LsmIterator* it
    cdef Slice key
    cdef int64_t deadline, now = keys.clock.now_ms()
    cdef int status, looked = 0
    if keys.atomic or keys.errors.failed:
        return 0
    if keys.tally.next_ms > now + (keys.tally.next_key.size == 0):
        tally_reset(keys)       # the clock was set back
    if keys.first_deadline > now:
        return 0
    if keys.first_deadline > keys.tally.next_ms:
        keys.tally.next_ms, keys.tally.next_key.size = keys.first_deadline, 0
    it = expiry_iterator(keys)
    if it == NULL:
        return 0
    status = put_expiry_key(&keys.expiry_key, keys.tally.next_ms, buffer_slice(&keys.tally.next_key))
    status = -1 if status else keys.lsm.seek(it, buffer_slice(&keys.expiry_key))
    # A read error only pauses the count: reads of the key and the scrub report it.
    while status >= 0 and looked < limit:
        deadline = indexed_expiry(keys.lsm.key(it)) if status else 0
        if not 0 < deadline <= now:
            keys.tally.next_ms, keys.tally.next_key.size = now + 1, 0
            break
        if keys.load(SPACE_USER, indexed_key(keys.lsm.key(it))) < 0:
            break
        key = keys.loaded_key()
        keys.tally.next_ms, keys.tally.next_key.size = deadline, 0
        if put_bytes(&keys.tally.next_key, key.data, key.size) or put_u8(&keys.tally.next_key, 0):
            tally_reset(keys)
            break
        if head_deadline(&keys.head) == deadline:       # the index has the TTLs of fields, too
            tally_head(keys, 1)
            _sample_element_size(keys)
        looked += 1
        status = keys.lsm.next(it)
    keys.lsm.iterator_free(it)
    return looked

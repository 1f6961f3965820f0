"""A store that holds some partitions only: what it lacks, and how it lets go of them.

To have nothing of a key means that it was deleted, once `applied` or the horizon covers what others have of it. In a
partition that came to this store later, or that it has left, it means nothing: neither counts there, until the
partition is said to be filled.
"""

from libc.stdint cimport int64_t
from libc.string cimport memcmp

from everwrite.crdt.digest cimport LEAF_BITS, DigestKey, digest_key, head_item, no_sum
from everwrite.crdt.partitions cimport PartitionSet, leaf_set_has, leaf_set_put
from everwrite.crdt.state cimport (
    SPACE_ELEMENT, SPACE_EXPIRY, SPACE_FIELD_EXPIRY, SPACE_USER, collection_key, head_deadline, head_kind,
    head_partial_deadline,
)
from everwrite.keys.changes.key_changes cimport KeyChange
from everwrite.keys.keyspace cimport Keyspace
from everwrite.keys.merge cimport index_expiry
from everwrite.keys.ttl.expired_tally cimport tally_head
from everwrite.storage.lsm cimport LsmIterator
from everwrite.util.coding cimport (
    Buffer, Reader, Slice, buffer_free, buffer_init, buffer_slice, get_slice, put_slice, reader_left, reader_of,
)
from everwrite.util.status cimport Status


cdef int mark_partitions(Keyspace keys, int what, int bits, Slice bitmap) noexcept nogil:
    cdef size_t width
    cdef size_t partition
    if what > Holding.LEFT or bits > LEAF_BITS or bitmap.size != (<size_t>1 << bits) + 7 >> 3:
        return Status.ERR_DECODE
    keys.selective = True
    keys.marked_at = keys.log.wal.end
    width = <size_t>1 << (LEAF_BITS - bits)
    for partition in range(<size_t>1 << bits):
        if bitmap.data[partition >> 3] >> (partition & 7) & 1:
            if leaf_set_put(&keys.unfilled, partition * width, width, what != Holding.FILLED) < 0:
                return Status.ERR_MEMORY
            if what == Holding.LEFT and leaf_set_put(&keys.left, partition * width, width, True) < 0:
                return Status.ERR_MEMORY
    return Status.OK


cdef int put_purged_key(Buffer* frame, Slice key) noexcept nogil:
    return put_slice(frame, key) | (put_slice(frame, key) if key.size == 0 else 0)


cdef int next_purged_key(Reader* r, Slice* key) noexcept nogil:
    if not reader_left(r):
        return 0
    key[0] = get_slice(r)
    if r.failed:
        return Status.ERR_DECODE
    # The empty key is written twice. Releases up to 0.3 wrote it once and stopped purging there, and their later
    # changes may build on the keys that stayed.
    return key.size > 0 or (reader_left(r) > 0 and get_slice(r).size == 0 and not r.failed)


cdef int forget_keys(Keyspace keys, Slice names) noexcept nogil:
    cdef Reader r = reader_of(names)
    cdef Slice key
    cdef int status = Status.OK
    while status >= 0 and (status := next_purged_key(&r, &key)) > 0:
        status = forget_key(keys, key)
    return status


cdef int forget_key(Keyspace keys, Slice key) noexcept nogil:
    cdef DigestKey place
    cdef Buffer prefix
    cdef int64_t deadline
    cdef int kind
    cdef int space
    cdef KeyChange gone = KeyChange(keys.log.wal.end, 0, 0, 0, 0, 0, 0, 0)
    cdef int status = keys.load(SPACE_USER, key)
    if status <= 0:
        return status
    kind = head_kind(&keys.head)
    deadline = head_deadline(&keys.head)
    place = digest_key(buffer_slice(&keys.key))
    if deadline:
        status = index_expiry(keys, key, deadline, 0, 0)
    if status >= 0 and head_partial_deadline(&keys.head):
        status = index_expiry(keys, key, head_partial_deadline(&keys.head), 0, 0)
    buffer_init(&prefix)
    for space in range(SPACE_ELEMENT, SPACE_FIELD_EXPIRY + 1):
        # Of a head without collections nothing else has entries.
        if status >= 0 and keys.head.collection_count and space != SPACE_EXPIRY:
            status = collection_key(&prefix, space, key)
            if status == 0:
                status = _forget_entries(keys, &prefix)
    buffer_free(&prefix)
    if status >= 0:
        status = keys.lsm.remove(buffer_slice(&keys.key))
    if status < 0:
        return keys.errors.fail(status)
    keys.replace_head(key, keys.placement.leaf(key), head_item(&keys.head, place), no_sum(), -1 if kind else 0)
    tally_head(keys, -1)
    keys.changes.append(key, &gone)
    return 1


cdef int _forget_entries(Keyspace keys, Buffer* prefix) noexcept nogil:
    cdef LsmIterator* it = keys.lsm.iterator()
    cdef Slice stored
    cdef int status
    if it == NULL:
        return Status.ERR_MEMORY
    status = keys.lsm.seek(it, buffer_slice(prefix))
    while status == 1:
        stored = keys.lsm.key(it)
        if stored.size < prefix.size or memcmp(stored.data, prefix.data, prefix.size) != 0:
            break
        status = keys.lsm.remove(stored)
        if status >= 0:
            status = keys.lsm.next(it)
    keys.lsm.iterator_free(it)
    return status if status < 0 else Status.OK


cdef object unfilled_partitions(Keyspace keys, int bits):
    cdef size_t leaf
    bitmap = bytearray(len(PartitionSet(bytes((1 << bits) + 7 >> 3), bits).bitmap))
    with nogil:
        keys.lock()
    for leaf in range(<size_t>1 << LEAF_BITS if keys.unfilled.words != NULL else 0):
        if leaf_set_has(&keys.unfilled, leaf):
            bitmap[leaf >> (LEAF_BITS - bits) >> 3] |= 1 << (leaf >> (LEAF_BITS - bits) & 7)
    keys.unlock()
    return bytes(bitmap)

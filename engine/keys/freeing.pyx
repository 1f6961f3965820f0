"""Deferred clears; see freeing.pxd."""

from libc.stdint cimport INT64_MAX, int64_t, uint8_t

from everwrite.crdt.clock cimport Dot
from everwrite.crdt.digest cimport no_sum
from everwrite.crdt.join cimport Seen, seen_covers
from everwrite.crdt.state cimport (
    KINDS_WITH_ROWS, LEVELS_CLEARED, SPACE_ELEMENT, SPACE_FREEING, SPACE_ORDER, SPACE_USER, Collection, ContextWalk,
    Kind, collection_key, context_next, context_walk, element_decode, head_collection, head_count, head_encode,
    head_find, head_is_cleared,
)
from everwrite.keys.keyspace cimport Keyspace
from everwrite.storage.lsm cimport Pin, pin_init, pin_release
from everwrite.storage.walk cimport Walk, walk_free, walk_init, walk_next
from everwrite.util.coding cimport Buffer, Slice, buffer_free, buffer_init, buffer_slice, put_bytes, put_u8, slice_of
from everwrite.util.status cimport Status, fault_corrupt

cdef enum:
    DEFERRED_KINDS = 1 << Kind.KIND_SET | 1 << Kind.KIND_MAP | 1 << Kind.KIND_SORTED_SET | 1 << Kind.KIND_SEQUENCE


cdef int _put_task_key(Buffer* into, Slice key, int kind) noexcept nogil:
    into.size = 0
    if put_u8(into, SPACE_FREEING) | put_u8(into, <uint8_t>kind) | put_bytes(into, key.data, key.size):
        return Status.ERR_MEMORY
    return Status.OK


cdef bint _covers_context(Keyspace keys, int kind, const Seen* seen) noexcept nogil:
    """Whether the head alone shows that a clear covers every write of a collection."""
    cdef ContextWalk walk = context_walk(&keys.head, &keys.horizon)
    cdef Dot dot
    if keys.background() != &keys.horizon:
        return False    # the rows may not cover the elements
    while context_next(&walk, &dot):
        dot.timestamp = min(dot.timestamp, head_find(&keys.head, kind).newest.timestamp)
        if not seen_covers(seen, dot):
            return False
    return True


cdef int _covers_elements(Keyspace keys, int kind, const Seen* seen) noexcept nogil:
    """Whether a clear leaves no entry: it covers every write, and no element has counter rows. 1, 0, or an error."""
    cdef Walk walk
    cdef Slice name
    cdef size_t i
    cdef bint covers = True
    cdef int status = keys.walk_elements(kind, &walk)
    while status >= 0 and covers:
        status = walk_next(&walk, keys.lsm, &name)
        if status <= 0:
            break
        if element_decode(&keys.element, keys.lsm.value(walk.it)) < 0:
            status = fault_corrupt(b"key state", 0, b"an element can't be decoded")
            break
        covers = keys.element.row_count == 0
        for i in range(keys.element.size):
            covers &= seen_covers(seen, keys.element.dots[i].dot)
    walk_free(&walk, keys.lsm)
    return status if status < 0 else covers


cdef int defer_clear(Keyspace keys, int kind, const Seen* seen) noexcept nogil:
    cdef Collection* held
    cdef Buffer task
    cdef int i, status = 1
    if not (keys.defers_clears and DEFERRED_KINDS >> kind & 1) or head_count(&keys.head, kind) < DEFERRED_ELEMENTS_MIN:
        return 0
    for i in range(keys.head.collection_count):
        if keys.head.collections[i].kind != kind and keys.head.collections[i].count:
            return 0    # the head has one checksum for the elements of all kinds
    if KINDS_WITH_ROWS >> kind & 1 or not _covers_context(keys, kind, seen):
        status = _covers_elements(keys, kind, seen)
    if status <= 0:
        return status
    buffer_init(&task)
    status = _put_task_key(&task, keys.loaded_key(), kind)
    if status == Status.OK:
        status = keys.lsm.put(buffer_slice(&task), slice_of(NULL, 0))
    buffer_free(&task)
    if status < 0:
        return status
    held = head_collection(&keys.head, kind)
    held.count, held.levels = 0, LEVELS_CLEARED
    keys.head.sum = no_sum()
    keys.all_freed = False
    return 1


cdef int64_t _free_space(Keyspace keys, int space, int kind, Buffer* position, int64_t limit) noexcept nogil:
    """Remove up to `limit` entries of the loaded key in a space, from the entry key `position` on, and advance that."""
    cdef Walk walk
    cdef Slice rest
    cdef int64_t freed = 0
    cdef int status = walk_init(&walk, keys.lsm) | collection_key(&walk.prefix, space, keys.loaded_key())
    if space == SPACE_ELEMENT:
        status |= put_u8(&walk.prefix, <uint8_t>kind)
    rest = buffer_slice(position if position.size and position.data[0] == space else &walk.prefix)
    status = Status.ERR_MEMORY if status | put_bytes(&walk.edge, rest.data, rest.size) else Status.OK
    while status >= 0 and freed < limit:
        status = walk_next(&walk, keys.lsm, &rest)
        if status <= 0:
            break
        rest, position.size = keys.lsm.key(walk.it), 0
        status = Status.ERR_MEMORY if put_bytes(position, rest.data, rest.size) else keys.lsm.remove(rest)
        freed += 1
    walk_free(&walk, keys.lsm)
    return status if status < 0 else freed


cdef int64_t _free_collection(Keyspace keys, int kind, int64_t limit) noexcept nogil:
    """Free up to `limit` entries of the loaded key's cleared collection. With fewer it is done, and loses its mark."""
    cdef Buffer task, position
    cdef Pin pin
    cdef Slice stored
    cdef int64_t freed = 0, status
    buffer_init(&task)
    buffer_init(&position)
    pin_init(&pin)
    status = _put_task_key(&task, keys.loaded_key(), kind)
    if status == Status.OK:
        # The task holds the last entry key that was freed, so that no step passes over the deletion markers of others.
        status = keys.lsm.get(buffer_slice(&task), &pin, &stored)
    if status == 1 and put_bytes(&position, stored.data, stored.size):
        status = Status.ERR_MEMORY
    pin_release(&pin)
    if status >= 0 and not (position.size and position.data[0] == SPACE_ORDER):
        status = freed = _free_space(keys, SPACE_ELEMENT, kind, &position, limit)
    if 0 <= status and freed < limit and kind == Kind.KIND_SORTED_SET:
        status = _free_space(keys, SPACE_ORDER, kind, &position, limit - freed)
        freed += status
    if status >= 0 and freed < limit:
        head_collection(&keys.head, kind).levels = 0
        status = keys.lsm.remove(buffer_slice(&task))
    elif status >= 0:
        status = keys.lsm.put(buffer_slice(&task), buffer_slice(&position))
    buffer_free(&task)
    buffer_free(&position)
    return status if status < 0 else freed


cdef int finish_clear(Keyspace keys, int kind) noexcept nogil:
    return <int>min(_free_collection(keys, kind, INT64_MAX), 0)


cdef int _run_task(Keyspace keys, Slice task, int limit) noexcept nogil:
    """Go on with the collection that an entry key of SPACE_FREEING names. Returns the work done, or an error."""
    cdef int kind = task.data[1]
    cdef int freed, status = keys.load(SPACE_USER, slice_of(task.data + 2, task.size - 2))
    if status < 0:
        return status
    if not head_is_cleared(&keys.head, kind):
        # The key has been purged with its partition.
        return min(keys.lsm.remove(task), 0) or 1
    status = freed = <int>_free_collection(keys, kind, limit)
    if 0 <= freed < limit:
        keys.encoded.size = 0
        status = head_encode(&keys.head, &keys.encoded)
        if status >= 0:
            status = keys.lsm.put(buffer_slice(&keys.key), buffer_slice(&keys.encoded))
    return status if status < 0 else max(freed, 1)


cdef int op_free(Keyspace keys, int limit) noexcept nogil:
    cdef Walk walk
    cdef Slice rest
    cdef int done = 0, status
    if keys.errors.failed or keys.errors.refused:
        return 0
    status = walk_init(&walk, keys.lsm) | put_u8(&walk.prefix, SPACE_FREEING) | put_u8(&walk.edge, SPACE_FREEING)
    status = Status.ERR_MEMORY if status else Status.OK
    while status >= 0 and done < limit:
        status = walk_next(&walk, keys.lsm, &rest)
        if status <= 0:
            keys.all_freed = status == 0
            break
        status = _run_task(keys, keys.lsm.key(walk.it), limit - done)
        done += status
    walk_free(&walk, keys.lsm)
    return keys.errors.fail(status) if status < 0 else done

"""Iteration over elements and keys; see scans.pxd."""

from libc.stdint cimport int64_t, uint8_t, uint64_t
from libc.stdlib cimport free

from everwrite.crdt.element_cursor cimport walk_element
from everwrite.crdt.kind_traits cimport TRAITS
from everwrite.crdt.state cimport (
    SPACE_USER, element_free, element_init, element_live, head_decode, head_expired, head_free, head_init,
    put_entry_key, show_element,
)
from everwrite.crdt.ttl.expired_fields cimport next_visible_field
from everwrite.crdt.ttl.field_expiry cimport fields_due
from everwrite.crdt.visibility cimport live_elements_view
from everwrite.keys.keyspace cimport Keyspace
from everwrite.storage.dead_runs cimport DeadRun, dead_run_end, dead_run_extend, dead_run_init
from everwrite.storage.walk cimport walk_free, walk_init, walk_next
from everwrite.util.coding cimport Slice, buffer_free, buffer_slice, empty_slice, malloc_zeroed, put_bytes, slice_of
from everwrite.util.status cimport Status, fault_corrupt


cdef int elements_open(Keyspace keys, Slice key, int kind, Elements** it) noexcept nogil:
    return elements_open_from(keys, key, kind, empty_slice(), it)


cdef int elements_open_from(Keyspace keys, Slice key, int kind, Slice start, Elements** it) noexcept nogil:
    cdef int failed
    cdef int status = keys.begin_as(key, kind)
    it[0] = NULL
    if status <= 0:
        return status
    it[0] = <Elements*>malloc_zeroed(sizeof(Elements))
    if it[0] == NULL:
        return Status.ERR_MEMORY
    element_init(&it[0].element)
    failed = keys.walk_elements(kind, &it[0].walk) or put_bytes(&it[0].walk.edge, start.data, start.size)
    it[0].walk.now_ms = live_elements_view(kind)
    if TRAITS[kind].expiring and keys.head.field_deadline and fields_due(&keys.head, keys.field_time()):
        it[0].expired_ms = keys.field_time()
        failed |= put_bytes(&it[0].key, key.data, key.size)
    if failed:
        elements_close(keys, it[0])
        it[0] = NULL
        return Status.ERR_MEMORY
    return 1


cdef int elements_next(Keyspace keys, Elements* it, Slice* name, Slice* value) noexcept nogil:
    cdef int64_t found
    cdef int status
    if it.expired_ms:
        found = next_visible_field(keys.lsm, buffer_slice(&it.key), &it.walk, it.expired_ms, name, &it.element)
        return <int>found if found <= 0 else show_element(&it.element, it.text, value)
    while True:
        status = walk_next(&it.walk, keys.lsm, name)
        if status <= 0:
            return status
        if walk_element(&it.walk, keys.lsm, &it.element) < 0:
            return fault_corrupt(b"key state", 0, b"an element can't be decoded")
        if element_live(&it.element):
            return show_element(&it.element, it.text, value)


cdef void elements_close(Keyspace keys, Elements* it) noexcept nogil:
    if it != NULL:
        walk_free(&it.walk, keys.lsm)
        element_free(&it.element)
        buffer_free(&it.key)
        free(it)


cdef Keys* key_scan_open(Keyspace keys, Slice start) noexcept nogil:
    cdef int failed
    cdef Keys* it = <Keys*>malloc_zeroed(sizeof(Keys))
    if it == NULL:
        return NULL
    head_init(&it.head)
    keys.field_time()   # read first, so that it is not later than the time of the walk
    it.now = keys.clock.now_ms()
    failed = walk_init(&it.walk, keys.lsm)
    it.walk.now_ms = it.now
    failed |= put_entry_key(&it.walk.prefix, SPACE_USER, empty_slice())
    failed |= put_entry_key(&it.walk.edge, SPACE_USER, start)
    if failed:
        key_scan_close(keys, it)
        return NULL
    return it


cdef int key_scan_seek(Keys* it, Slice start) noexcept nogil:
    it.walk.started = it.walk.reverse = it.walk.beyond_edge = False
    it.looked = 0
    return put_entry_key(&it.walk.edge, SPACE_USER, start)


cdef int key_scan_next(Keyspace keys, Keys* it, Slice* key, int* kind) noexcept nogil:
    cdef uint8_t space = SPACE_USER
    cdef DeadRun run
    if keys.errors.failed:
        return Status.ERR_FAILED
    dead_run_init(&run, slice_of(&space, 1), it.walk.now_ms)
    cdef int status = _next_visible_key(keys, it, &run, key, kind)
    if run.steps:
        dead_run_end(&run, keys.lsm.dead_ranges, status, key)
    return status


cdef int _next_visible_key(Keyspace keys, Keys* it, DeadRun* run, Slice* key, int* kind) noexcept nogil:
    cdef uint64_t skipped_before
    cdef int status
    while True:
        skipped_before = keys.lsm.dead_visited
        status = walk_next(&it.walk, keys.lsm, key)
        if status <= 0:
            return status
        it.looked += max(keys.lsm.dead_visited - skipped_before, <uint64_t>1)
        if head_decode(&it.head, keys.lsm.value(it.walk.it)) < 0:
            return fault_corrupt(b"key state", 0, b"the head of a key can't be decoded")
        kind[0] = keys.kind_of(key[0], &it.head)
        if kind[0] < 0:
            return kind[0]
        if kind[0] and not head_expired(&it.head, it.now):
            return 1
        if it.looks_max and it.looked >= it.looks_max:
            return 2
        if it.head.field_deadline and keys.field_time() <= it.walk.now_ms:
            # All fields have expired. An update of any of them rewrites the head, which splits the range.
            keys.lsm.dead_visited += 1
            if dead_run_extend(run, keys.lsm.dead_ranges, &it.walk, key[0]) < 0:
                return Status.ERR_MEMORY


cdef void key_scan_close(Keyspace keys, Keys* it) noexcept nogil:
    if it != NULL:
        walk_free(&it.walk, keys.lsm)
        head_free(&it.head)
        free(it)

"""The step tracker of transactions and scripts; see steps.pxd."""

from libc.stdint cimport uint64_t
from libc.stdlib cimport calloc, free

from everwrite.crdt.state cimport KIND_BITS, Head, Row, head_count, row_live, rows_find
from everwrite.keys.generic cimport op_clear
from everwrite.keys.increment_hints cimport find_increments, lacks_increments
from everwrite.keys.keyspace cimport Keyspace
from everwrite.keys.replacements cimport op_end_replacement
from everwrite.replica.rewriting cimport Content, content_free, content_init, op_create, op_read_content
from everwrite.replica.store cimport Store
from everwrite.util.coding cimport Buffer, Slice, buffer_free, buffer_init, put_bytes, slice_of
from everwrite.util.hashing cimport hash64
from everwrite.util.status cimport Status

cdef extern from *:
    """
    static __thread void* ew_steps;
    """
    void* ew_steps      # this thread's `Steps`; NULL outside a tracked group

cdef extern from "<search.h>" nogil:
    ctypedef int (*TreeOrder)(const void*, const void*) noexcept nogil
    void* tsearch(const void* item, void** root, TreeOrder order)
    void* tfind(const void* item, void** root, TreeOrder order)
    void* tdelete(const void* item, void** root, TreeOrder order)


cdef struct Deletion:
    uint64_t after      # the replacement has this store's later updates of the key
    uint64_t noted      # the store's last timestamp after the command
    bint replaces       # the command has replaced the key, and not only deleted it
    size_t start        # the key's offset in `Steps.names`
    size_t size         # the key's length


cdef struct Steps:
    void* reads         # a `tsearch` tree whose items are no pointers, but the hashes of the keys that were read
    Buffer deletions    # an array of `Deletion`, oldest first
    Buffer names        # the deleted keys, concatenated
    bint failed         # a read or a deletion was lost for lack of memory, so the group must not commit


cdef void steps_begin(Keyspace keys) noexcept nogil:
    global ew_steps
    # If this allocation fails, the group is not tracked, and each of its commands merges on its own.
    cdef Steps* steps = <Steps*>calloc(1, sizeof(Steps)) if keys.has_other_regions else NULL
    if steps != NULL:
        buffer_init(&steps.deletions)
        buffer_init(&steps.names)
    ew_steps = steps


cdef int steps_end(Store store, bint commits) noexcept nogil:
    global ew_steps
    cdef Steps* steps = <Steps*>ew_steps
    cdef int status = Status.OK
    if steps == NULL:
        return Status.OK
    ew_steps = NULL
    if commits:
        status = Status.ERR_MEMORY if steps.failed else _end_refills(store, steps)
    while steps.reads != NULL:
        tdelete((<void**>steps.reads)[0], &steps.reads, _compare_hashes)
    buffer_free(&steps.deletions)
    buffer_free(&steps.names)
    free(steps)
    return min(status, 0)


cdef int _end_refills(Store store, const Steps* steps) noexcept nogil:
    cdef const Deletion* deletion
    cdef size_t left = steps.deletions.size // sizeof(Deletion)
    cdef int status = Status.OK
    # Newest first: a key's replacement begins at its last delete, and `_end_refill` then skips the earlier ones.
    while left and status >= 0:
        left -= 1
        deletion = <const Deletion*>steps.deletions.data + left
        status = _end_refill(store, slice_of(steps.names.data + deletion.start, deletion.size), deletion)
    return status


cdef int _end_refill(Store store, Slice key, const Deletion* deletion) noexcept nogil:
    cdef uint64_t after = deletion.after, origin = store.keyspace.own_origin
    cdef Content content
    cdef int status = store.keyspace.begin(key)
    cdef const Head* head = &store.keyspace.head
    if status < 0 or (head.replacement.dot.origin == origin and head.replacement.dot.timestamp > after):
        return min(status, 0)
    # Of concurrent winning deletes, the newer one already keeps only its own region's writes.
    if not deletion.replaces and (status == 0 or store.keyspace.delete_wins(key)):
        return Status.OK
    # Increments and bit writes would survive if the replacement loses, so the key is written again with plain values.
    cdef const Row* own = rows_find(head.rows, head.size, origin)
    if status and not (head_count(head, KIND_BITS) or (own != NULL and row_live(own))):
        status = 0 if lacks_increments(store.keyspace) else find_increments(store.keyspace)
    content_init(&content)
    if status > 0 and (status := op_read_content(store, key, False, &content)) > 0:
        after = store.keyspace.last_timestamp()
        status = min(op_clear(store.keyspace, key), 0) or op_create(store, key, &content)
    content_free(&content)
    return min(status, 0) or op_end_replacement(store.keyspace, key, after)


cdef bint has_steps() noexcept nogil:
    return ew_steps != NULL


cdef int _compare_hashes(const void* left, const void* right) noexcept nogil:
    return (<size_t>left > <size_t>right) - (<size_t>left < <size_t>right)


cdef void note_read(Slice key) noexcept nogil:
    cdef Steps* steps = <Steps*>ew_steps
    if steps != NULL and tsearch(<void*>hash64(key, 0), &steps.reads, _compare_hashes) == NULL:
        steps.failed = True


cdef bint was_read(Slice key) noexcept nogil:
    cdef Steps* steps = <Steps*>ew_steps
    return steps != NULL and tfind(<void*>hash64(key, 0), &steps.reads, _compare_hashes) != NULL


cdef void note_deletion(Keyspace keys, Slice key, uint64_t after, bint replaces) noexcept nogil:
    cdef Steps* steps = <Steps*>ew_steps
    cdef Deletion deletion
    if steps != NULL and keys.is_shared(key):
        deletion = Deletion(after, keys.last_timestamp(), replaces, steps.names.size, key.size)
        if put_bytes(&steps.names, key.data, key.size) or put_bytes(&steps.deletions, &deletion, sizeof(Deletion)):
            steps.failed = True


cdef void forget_undone_deletions(Keyspace keys) noexcept nogil:
    cdef Steps* steps = <Steps*>ew_steps
    while steps != NULL and steps.deletions.size:
        if (<const Deletion*>(steps.deletions.data + steps.deletions.size) - 1).noted <= keys.last_timestamp():
            break
        steps.deletions.size -= sizeof(Deletion)

"""The step tracker of transactions and scripts; see steps.pxd."""

from libc.stdint cimport uint64_t
from libc.stdlib cimport calloc, free

from everwrite.keys.keyspace cimport Keyspace
from everwrite.keys.replacements cimport op_end_refill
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


cdef int steps_end(Keyspace keys, bint commits) noexcept nogil:
    global ew_steps
    cdef Steps* steps = <Steps*>ew_steps
    cdef int status = Status.OK
    if steps == NULL:
        return Status.OK
    ew_steps = NULL
    if commits:
        status = Status.ERR_MEMORY if steps.failed else _end_refills(keys, steps)
    while steps.reads != NULL:
        tdelete((<void**>steps.reads)[0], &steps.reads, _compare_hashes)
    buffer_free(&steps.deletions)
    buffer_free(&steps.names)
    free(steps)
    return min(status, 0)


cdef int _end_refills(Keyspace keys, const Steps* steps) noexcept nogil:
    cdef const Deletion* deletion
    cdef Slice key
    cdef size_t left = steps.deletions.size // sizeof(Deletion)
    cdef int status = Status.OK
    # Newest first: a key's replacement begins at its last delete, and `op_end_refill` then skips the earlier ones.
    while left and status >= 0:
        left -= 1
        deletion = <const Deletion*>steps.deletions.data + left
        key = slice_of(steps.names.data + deletion.start, deletion.size)
        status = op_end_refill(keys, key, deletion.after, deletion.replaces)
    return status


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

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

cdef enum:
    STEP_MARKS_MIN = 32     # the first capacity of `marks`


cdef struct Deletion:
    uint64_t after      # the store's last timestamp after the delete
    size_t start        # the key's offset in `Steps.names`
    size_t size         # the key's length


cdef struct Steps:
    # The hashes of the keys that were read, in a table with linear probing.
    uint64_t* marks     # 0 is a free slot
    size_t capacity     # 0 or a power of two
    size_t count        # the used slots; at most half of `capacity`
    Buffer deletions    # an array of `Deletion`, oldest first
    Buffer names        # the deleted keys, concatenated
    bint failed         # a mark or a deletion was lost for lack of memory, so the group must not commit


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
    free(steps.marks)
    buffer_free(&steps.deletions)
    buffer_free(&steps.names)
    free(steps)
    return min(status, 0)


cdef int _end_refills(Keyspace keys, const Steps* steps) noexcept nogil:
    cdef const Deletion* deletion
    cdef size_t left = steps.deletions.size // sizeof(Deletion)
    cdef int status = Status.OK
    # Newest first: a key's replacement begins at its last delete, and `op_end_refill` then skips the earlier ones.
    while left and status >= 0:
        left -= 1
        deletion = <const Deletion*>steps.deletions.data + left
        status = op_end_refill(keys, slice_of(steps.names.data + deletion.start, deletion.size), deletion.after)
    return status


cdef bint has_steps() noexcept nogil:
    return ew_steps != NULL


cdef inline uint64_t _mark_of(Slice key) noexcept nogil:
    return hash64(key, 0) | <uint64_t>1 << 63


cdef uint64_t* _step_mark(const Steps* steps, uint64_t mark) noexcept nogil:
    """The slot that holds `mark`, or the free slot where it belongs."""
    cdef size_t at = mark & (steps.capacity - 1)
    while steps.marks[at] and steps.marks[at] != mark:
        at = (at + 1) & (steps.capacity - 1)
    return &steps.marks[at]


cdef bint _grow_marks(Steps* steps) noexcept nogil:
    cdef uint64_t* old = steps.marks
    cdef size_t i, old_capacity = steps.capacity, capacity = max(2 * old_capacity, <size_t>STEP_MARKS_MIN)
    cdef uint64_t* marks = <uint64_t*>calloc(capacity, sizeof(uint64_t))
    if marks == NULL:
        return False
    steps.marks, steps.capacity = marks, capacity
    for i in range(old_capacity):
        if old[i]:
            _step_mark(steps, old[i])[0] = old[i]
    free(old)
    return True


cdef void note_read(Slice key) noexcept nogil:
    cdef Steps* steps = <Steps*>ew_steps
    if steps == NULL:
        return
    if 2 * steps.count >= steps.capacity and not _grow_marks(steps):
        steps.failed = True
        return
    cdef uint64_t mark = _mark_of(key)
    cdef uint64_t* slot = _step_mark(steps, mark)
    steps.count += slot[0] == 0
    slot[0] = mark


cdef bint was_read(Slice key) noexcept nogil:
    cdef const Steps* steps = <const Steps*>ew_steps
    return steps != NULL and steps.count != 0 and _step_mark(steps, _mark_of(key))[0] != 0


cdef void note_deletion(Keyspace keys, Slice key) noexcept nogil:
    cdef Steps* steps = <Steps*>ew_steps
    cdef Deletion deletion
    if steps != NULL and keys.is_shared(key):
        deletion = Deletion(keys.last_timestamp(), steps.names.size, key.size)
        if put_bytes(&steps.names, key.data, key.size) or put_bytes(&steps.deletions, &deletion, sizeof(Deletion)):
            steps.failed = True


cdef void forget_undone_deletions(Keyspace keys) noexcept nogil:
    cdef Steps* steps = <Steps*>ew_steps
    while steps != NULL and steps.deletions.size:
        if (<const Deletion*>(steps.deletions.data + steps.deletions.size) - 1).after <= keys.last_timestamp():
            break
        steps.deletions.size -= sizeof(Deletion)

"""Python bindings of the operations on sorted sets."""

from libc.stdint cimport int64_t, uint64_t
from libc.stdlib cimport free, malloc

from everwrite.bindings.access cimport FAR_APART, borrowed, sliced
from everwrite.crdt.state cimport KIND_SORTED_SET, head_count
from everwrite.keys.collections cimport op_remove_elements
from everwrite.replica.store cimport Store
from everwrite.types.sorted_sets.sorted_sets cimport (
    SCORE_GREATER, SCORE_LESS, SCORE_NEW, SCORE_OLD, MemberRange, Members, Selection, all_members, members_close,
    members_next, members_open, op_sorted_set_add, op_sorted_set_at, op_sorted_set_count_range,
    op_sorted_set_increment, op_sorted_set_rank, op_sorted_set_score, op_sorted_set_select,
)
from everwrite.util.arguments cimport bytes_slice, bytes_slices, slice_bytes
from everwrite.util.coding cimport Buffer, Slice, buffer_free, buffer_init, slice_of
from everwrite.util.status cimport Status

from everwrite.bindings.postponed_writes import repeats_postponed

_CONDITIONS = {None: 0, "absent": SCORE_NEW, "present": SCORE_OLD, "greater": SCORE_GREATER, "less": SCORE_LESS}


@repeats_postponed
def sorted_set_add(Store store not None, bytes key not None, scores not None, condition=None):
    """Set scores (a dict of member to float), together as one update.

    `condition`: only "absent" or "present" members, or those whose score it makes "greater" or "less"
    (and absent ones). Returns how many members are new, and how many have another score than before, those included.
    """
    cdef int64_t added = 0
    cdef int64_t changed = 0
    cdef int status
    if condition not in _CONDITIONS:
        raise ValueError(f"condition={condition!r}: expected 'absent', 'present', 'greater' or 'less'")
    cdef int flags = _CONDITIONS[condition]
    cdef size_t count = len(scores)
    cdef size_t i
    cdef double* values = <double*>malloc((count or 1) * sizeof(double))
    cdef Slice* members = NULL
    if values == NULL:
        raise MemoryError("out of memory for an operation's arguments")
    try:
        members = bytes_slices(scores)
        for i, score in enumerate(scores.values()):
            values[i] = score
        with nogil:
            store.lock()
            status = op_sorted_set_add(store.keyspace, borrowed(key), members, values, count, flags, &added, &changed)
            store.unlock()
    finally:
        free(values)
        free(members)
    store.committer.checked_commit(status)
    return added, changed


def sorted_set_increment(Store store not None, bytes key not None, bytes member not None, double amount):
    """Add to a member's score (absent: 0). Returns the new score."""
    cdef int status
    with nogil:
        store.lock()
        status = op_sorted_set_increment(store.keyspace, borrowed(key), borrowed(member), &amount)
        store.unlock()
    store.committer.checked_commit(status)
    return amount


def sorted_set_score(Store store not None, bytes key not None, bytes member not None):
    """The score of a member, or None."""
    cdef double score = 0.0
    cdef int status
    with nogil:
        store.lock()
        status = op_sorted_set_score(store.keyspace, borrowed(key), borrowed(member), &score)
        store.unlock()
    return score if store._check(status) else None


def sorted_set_range(Store store not None, bytes key not None, double first, double last, bint reverse,
                     bytes after, size_t limit):
    """Up to `limit` members with scores from `first` to `last` (in reverse, the smaller) as (member, score).

    `after` None: from the first one; else only what comes behind member `after` at score `first`.
    """
    cdef Members* it = NULL
    cdef Slice member, edge = slice_of(NULL, 0) if after is None else bytes_slice(after)
    cdef const Slice* behind = NULL if after is None else &edge
    cdef double score = 0.0
    cdef int status
    found = []
    with nogil:
        store.lock()
        status = members_open(store.keyspace, borrowed(key), first, last, reverse, behind, &it)
    try:
        while status == 1 and len(found) < limit:
            with nogil:
                status = members_next(store.keyspace, it, &member, &score)
            if status == 1:
                found.append((member.data[: member.size], score))
    finally:
        members_close(store.keyspace, it)
        store.unlock()
    store._check(status)
    return found


def sorted_set_rank(Store store not None, bytes key not None, bytes member not None, bint reverse=False):
    """How many members come before (in reverse: behind) a member; None when it isn't there."""
    cdef uint64_t rank = 0
    cdef int status
    with nogil:
        store.lock()
        status = op_sorted_set_rank(store.keyspace, borrowed(key), borrowed(member), &rank)
        if status == 1 and reverse:
            rank = head_count(&store.keyspace.head, KIND_SORTED_SET) - 1 - rank
        store.unlock()
    return rank if store._check(status) else None


def sorted_set_count(Store store not None, bytes key not None, double first, double last):
    """How many members have scores from `first` to `last`, both included."""
    cdef MemberRange wanted = all_members(False)
    cdef uint64_t count = 0
    cdef int status
    wanted.score_min, wanted.score_max = first, last
    with nogil:
        store.lock()
        status = op_sorted_set_count_range(store.keyspace, borrowed(key), &wanted, &count)
        store.unlock()
    store._check(status)
    return count


def sorted_set_at(Store store not None, bytes key not None, uint64_t rank, bint from_end, bint remove):
    """The (member, score) with this rank, counted from the end or not; None beyond the ends. `remove` takes it out."""
    cdef Slice member
    cdef int64_t removed = 0
    cdef int status = Status.OK
    with nogil:
        store.lock()
    try:
        found = _member_at(store, key, rank, from_end, &status)
        if remove and found is not None:
            member = bytes_slice(found[0])
            with nogil:
                status = op_remove_elements(store.keyspace, borrowed(key), KIND_SORTED_SET, &member, 1, &removed)
    finally:
        store.unlock()
    if remove:
        store.committer.checked_commit(status)
    else:
        store._check(status)
    return found


cdef object _member_at(Store store, bytes key, uint64_t rank, bint from_end, int* status):
    """What `sorted_set_at` returns. Needs the lock."""
    cdef Slice member
    cdef double score = 0.0
    with nogil:
        status[0] = op_sorted_set_at(store.keyspace, borrowed(key), rank, from_end, &member, &score)
    return (member.data[: member.size], score) if status[0] == 1 else None


def sorted_set_slice(Store store not None, bytes key not None, index not None, bint remove=False):
    """The members with the ranks that a slice names, in its order, as (member, score); taken out with `remove`."""
    return sliced(store, key, KIND_SORTED_SET, index, remove, _members_in)


cdef list _members_in(Store store, bytes key, ranks, int64_t count, int* status):
    """The members with the ranks of a `range`, all of which are among the set's `count`. Needs the lock."""
    cdef MemberRange wanted = all_members(ranks.step < 0)
    cdef Selection found
    cdef Buffer memory
    if abs(ranks.step) > FAR_APART or not ranks:
        return [_member_at(store, key, rank, False, status) for rank in ranks if status[0] >= 0]
    wanted.offset = count - 1 - ranks.start if wanted.reverse else ranks.start
    wanted.limit = (len(ranks) - 1) * abs(ranks.step) + 1
    buffer_init(&memory)
    try:
        with nogil:
            status[0] = op_sorted_set_select(store.keyspace, borrowed(key), &wanted, &memory, &found)
        taken = range(0, found.count if status[0] > 0 else 0, abs(ranks.step))
        return [(slice_bytes(found.members[at]), found.scores[at]) for at in taken]
    finally:
        buffer_free(&memory)

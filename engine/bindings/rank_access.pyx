"""Python's way to elements by their ranks: ranks and slices of sorted sets, slices of sequences.

As in `access`: each function takes the store's lock, runs native operations, commits, and turns a status into an
exception.
"""

from libc.stdint cimport int64_t, uint64_t
from libc.stdlib cimport free

from everwrite.bindings.access cimport borrowed
from everwrite.crdt.kind_traits cimport TRAITS
from everwrite.crdt.state cimport KIND_SEQUENCE, KIND_SORTED_SET, head_count
from everwrite.keys.collections cimport op_cardinality, op_remove_elements
from everwrite.replica.store cimport Store
from everwrite.types.lists.sequences cimport Items
from everwrite.types.sorted_sets.sorted_sets cimport (
    MemberRange, Selection, all_members, op_sorted_set_at, op_sorted_set_count_range, op_sorted_set_rank,
    op_sorted_set_select,
)
from everwrite.util.arguments cimport bytes_slice, bytes_slices, slice_bytes
from everwrite.util.coding cimport Buffer, Slice, buffer_free, buffer_init
from everwrite.util.status cimport Status

cdef enum:
    # Elements of a slice that are further apart are found one by one, nearer ones by walking.
    FAR_APART = 64


# ---- sorted sets ----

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
    return _slice(store, key, KIND_SORTED_SET, index, remove)


cdef list _slice(Store store, bytes key, int kind, index, bint remove):
    """The elements of a sorted set or sequence that a slice names, at one moment, as (name, what it holds)."""
    cdef Slice name = bytes_slice(key)
    cdef Slice* slices = NULL
    cdef int64_t count = 0
    cdef size_t taken
    cdef int status = Status.OK
    cdef list found = []
    with nogil:
        store.lock()
    try:
        with nogil:
            status = op_cardinality(store.keyspace, name, kind, &count)
        if status >= 0:
            wanted = range(*index.indices(count))
            if TRAITS[kind].scored:
                found = _members_in(store, key, wanted, count, &status)
            else:
                found = _items_in(store, key, wanted, &status)
        if status >= 0 and remove and found:
            names = [each for each, _ in found]
            slices = bytes_slices(names)
            taken = len(names)
            with nogil:
                status = op_remove_elements(store.keyspace, name, kind, slices, taken, &count)
    finally:
        free(slices)
        store.unlock()
    if remove:
        store.committer.checked_commit(status)
    else:
        store._check(status)
    return found


cdef list _members_in(Store store, bytes key, ranks, count, int* status):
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


# ---- sequences ----

def sequence_slice(Store store not None, bytes key not None, index not None, bint remove=False):
    """The items with the indexes that a slice names, in its order, as (position, value); taken out with `remove`."""
    return _slice(store, key, KIND_SEQUENCE, index, remove)


cdef list _items_in(Store store, bytes key, indexes, int* status):
    """The items with the indexes of a `range`, all of which there are. Needs the lock."""
    cdef size_t left = len(indexes)
    cdef list found = []
    if left == 0:
        return found
    if indexes.step < 0:
        return _items_in(store, key, indexes[::-1], status)[::-1]
    if indexes.step > FAR_APART:
        for index in indexes:
            _items_along(store, key, index, 1, 1, found, status)
        return found
    _items_along(store, key, indexes.start, indexes.step, left, found, status)
    return found


cdef int _items_along(
    Store store, bytes key, uint64_t index, size_t apart, size_t count, list found, int* status
) except -1:
    """Each `apart`-th item from the one with the index on, up to `count` of them, to `found`."""
    cdef Items* it = NULL
    cdef Slice item
    cdef Slice value
    cdef size_t _i
    if status[0] < 0:
        return 0
    with nogil:
        status[0] = store.sequences.items_open_at(borrowed(key), index, False, &it, &item, &value)
    try:
        while status[0] == 1:
            found.append((item.data[: item.size], value.data[: value.size]))
            count -= 1
            if count == 0:
                break
            with nogil:
                for _i in range(apart):
                    status[0] = store.sequences.items_next(it, &item, &value)
                    if status[0] != 1:
                        break
    finally:
        store.sequences.items_close(it)
    return 0

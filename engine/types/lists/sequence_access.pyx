"""Python bindings of the operations on sequences."""

from libc.stdint cimport int64_t, uint64_t
from libc.stdlib cimport free

from everwrite.bindings.access cimport FAR_APART, borrowed, released, sliced
from everwrite.crdt.positions cimport place_name
from everwrite.crdt.state cimport KIND_SEQUENCE
from everwrite.replica.store cimport Store
from everwrite.types.lists.sequences cimport AFTER_POSITION, AT_INDEX, BEFORE_POSITION, Items
from everwrite.util.arguments cimport bytes_slice, bytes_slices
from everwrite.util.coding cimport Slice, slice_of
from everwrite.util.status cimport Status

from everwrite.bindings.postponed_writes import repeats_postponed


@repeats_postponed
def sequence_insert(Store store not None, bytes key not None, values not None, uint64_t index, bytes position=None,
                    bint after=False):
    """Insert values (a list of bytes) together, before the item with `index` (beyond the end: at the end), or
    before or after a position. Returns their positions.
    """
    cdef Slice place = slice_of(NULL, 0)
    cdef Slice* slices = NULL
    cdef int where = AT_INDEX
    cdef size_t count = len(values)
    cdef size_t i
    cdef int status = Status.OK
    made = []
    if position is not None:
        place = bytes_slice(position)
        where = AFTER_POSITION if after else BEFORE_POSITION
    slices = bytes_slices(values)
    with nogil:
        store.lock()
        if count:
            status = store.sequences.insert(borrowed(key), where, place, index, slices, count)
    try:
        if status == Status.OK:
            for i in range(count):
                if place_name(&store.sequences.place, i, count, &store.sequences.item_name) != 0:
                    raise MemoryError("out of memory for a position")
                made.append(store.sequences.item_name.data[: store.sequences.item_name.size])
    finally:
        store.unlock()
        free(slices)
    store.committer.checked_commit(status)
    return made


def sequence_items(Store store not None, bytes key not None, size_t limit, bytes edge=None, bint reverse=False):
    """Up to `limit` items as (position, value), from one end, or those beyond the position `edge`."""
    cdef Items* it = NULL
    cdef Slice item
    cdef Slice value
    cdef Slice at
    cdef const Slice* beyond = NULL
    cdef int status
    found = []
    if edge is not None:
        at = bytes_slice(edge)
        beyond = &at
    with nogil:
        store.lock()
        status = store.sequences.items_open(borrowed(key), reverse, beyond, True, &it)
    try:
        while status == 1 and len(found) < limit:
            with nogil:
                status = store.sequences.items_next(it, &item, &value)
            if status == 1:
                found.append((item.data[: item.size], value.data[: value.size]))
    finally:
        store.sequences.items_close(it)
        store.unlock()
    store._check(status)
    return found


def sequence_at(Store store not None, bytes key not None, uint64_t index, bint from_end=False):
    """The item with this index, counted from the end or not, as (position, value); None beyond the ends."""
    cdef Items* it = NULL
    cdef Slice item
    cdef Slice value
    cdef int status
    found = None
    with nogil:
        store.lock()
        status = store.sequences.items_open_at(borrowed(key), index, from_end, &it, &item, &value)
    try:
        if status == 1:
            found = item.data[: item.size], value.data[: value.size]
    finally:
        store.sequences.items_close(it)
        store.unlock()
    store._check(status)
    return found


def sequence_index(Store store not None, bytes key not None, bytes position not None):
    """How many items lie before a position, whether an item is there or not."""
    cdef uint64_t index = 0
    cdef int status
    with nogil:
        store.lock()
        status = store.sequences.index(borrowed(key), borrowed(position), &index)
        store.unlock()
    store._check(status)
    return index


def sequence_get(Store store not None, bytes key not None, bytes position not None):
    """The value at a position, or None."""
    cdef Slice value
    cdef int status
    with nogil:
        store.lock()
        status = store.sequences.get(borrowed(key), borrowed(position), &value)
    return released(store, status, value)


@repeats_postponed
def sequence_set(Store store not None, bytes key not None, bytes position not None, bytes value not None):
    """Replace the value at a position. Returns whether an item was there."""
    cdef int status
    with nogil:
        store.lock()
        status = store.sequences.set(borrowed(key), borrowed(position), borrowed(value))
        store.unlock()
    return store.committer.checked_commit(status) == 1


@repeats_postponed
def sequence_set_at(Store store not None, bytes key not None, uint64_t index, bint from_end, bytes value not None):
    """Replace the value of the item with this index, counted from the end or not. Returns whether there is one."""
    cdef int status
    with nogil:
        store.lock()
        status = store.sequences.set_at(borrowed(key), index, from_end, borrowed(value))
        store.unlock()
    return store.committer.checked_commit(status) == 1


def sequence_pop(Store store not None, bytes key not None, uint64_t index, bint from_end):
    """Take out the item with this index, counted from the end or not: (position, value), or None beyond the ends."""
    cdef Slice value
    cdef int status
    found = None
    with nogil:
        store.lock()
        status = store.sequences.pop(borrowed(key), index, from_end, &value)
    try:
        if status == 1:
            found = store.sequences.item_name.data[: store.sequences.item_name.size], value.data[: value.size]
    finally:
        store.unlock()
    store.committer.checked_commit(status)
    return found


def sequence_slice(Store store not None, bytes key not None, index not None, bint remove=False):
    """The items with the indexes that a slice names, in its order, as (position, value); taken out with `remove`."""
    return sliced(store, key, KIND_SEQUENCE, index, remove, _items_in)


cdef list _items_in(Store store, bytes key, indexes, int64_t count, int* status):
    """The items with the indexes of a `range`, all of which are among the list's `count`. Needs the lock."""
    cdef list found = []
    if indexes.step < 0:
        return _items_in(store, key, indexes[::-1], count, status)[::-1]
    if indexes.step > FAR_APART:
        for index in indexes:
            _items_along(store, key, index, 1, 1, found, status)
    elif indexes:
        _items_along(store, key, indexes.start, indexes.step, len(indexes), found, status)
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

"""Python's way to the operations on sorted sets, bounded counters and sequences.

As in `access`: each function takes the store's lock, runs one native operation, commits, and turns a
status into an exception.
"""

from libc.stdint cimport int64_t, uint64_t
from libc.stdlib cimport free, malloc

from everwrite.bindings.access cimport borrowed, released
from everwrite.crdt.positions cimport place_name
from everwrite.crdt.state cimport KIND_BOUNDED, SPACE_ELEMENT, element_key, wide_t
from everwrite.replica.store cimport Store
from everwrite.storage.lsm cimport UNFILTERED, LsmIterator
from everwrite.types.lists.sequences cimport AFTER_POSITION, AT_INDEX, BEFORE_POSITION, Items
from everwrite.types.sorted_sets.sorted_sets cimport (
    SCORE_GREATER, SCORE_LESS, SCORE_NEW, SCORE_OLD, Members, members_close, members_next, members_open,
    op_sorted_set_add, op_sorted_set_increment, op_sorted_set_score,
)
from everwrite.util.arguments cimport bytes_slice, bytes_slices
from everwrite.util.coding cimport (
    Buffer,
    Slice,
    buffer_free,
    buffer_init,
    buffer_slice,
    load_u32_big,
    put_bytes,
    slice_of,
)
from everwrite.util.status cimport Status

from everwrite.bindings.postponed_writes import repeats_postponed
from everwrite.errors import InsufficientRightsError, shown_key

CONDITIONS = {None: 0, "absent": SCORE_NEW, "present": SCORE_OLD, "greater": SCORE_GREATER, "less": SCORE_LESS}

cdef enum:
    KIND_BEHIND_ALL = 0xFF


# ---- sorted sets ----

@repeats_postponed
def sorted_set_add(Store store not None, bytes key not None, scores not None, condition=None):
    """Set scores (a dict of member to float), together as one update.

    `condition`: only "absent" or "present" members, or those whose score it makes "greater" or "less"
    (and absent ones). Returns how many members are new, and how many have another score than before, those included.
    """
    cdef int64_t added = 0
    cdef int64_t changed = 0
    cdef int status
    if condition not in CONDITIONS:
        raise ValueError(f"condition={condition!r}: expected 'absent', 'present', 'greater' or 'less'")
    cdef int flags = CONDITIONS[condition]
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


# ---- bounded counters ----

def bounded_increment(Store store not None, bytes key not None, int64_t minimum, uint64_t amount):
    """Add to a bounded counter, which is created with this minimum where there is none. Returns the new value."""
    cdef int64_t value = 0
    cdef int status
    with nogil:
        store.lock()
        status = store.bounded_counters.increment(borrowed(key), minimum, amount, &value)
        store.unlock()
    store.committer.checked_commit(status)
    return value


def bounded_decrement(Store store not None, bytes key not None, uint64_t amount):
    """Subtract from a bounded counter. Returns the new value. Raises InsufficientRightsError, and changes nothing."""
    cdef int64_t value = 0
    cdef int status
    with nogil:
        store.lock()
        status = store.bounded_counters.decrement(borrowed(key), amount, &value)
    _end_spending(store, key, status, amount, "decrement by")
    return value


def bounded_transfer(Store store not None, bytes key not None, uint64_t target, uint64_t amount):
    """Hand rights of this store over to another origin. Raises InsufficientRightsError; nothing has changed then."""
    cdef int status
    with nogil:
        store.lock()
        status = store.bounded_counters.transfer(borrowed(key), target, amount)
    _end_spending(store, key, status, amount, "transfer")


cdef int _end_spending(Store store, bytes key, int status, uint64_t amount, str what) except -1:
    """Let go of the lock; when rights were missing, say where they are."""
    rights = {}
    try:
        if status == Status.ERR_NO_RIGHTS:
            rights = _rights(store)
    finally:
        store.unlock()
    if status == Status.ERR_NO_RIGHTS:
        held = rights.pop(store.keyspace.own_origin, 0)
        elsewhere = ", ".join(f"{n} at origin {origin:#018x}" for origin, n in rights.items()) or "none elsewhere"
        raise InsufficientRightsError(
            f"bounded counter {shown_key(key)}: can't {what} {amount}: this store "
            f"(origin {store.keyspace.own_origin:#018x}) holds {held} of its rights; {elsewhere}: "
            "have them transferred to this store, or do it there",
            requested=amount,
            held=held,
            elsewhere=rights,
        )
    store.committer.checked_commit(status)
    return 0


cdef dict _rights(Store store):
    """Who holds how much of the bounded counter that was read last. Needs the lock."""
    cdef size_t i
    cdef wide_t held
    cdef size_t generation
    rights = {}
    origins = {store.keyspace.own_origin}
    for i in range(store.bounded_counters.cell_count):
        origins.add(store.bounded_counters.cells[i].origin)
        if store.bounded_counters.cells[i].target:
            origins.add(store.bounded_counters.cells[i].target)
    for origin in sorted(origins):
        for generation in range(store.bounded_counters.generation_count):
            held = store.bounded_counters.rights(generation, origin)
            if held > 0:
                rights[origin] = rights.get(origin, 0) + <uint64_t>held
    return rights


def bounded_reclaim(Store store not None, bytes key not None, uint64_t since=0):
    """Take over what earlier incarnations of this store still hold, from the origin `since` on. Returns how much."""
    cdef uint64_t amount = 0
    cdef int status
    with nogil:
        store.lock()
        status = store.bounded_counters.reclaim(borrowed(key), since, &amount)
        store.unlock()
    store.committer.checked_commit(status)
    return amount


def bounded_state(Store store not None, bytes key not None):
    """(value, minimum, rights by origin) of a bounded counter, or None without the key."""
    cdef int status
    state = None
    with nogil:
        store.lock()
        status = store.bounded_counters.read(borrowed(key))
    try:
        if status > 0:
            state = store.bounded_counters.value(), store.bounded_counters.minimum(), _rights(store)
    finally:
        store.unlock()
    store._check(status)
    return state


def bounded_keys(Store store not None, bytes place=b"", int looks=100):
    """Keys that hold a bounded counter, or have held one, and the place to go on from; None: there are no more.

    Begin with an empty place. It goes from collection to collection, past strings and past elements, and looks at up to
    `looks` places: it ends at once where there are only strings, however many.
    """
    cdef LsmIterator* it = NULL
    cdef Buffer edge
    cdef int status
    found = []
    place = place or bytes([SPACE_ELEMENT])
    buffer_init(&edge)
    with nogil:
        store.lock()
        it = store.keyspace.lsm.iterator()
    try:
        if it == NULL or put_bytes(&edge, bytes_slice(place).data, len(place)) < 0:
            raise MemoryError("out of memory for a scan")
        status = Status.ERR_FAILED if store.errors.failed else 1
        while status == 1 and looks > 0:
            looks -= 1
            with nogil:
                status = _next_of_kind(store, KIND_BOUNDED, it, &edge)
            if status > 1:
                found.append(edge.data[5 : edge.size - 1])
                status = 1
        store._check(status)
        return found, edge.data[: edge.size] if status else None
    finally:
        store.keyspace.lsm.iterator_free(it)
        store.unlock()
        buffer_free(&edge)


cdef int _next_of_kind(Store store, int wanted, LsmIterator* it, Buffer* edge) noexcept nogil:
    """Seek `edge`, and put there what to seek next: the kind when it has come to such an element of the key that
    `edge` names, 1 when it hasn't, 0 at the end, or an error."""
    cdef Slice stored, key
    cdef int kind
    cdef int status = store.keyspace.lsm.bound_to_prefix(it, slice_of(edge.data, 1), UNFILTERED)
    if status == Status.OK:
        status = store.keyspace.lsm.seek(it, buffer_slice(edge))
    if status <= 0:
        return status
    stored = store.keyspace.lsm.key(it)
    if stored.data[0] != SPACE_ELEMENT:
        return 0
    key = slice_of(stored.data + 5, load_u32_big(stored.data + 1))
    kind = stored.data[5 + key.size]
    # Either this key's elements of the kind, or the next key.
    if element_key(edge, key, wanted if kind < wanted else KIND_BEHIND_ALL, slice_of(NULL, 0)) < 0:
        return Status.ERR_MEMORY
    return wanted if kind == wanted else 1


# ---- sequences ----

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

"""Python bindings of the operations on bounded counters."""

from libc.stdint cimport int64_t, uint64_t

from everwrite.bindings.access cimport borrowed
from everwrite.crdt.state cimport KIND_BOUNDED, SPACE_ELEMENT, element_key, wide_t
from everwrite.replica.store cimport Store
from everwrite.storage.lsm cimport UNFILTERED, LsmIterator
from everwrite.util.arguments cimport bytes_slice
from everwrite.util.coding cimport (
    Buffer, Slice, buffer_free, buffer_init, buffer_slice, load_u32_big, put_bytes, slice_of,
)
from everwrite.util.status cimport Status

from everwrite.errors import InsufficientRightsError, shown_key

cdef enum:
    KIND_BEHIND_ALL = 0xFF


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

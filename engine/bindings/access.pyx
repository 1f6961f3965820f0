"""Python's way to the typed operations: bytes in, Python values out, committed on return.

Each function takes the store's lock, runs one native operation, commits, and turns a status
into an exception. So do those of each type's `NAME_access.pyx`.
"""

from cpython.buffer cimport PyObject_CheckBuffer
from libc.stdint cimport int64_t, uint64_t
from libc.stdlib cimport free

from everwrite.crdt.change cimport put_register
from everwrite.crdt.state cimport MAX_KEY, MAX_VALUE, SPACE_SYSTEM, Head, head_decode, head_free, head_init
from everwrite.keys.collections cimport (
    op_cardinality, op_map_get, op_map_increment, op_map_set, op_remove_elements, op_set_add, op_set_contains,
)
from everwrite.keys.deltas cimport delta_begin, delta_end
from everwrite.keys.generic cimport op_count, op_deadline, op_delete, op_type
from everwrite.keys.scans cimport (
    Elements, Keys, elements_close, elements_next, elements_open_from, key_scan_close, key_scan_next, key_scan_open,
)
from everwrite.replica.store cimport Store
from everwrite.storage.lsm cimport UNFILTERED, LsmIterator
from everwrite.types.strings.strings cimport op_get, op_increment
from everwrite.util.arguments cimport bytes_slice, bytes_slices, slice_bytes
from everwrite.util.coding cimport Slice
from everwrite.util.status cimport Status

from everwrite.bindings.postponed_writes import repeats_postponed
from everwrite.errors import TooLargeError
from everwrite.types.table import KIND_NAMES, KIND_NUMBERS


cdef object released(Store store, int status, Slice value):
    try:
        found = slice_bytes(value) if status == 1 else None
    finally:
        store.unlock()
    store._check(status)
    return found


cdef object copied_bytes(object value):
    if PyObject_CheckBuffer(value):
        return bytes(memoryview(value))
    # `bytes(5)` is five zero bytes, so a number needs other advice.
    hint = "encode text first, as in key.encode()" if isinstance(value, str) else 'write a number as b"%d" % number'
    advice = f": {hint}" if isinstance(value, (str, int)) else ""
    raise TypeError(f"keys, values and elements are bytes, not {type(value).__name__}{advice}")


cdef list sliced(Store store, bytes key, int kind, index, bint remove, RangeReader read):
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
            found = read(store, key, range(*index.indices(count)), count, &status)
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


def as_bytes(value):
    """A key, value or element as bytes. Raises TypeError unless it is bytes-like."""
    return to_bytes(value)


def get(Store store not None, bytes key not None):
    """The value of a register or counter, or None. Raises WrongTypeError for a set or map."""
    cdef Slice value
    cdef int status
    with nogil:
        store.lock()
        status = op_get(store.keyspace, borrowed(key), &value)
    return released(store, status, value)


def delete(Store store not None, bytes key not None):
    """Remove a key of any type. Returns whether it existed."""
    cdef int status
    cdef int committed
    with nogil:
        store.lock()
        status = op_delete(store.keyspace, borrowed(key))
        committed = store.committer.commit_held()
    return store.committer.settle(status, committed) == 1


def kind(Store store not None, bytes key not None):
    """What the key holds: one of `table.KIND_NAMES`."""
    cdef int status
    with nogil:
        store.lock()
        status = op_type(store.keyspace, borrowed(key))
        store.unlock()
    return KIND_NAMES[store._check(status)]


def deadline(Store store not None, bytes key not None):
    """When the key expires, Unix ms; None without a deadline or without the key."""
    cdef int64_t at
    with nogil:
        store.lock()
        at = op_deadline(store.keyspace, borrowed(key))
        store.unlock()
    if at < -100:
        store._check(<int>(at + 100))
    return at if at >= 0 else None


def increment(Store store not None, bytes key not None, int64_t amount):
    """Add to a counter (or to the integer in a register). Returns the new value.

    Raises WrongTypeError, NotAnIntegerError or OverflowError; nothing has changed then.
    """
    cdef int status
    cdef int committed
    cdef int64_t result = 0
    with nogil:
        store.lock()
        status = op_increment(store.keyspace, borrowed(key), amount, &result)
        committed = store.committer.commit_held()
    store.committer.settle(status, committed)
    return result


cdef int64_t _add_elements(Store store, bytes key, items, bint are_pairs) except? -1:
    """Add elements to a set, or pairs to a map. Returns how many are new."""
    cdef int64_t added = 0
    cdef int status
    cdef int committed
    cdef size_t count = len(items)
    cdef Slice name = bytes_slice(key)
    cdef Slice* slices = bytes_slices(items)
    with nogil:
        store.lock()
        if count == 0:
            status = Status.ERR_FAILED if store.errors.failed else Status.OK
        elif not are_pairs:
            status = op_set_add(store.keyspace, name, slices, count, &added)
        else:
            status = op_map_set(store.keyspace, name, slices, count // 2, &added)
        committed = store.committer.commit_held()
    free(slices)
    store.committer.settle(status, committed)
    return added


def remove_elements(Store store not None, bytes key not None, str of, names not None):
    """Remove what is named (a list of bytes) from a key that holds an `of` (of `table.KIND_NAMES`), as one update.

    Elements of a set, fields of a map, members of a sorted set, positions of a sequence. Returns how many were there.
    """
    cdef int64_t removed = 0
    cdef int kind = KIND_NUMBERS[of]
    cdef int status
    cdef int committed
    cdef size_t count = len(names)
    cdef Slice* slices = bytes_slices(names)
    with nogil:
        store.lock()
        status = op_remove_elements(store.keyspace, borrowed(key), kind, slices, count, &removed)
        committed = store.committer.commit_held()
    free(slices)
    store.committer.settle(status, committed)
    return removed


@repeats_postponed
def set_add(Store store not None, bytes key not None, elements):
    """Add elements (a list of bytes) to a set. Returns how many are new."""
    return _add_elements(store, key, elements, False)


def set_contains(Store store not None, bytes key not None, bytes element not None):
    """Whether a set holds an element."""
    cdef int status
    with nogil:
        store.lock()
        status = op_set_contains(store.keyspace, borrowed(key), borrowed(element))
        store.unlock()
    return store._check(status) == 1


def cardinality(Store store not None, bytes key not None, str of):
    """The number of live elements of a key that holds an `of` (of `table.KIND_NAMES`); 0 without the key."""
    cdef int64_t count = 0
    cdef int status
    cdef int wanted = KIND_NUMBERS[of]
    with nogil:
        store.lock()
        status = op_cardinality(store.keyspace, borrowed(key), wanted, &count)
        store.unlock()
    store._check(status)
    return count


def elements(Store store not None, bytes key not None, str of, bytes start=b"", size_t limit=1000):
    """Up to `limit` elements of a set or map from `start` on, as (name, value) pairs in byte order."""
    cdef Elements* it = NULL
    cdef Slice item
    cdef Slice value
    cdef int wanted = KIND_NUMBERS[of]
    cdef int status
    found = []
    with nogil:
        store.lock()
        status = elements_open_from(store.keyspace, borrowed(key), wanted, borrowed(start), &it)
    try:
        while status == 1 and len(found) < limit:
            with nogil:
                status = elements_next(store.keyspace, it, &item, &value)
            if status == 1:
                found.append((item.data[: item.size], value.data[: value.size]))
    finally:
        elements_close(store.keyspace, it)
        store.unlock()
    store._check(status)
    return found


@repeats_postponed
def map_set(Store store not None, bytes key not None, items):
    """Set fields of a map; `items` is a flat list: field, value, field, value. Returns how many fields are new."""
    return _add_elements(store, key, items, True)


def map_get(Store store not None, bytes key not None, bytes field not None):
    """The value of a map's field, or None."""
    cdef Slice value
    cdef int status
    with nogil:
        store.lock()
        status = op_map_get(store.keyspace, borrowed(key), borrowed(field), &value)
    return released(store, status, value)


def map_increment(Store store not None, bytes key not None, bytes field not None, int64_t amount):
    """Add to a map's field. Returns the new value."""
    cdef int64_t result = 0
    cdef int status
    cdef int committed
    with nogil:
        store.lock()
        status = op_map_increment(store.keyspace, borrowed(key), borrowed(field), amount, &result)
        committed = store.committer.commit_held()
    store.committer.settle(status, committed)
    return result


def has_field_ttls(Store store not None, bytes key not None):
    """Whether a field of the key may have a TTL."""
    cdef int status
    cdef bint found
    with nogil:
        store.lock()
        status = op_type(store.keyspace, borrowed(key))
        found = store.keyspace.head.field_deadline != 0
        store.unlock()
    return store._check(status) > 0 and found


def keys(Store store not None, bytes start=b"", size_t limit=1000):
    """Up to `limit` live keys from the first that is >= `start`, as (key, kind) in byte order."""
    cdef Keys* it
    cdef Slice key
    cdef int what = 0
    cdef int status = 1
    found = []
    with nogil:
        store.lock()
        it = key_scan_open(store.keyspace, borrowed(start))
    try:
        if it == NULL:
            raise MemoryError("out of memory for a scan")
        while status == 1 and len(found) < limit:
            with nogil:
                status = key_scan_next(store.keyspace, it, &key, &what)
            if status == 1:
                found.append((key.data[: key.size], KIND_NAMES[what]))
    finally:
        key_scan_close(store.keyspace, it)
        store.unlock()
    store._check(status)
    return found


def database_key_counts(Store store not None):
    """The number of live keys in each of the 16 Redis databases, a list. Takes constant time."""
    cdef uint64_t counts[16]
    cdef uint64_t total
    with nogil:
        store.lock()
        total = store.keyspace.live_keys
        counts = store.keyspace.reserved_keys
        store.unlock()
    store._check(store.errors.failed)
    cdef list reserved = counts
    return [total - sum(reserved), *reserved[1:]]


def key_count(Store store not None):
    """The number of live keys of all types."""
    cdef int64_t count
    with nogil:
        store.lock()
        count = op_count(store.keyspace)
        store.unlock()
    store._check(store.errors.failed)
    return count


# ---- the system's registers: replicated like users' keys, but apart from them ----

def keep_system_resident(Store store not None):
    """Serve the system registers from memory from now on, whatever happens to the table files. Raises StorageError."""
    store.keyspace.lsm.keep_resident(SPACE_SYSTEM + 1)


def system_get(Store store not None, bytes name not None):
    """The value of a system register, or None."""
    cdef int status
    found = None
    with nogil:
        store.lock()
        status = Status.ERR_FAILED if store.errors.failed else store.keyspace.load(SPACE_SYSTEM, borrowed(name))
    try:
        if status == 1 and store.keyspace.head.has_register and not store.keyspace.head.tombstone:
            found = store.keyspace.head.value.data[: store.keyspace.head.value.size]
    finally:
        store.unlock()
    store._check(status)
    return found


def system_set(Store store not None, bytes name not None, bytes value not None, *, bint wait=True):
    """Write a system register (last writer wins). Without `wait`, the next commit makes it durable."""
    cdef Slice key = bytes_slice(name)
    cdef Slice text = bytes_slice(value)
    cdef int status
    cdef int committed
    if key.size > <size_t>MAX_KEY or text.size > <size_t>MAX_VALUE:
        raise TooLargeError(f"system register {name[:40]!r}: its name or value is over the limit")
    with nogil:
        store.lock()
        status = Status.ERR_FAILED if store.errors.failed else store.keyspace.load(SPACE_SYSTEM, key)
        if status >= 0:
            status = delta_begin(store.keyspace) | put_register(&store.keyspace.delta, 0, store.keyspace.head.dot, text)
        if status == Status.OK:
            status = delta_end(store.keyspace)
        if wait or not store.committer.sync_always:
            committed = store.committer.commit_held()
        else:
            committed = Status.OK
            store.unlock()
    store.committer.settle(status, committed)


def system_items(Store store not None, bytes prefix=b"", *, bint with_empty=True):
    """All system registers whose name begins with `prefix`, as a list of (name, value).

    A register cannot be deleted, so an empty one stands for a removed entry. Without `with_empty`, those are left out,
    and runs of them cost nothing.
    """
    cdef LsmIterator* it = NULL
    cdef Head head
    cdef Slice stored
    cdef int status
    cdef bytes start = bytes([SPACE_SYSTEM]) + prefix
    cdef Slice first = bytes_slice(start)
    found = []
    head_init(&head)
    with nogil:
        store.lock()
    try:
        store._check(store.errors.failed)
        it = store.keyspace.lsm.iterator()
        if it == NULL:
            raise MemoryError("out of memory for a scan")
        with nogil:
            status = store.keyspace.lsm.bound_to_prefix(it, first, UNFILTERED if with_empty else 0)
            status = status or store.keyspace.lsm.seek(it, first)
        while status == 1:
            stored = store.keyspace.lsm.key(it)
            name = stored.data[: stored.size]
            if not name.startswith(start):
                break
            status = head_decode(&head, store.keyspace.lsm.value(it))
            if status == Status.OK and head.has_register and not head.tombstone and (with_empty or head.value.size):
                found.append((name[1:], head.value.data[: head.value.size]))
            with nogil:
                status = status if status < 0 else store.keyspace.lsm.next(it)
    finally:
        if it != NULL:
            store.keyspace.lsm.iterator_free(it)
        store.unlock()
        head_free(&head)
    store._check(status)
    return found

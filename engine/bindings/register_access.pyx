"""Python's way to the operations on multi-value registers, flags, max and min registers and HyperLogLogs.

As in `access`: each function takes the store's lock, runs one native operation, commits, and turns a
status into an exception.
"""

from libc.stdint cimport int64_t
from libc.stdlib cimport free

from everwrite.bindings.access cimport borrowed
from everwrite.crdt.state cimport KIND_FLAG, KIND_MAX, KIND_MIN, KIND_MULTI
from everwrite.types.hyperloglog.hyperloglog cimport RedisSketches
from everwrite.types.registers.registers cimport (
    extreme_shown, op_extreme_update, op_flag_disable, op_register_load, op_register_write,
)
from everwrite.replica.store cimport Store
from everwrite.util.arguments cimport bytes_slice, bytes_slices, slice_bytes
from everwrite.util.coding cimport Slice

from everwrite.bindings.postponed_writes import repeats_postponed
from everwrite.util.integers import int64


@repeats_postponed
def multi_set(Store store not None, bytes key not None, bytes value not None):
    """Write a multi-value register: the values that this store has seen are replaced."""
    _write(store, key, KIND_MULTI, value)


cdef int _write(Store store, bytes key, int kind, bytes value) except -1:
    cdef int status
    with nogil:
        store.lock()
        status = op_register_write(store.keyspace, borrowed(key), kind, borrowed(value))
        store.unlock()
    store.committer.checked_commit(status)
    return 0


def multi_values(Store store not None, bytes key not None):
    """The concurrent values of a multi-value register, oldest first; empty without the key."""
    cdef int status
    cdef size_t i
    found = ()
    with nogil:
        store.lock()
        status = op_register_load(store.keyspace, borrowed(key), KIND_MULTI)
    try:
        if status == 1:
            found = tuple([
                slice_bytes(store.keyspace.element.dots[i].value) for i in range(store.keyspace.element.size)
            ])
    finally:
        store.unlock()
    store._check(status)
    return found


def flag_enable(Store store not None, bytes key not None):
    """Enable a flag."""
    _write(store, key, KIND_FLAG, b"")


def flag_disable(Store store not None, bytes key not None):
    """Disable a flag. Returns whether it was enabled."""
    cdef int status
    with nogil:
        store.lock()
        status = op_flag_disable(store.keyspace, borrowed(key))
        store.unlock()
    return store.committer.checked_commit(status) == 1


def flag_enabled(Store store not None, bytes key not None):
    """Whether a flag is enabled."""
    cdef int status
    with nogil:
        store.lock()
        status = op_register_load(store.keyspace, borrowed(key), KIND_FLAG)
        store.unlock()
    return store._check(status) == 1


cdef int _extreme(str of) except -1:
    return KIND_MAX if of == "max" else KIND_MIN


def extreme_update(Store store not None, bytes key not None, str of, value):
    """Write a max (`of` "max") or min register if `value` beats what it shows. Returns what it shows then."""
    cdef int64_t shown = 0
    cdef int64_t wanted = int64(value)
    cdef int kind = _extreme(of)
    cdef int status
    with nogil:
        store.lock()
        status = op_extreme_update(store.keyspace, borrowed(key), kind, wanted, &shown)
        store.unlock()
    store.committer.checked_commit(status)
    return shown


def extreme_value(Store store not None, bytes key not None, str of):
    """What a max (`of` "max") or min register shows; None without the key."""
    cdef int64_t shown = 0
    cdef int kind = _extreme(of)
    cdef int status
    with nogil:
        store.lock()
        status = op_register_load(store.keyspace, borrowed(key), kind)
        if status == 1:
            shown = extreme_shown(&store.keyspace.element, kind)
        store.unlock()
    return shown if store._check(status) == 1 else None


def sketch_add(Store store not None, bytes key not None, items):
    """Add items (a list of bytes) to a HyperLogLog. Returns whether that changed it."""
    return _grow(store, key, items, False)


def sketch_merge(Store store not None, bytes key not None, sources):
    """Add what the HyperLogLogs at other keys hold. Returns whether that changed it."""
    return _grow(store, key, sources, True)


cdef bint _grow(Store store, bytes key, items, bint merges) except? False:
    cdef bint grew = False
    cdef int status
    cdef Slice name = bytes_slice(key)
    cdef size_t count = len(items)
    cdef Slice* slices = bytes_slices(items)
    with nogil:
        store.lock()
        if merges:
            status = store.sketches.merge(name, slices, count, &grew)
        else:
            status = store.sketches.add(name, slices, count, &grew)
        store.unlock()
    free(slices)
    store.committer.checked_commit(status)
    return grew


def sketch_count(Store store not None, keys):
    """How many different items were added to the HyperLogLogs at `keys` together, estimated."""
    cdef int64_t items = 0
    cdef int status
    cdef size_t count = len(keys)
    cdef Slice* slices = bytes_slices(keys)
    with nogil:
        store.lock()
        status = store.sketches.count(slices, count, &items)
        store.unlock()
    free(slices)
    store._check(status)
    return items


def allow_redis_hash(Store store not None, *, bint by_default):
    """Let restored sketches keep Redis's hash function, and `by_default` give it to new ones."""
    cdef RedisSketches sketches = RedisSketches(store.keyspace)
    sketches.by_default = by_default
    with nogil:
        store.lock()
    store.sketches = sketches
    store.unlock()

"""Python bindings of the operations on multi-value registers, flags, and max and min registers."""

from libc.stdint cimport int64_t

from everwrite.bindings.access cimport borrowed
from everwrite.crdt.state cimport KIND_FLAG, KIND_MAX, KIND_MIN, KIND_MULTI
from everwrite.replica.store cimport Store
from everwrite.types.registers.registers cimport (
    extreme_shown, op_extreme_update, op_flag_disable, op_register_load, op_register_write,
)
from everwrite.util.arguments cimport slice_bytes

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

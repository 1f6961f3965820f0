"""Native operations on keys that the product reaches only through Redis commands."""

from libc.stdint cimport SIZE_MAX, int64_t

from everwrite.bindings._native cimport run_batch
from everwrite.keys._native cimport (
    SET_KEEPTTL, SET_NX, SET_XX, FloatText, kind_content, op_expire_at, op_field_deadline, op_field_expire_at,
    op_increment_float, op_map_increment_float, op_persist, op_set, parse_long_double,
)
from everwrite.replica._native cimport Store, op_copy
from everwrite.util._native cimport (
    Buffer, Slice, Status, buffer_free, buffer_init, buffer_slice, bytes_slice, slice_bytes,
)

from everwrite.bindings.contents import decoded_content
from everwrite.bindings.postponed_writes import repeats_postponed
from everwrite.errors import shown_key
from everwrite.types.table import KIND_NUMBERS


@repeats_postponed
def put(Store store not None, bytes key not None, bytes value not None, int64_t deadline_ms=0, str condition=None,
        bint keep_ttl=False):
    """Write a register; whatever the key held is replaced. Returns whether it was written.

    `deadline_ms`: Unix ms, 0 for none. `condition`: "absent" or "present", else nothing is written.
    """
    cdef int flags = 0
    cdef int status
    cdef int committed
    cdef bint found
    cdef Slice old
    cdef Slice name = bytes_slice(key)
    cdef Slice text = bytes_slice(value)
    if condition == "absent":
        flags |= SET_NX
    elif condition == "present":
        flags |= SET_XX
    if keep_ttl:
        flags |= SET_KEEPTTL
    with nogil:
        store.lock()
        status = op_set(store.keyspace, name, text, flags, deadline_ms, &old, &found)
        committed = store.committer.commit_held()
    return store.committer.settle(status, committed) == 1


def expire_at(Store store not None, bytes key not None, int64_t deadline_ms):
    """Set the deadline (Unix ms) of a key; 0 removes it. Returns whether anything changed."""
    cdef int status
    cdef int committed
    cdef Slice name = bytes_slice(key)
    with nogil:
        store.lock()
        status = op_expire_at(store.keyspace, name, deadline_ms) if deadline_ms else op_persist(store.keyspace, name)
        committed = store.committer.commit_held()
    return store.committer.settle(status, committed) == 1


def increment_float(Store store not None, bytes key not None, bytes field, bytes amount not None):
    """Add the float whose text is `amount` to a string, or to `field` of a map. Returns the new value's text.

    Raises WrongTypeError; ValueError if the amount or the value is not a float, or the sum is not finite.
    """
    cdef FloatText result
    cdef long double number = 0
    cdef int status
    cdef int committed
    cdef bint of_map = field is not None
    cdef Slice name = bytes_slice(key)
    cdef Slice item = bytes_slice(field or b"")
    if not parse_long_double(bytes_slice(amount), &number):
        raise ValueError(f"the amount {amount[:64]!r} is not a float")
    with nogil:
        store.lock()
        if of_map:
            status = op_map_increment_float(store.keyspace, name, item, number, &result)
        else:
            status = op_increment_float(store.keyspace, name, number, &result)
        committed = store.committer.commit_held()
    if status == Status.ERR_NOT_A_NUMBER or status == Status.ERR_OVERFLOW:
        problem = "the sum is not finite" if status == Status.ERR_OVERFLOW else "the value is not a float"
        raise ValueError(f"key {shown_key(key)}: {problem}; nothing was changed")
    store.committer.settle(status, committed)
    return result.data[: result.size]


def field_deadline(Store store not None, bytes key not None, bytes field not None):
    """The expiry time of a map's field in Unix ms; 0 if it has none, None if there is no such field."""
    cdef int64_t deadline = 0
    cdef int status
    cdef Slice name = bytes_slice(key)
    cdef Slice item = bytes_slice(field)
    with nogil:
        store.lock()
        status = op_field_deadline(store.keyspace, name, item, &deadline)
        store.unlock()
    return deadline if store._check(status) else None


def field_expire_at(Store store not None, bytes key not None, bytes field not None, int64_t deadline_ms):
    """Set the expiry time of a map's field in Unix ms, or remove it with 0. Returns whether the field exists."""
    cdef int status
    cdef int committed
    cdef Slice name = bytes_slice(key)
    cdef Slice item = bytes_slice(field)
    with nogil:
        store.lock()
        status = op_field_expire_at(store.keyspace, name, item, deadline_ms)
        committed = store.committer.commit_held()
    store.committer.settle(status, committed)
    return status == 1


def held_content(Store store not None, bytes key not None, str kind not None):
    """The elements that a key stores of a kind, also if another kind hides them. TTLs are ignored."""
    cdef Slice name = bytes_slice(key)
    cdef Buffer content
    cdef int status, number = KIND_NUMBERS[kind]
    buffer_init(&content)
    with nogil:
        store.lock()
        status = store.keyspace.begin(name)
        if status >= 0:
            status = kind_content(store.keyspace, number, SIZE_MAX, &content)
        store.unlock()
    try:
        store._check(status)
        return decoded_content(number, slice_bytes(buffer_slice(&content)))
    finally:
        buffer_free(&content)


def copy_key(Store store not None, bytes source not None, bytes target not None):
    """Atomically replace `target` by the content of `source`, another key. Returns whether there is a source."""
    if source == target:
        raise ValueError("the source and the target are the same key")
    results = []
    run_batch(store, [_copy_locked], [(results, store, source, target)])
    return results[0]


def _copy_locked(list results, Store store, bytes source, bytes target):
    results.append(store._check(op_copy(store, bytes_slice(source), bytes_slice(target))) > 0)


def keep_notes(Store store not None, bint wanted=True):
    """From now on note what joins discard, or don't."""
    with nogil:
        store.lock()
    store.keyspace.notes.wanted = wanted
    store.unlock()


def replace_entry(Store store not None, bytes entry_key not None, bytes value not None):
    """Overwrite a stored entry, bypassing the log, the digests and the indexes."""
    store.keyspace.lsm[entry_key] = value

"""Operations in groups: see groups.pxd."""

from cpython.bytes cimport PyBytes_Check, PyBytes_GET_SIZE
from libc.stdint cimport uint64_t
from libc.stdlib cimport free, malloc

from everwrite.bindings.access cimport to_bytes
from everwrite.keys.atomic cimport atomic_begin, atomic_end, atomic_rollback
from everwrite.keys.fast_path cimport delete_quick, get_quick, set_quick
from everwrite.keys.generic cimport op_delete
from everwrite.types.strings.strings cimport op_get, op_set
from everwrite.replica.store cimport Store
from everwrite.util.arguments cimport bytes_slice, slice_bytes
from everwrite.util.coding cimport (
    Buffer, Reader, Slice, buffer_free, buffer_init, buffer_slice, get_slice, get_u8, put_slice, put_u8, reader_of,
    slice_of,
)
from everwrite.util.status cimport Status

from collections.abc import Iterator

from everwrite.errors import ReadOnlyError

cdef enum:
    # Operations of a group under one acquisition of the lock. Long enough for their memory to be fetched ahead,
    # short enough for others not to wait.
    GROUP_OPERATIONS = 256
    GROUP_BYTES = 1 << 20
    HELD_OPERATIONS = 512        # more of them let the GIL go
    SLOT_AHEAD = 16              # how far ahead of an operation its slot in the index is fetched; a power of two
    ENTRY_AHEAD = 8              # and its entry


cdef size_t run(
    Store store, const Slice* keys, const Slice* values, size_t start, size_t stop, bint waits, int* status,
    size_t* erased
) noexcept nogil:
    """Write, or, where a value's data is NULL, delete keys[start:stop], with memory fetched ahead.

    Needs the lock. Returns where it ended: at `stop`; or at an operation that failed with *status; or, unless
    `waits`, at one that can't be done at once.
    """
    cdef uint64_t hashes[SLOT_AHEAD]
    cdef Slice old
    cdef bint found
    cdef size_t slot = start
    cdef size_t entry = start
    cdef size_t at = start
    status[0] = Status.OK
    while at < stop:
        while slot < stop and slot < at + SLOT_AHEAD:
            hashes[slot & (SLOT_AHEAD - 1)] = store.keyspace.prefetch(keys[slot])
            slot += 1
        while entry < stop and entry < at + ENTRY_AHEAD:
            store.keyspace.prefetch_entry(hashes[entry & (SLOT_AHEAD - 1)])
            entry += 1
        if values[at].data == NULL:
            status[0] = delete_quick(store.keyspace, keys[at], hashes[at & (SLOT_AHEAD - 1)])
        else:
            status[0] = set_quick(store.keyspace, keys[at], hashes[at & (SLOT_AHEAD - 1)], values[at])
        if status[0] == Status.WOULD_BLOCK:
            if not waits:
                return at
            if values[at].data == NULL:
                status[0] = op_delete(store.keyspace, keys[at])
            else:
                status[0] = op_set(store.keyspace, keys[at], values[at], 0, 0, &old, &found)
        if status[0] < 0:
            return at
        if values[at].data == NULL:
            erased[0] += status[0]
        at += 1
    return at


# ---- many keys ----


cdef int lookup_group(Store store, list keys, Py_ssize_t start, Py_ssize_t stop, list into) except -1:
    """Append the values of keys[start:stop], with memory fetched ahead, under one acquisition of the lock."""
    cdef uint64_t hashes[SLOT_AHEAD]
    cdef Slice value
    cdef Py_ssize_t slot = start
    cdef Py_ssize_t entry = start
    cdef Py_ssize_t at
    cdef int status = Status.OK
    cdef list late = None
    store.lock()
    try:
        for at in range(start, stop):
            while slot < stop and slot < at + SLOT_AHEAD:
                hashes[slot & (SLOT_AHEAD - 1)] = store.keyspace.prefetch(bytes_slice(keys[slot]))
                slot += 1
            while entry < stop and entry < at + ENTRY_AHEAD:
                store.keyspace.prefetch_entry(hashes[entry & (SLOT_AHEAD - 1)])
                entry += 1
            status = get_quick(store.keyspace, bytes_slice(keys[at]), hashes[at & (SLOT_AHEAD - 1)], &value)
            if status == 1:
                into.append(slice_bytes(value))
                continue
            into.append(None)
            if status == Status.WOULD_BLOCK:
                if late is None:
                    late = []
                late.append(at)
            elif status < 0:
                break
    finally:
        store.unlock()
    if status < 0 and status != Status.WOULD_BLOCK:
        store._check(status)
    if late is not None:
        _lookup_late(store, keys, late, into, len(into) - stop)
    return 0


cdef int _lookup_late(Store store, list keys, list late, list into, Py_ssize_t offset) except -1:
    """Those of a group that files have to be read for: without the GIL."""
    cdef size_t count = len(late)
    cdef Slice* names = <Slice*>malloc(count * sizeof(Slice))
    cdef Buffer found
    cdef Reader reader
    cdef Slice value
    cdef size_t i
    cdef int status = Status.OK
    buffer_init(&found)
    try:
        if names == NULL:
            raise MemoryError("out of memory for a group of keys")
        for i in range(count):
            names[i] = bytes_slice(keys[late[i]])
        with nogil:
            store.lock()
            for i in range(count):
                status = op_get(store.keyspace, names[i], &value)
                if status < 0:
                    break
                if put_u8(&found, status == 1) != 0 or (status == 1 and put_slice(&found, value) != 0):
                    status = Status.ERR_MEMORY
                    break
            store.unlock()
        store._check(status)
        reader = reader_of(buffer_slice(&found))
        for i in range(count):
            if get_u8(&reader):
                into[<Py_ssize_t>late[i] + offset] = slice_bytes(get_slice(&reader))
    finally:
        free(names)
        buffer_free(&found)
    return 0


cdef object get_many(Store store, keys):
    cdef list names = [to_bytes(key) for key in keys]
    cdef list found = []
    cdef Py_ssize_t start = 0
    cdef Py_ssize_t stop
    store.errors.check_usable()
    while start < len(names):
        stop = min(start + GROUP_OPERATIONS, len(names))
        lookup_group(store, names, start, stop, found)
        start = stop
    return found


cdef size_t run_group(Store store, list keys, list values, Py_ssize_t start, Py_ssize_t stop) except? 0:
    """Write, or, without `values`, delete keys[start:stop]. Returns how many were deleted.

    When one fails, those before it stay.
    """
    cdef size_t erased = 0
    cdef Py_ssize_t postponed = stop - start
    while postponed:
        start, postponed = stop - postponed, 0
        erased += _run_frame(store, keys, values, start, stop, &postponed)
    return erased


cdef size_t _run_frame(
    Store store, list keys, list values, Py_ssize_t start, Py_ssize_t stop, Py_ssize_t* postponed
) except? 0:
    """As `run_group`, in one frame of the log. *postponed: how many operations at the end wait for disk space."""
    cdef size_t count = stop - start
    cdef Slice* names = <Slice*>malloc(2 * count * sizeof(Slice))
    cdef size_t erased = 0
    cdef size_t done = 0
    cdef size_t i
    cdef int logged
    cdef int committed
    cdef int status = Status.WOULD_BLOCK
    if names == NULL:
        raise MemoryError("out of memory for a group of operations")
    for i in range(count):
        names[i] = bytes_slice(keys[start + i])
        names[count + i] = slice_of(NULL, 0) if values is None else bytes_slice(values[start + i])
    if store.trylock():
        store.log.batch_begin()
        store.log.values_stay = True
        done = run(store, names, names + count, 0, count, False, &status, &erased)
        if status != Status.WOULD_BLOCK and status != Status.ERR_READ_ONLY:
            logged = store.log.batch_end()
            free(names)
            store.committer.checked_release(logged if logged < 0 else status)
            return erased
    else:
        with nogil:
            store.lock()
        store.log.batch_begin()
        store.log.values_stay = True
    with nogil:
        done = run(store, names, names + count, done, count, True, &status, &erased)
        logged = store.log.batch_end()
        committed = store.committer.commit_held()
    free(names)
    if status == Status.ERR_READ_ONLY and logged >= 0 and committed >= 0 and store.maintenance.await_room(False):
        postponed[0] = stop - start - done
    else:
        store.committer.settle(logged if logged < 0 else status, committed)
    return erased


cdef object put_many(Store store, pairs):
    cdef list names = []
    cdef list texts = []
    cdef Py_ssize_t size = 0
    store.errors.check_usable()
    if hasattr(pairs, "keys"):
        pairs = pairs.items()
    try:
        for key, value in pairs:
            key, value = to_bytes(key), to_bytes(value)
            names.append(key)
            texts.append(value)
            size += PyBytes_GET_SIZE(key) + PyBytes_GET_SIZE(value)
            if len(names) == GROUP_OPERATIONS or size >= GROUP_BYTES:
                full, names = names, []
                full_texts, texts = texts, []
                size = 0
                run_group(store, full, full_texts, 0, len(full))
    finally:
        if names:
            run_group(store, names, texts, 0, len(names))


cdef object delete_many(Store store, keys):
    cdef list names = [to_bytes(key) for key in keys]
    cdef Py_ssize_t erased = 0
    cdef Py_ssize_t start = 0
    cdef Py_ssize_t stop
    store.errors.check_usable()
    while start < len(names):
        stop = min(start + GROUP_OPERATIONS, len(names))
        erased += run_group(store, names, None, start, stop)
        start = stop
    return erased


# ---- batches ----


cdef int run_batch(Store store, list keys, list values) except -1:
    """Run operations together, or none of them; see `write_batch`."""
    while True:
        try:
            return _run_atomically(store, keys, values)
        except ReadOnlyError:
            if _has_iterator(values) or not store.maintenance.await_room(False):
                raise


cdef bint _has_iterator(arguments) except -1:
    """Whether a recorded call has an argument that its first attempt has consumed."""
    for each in arguments:
        if isinstance(each, Iterator) or (type(each) is tuple and _has_iterator(each)):
            return True
        if type(each) is dict and _has_iterator(each.values()):
            return True
    return False


cdef int _run_atomically(Store store, list keys, list values) except -1:
    cdef int status
    store.lock()
    if store.keyspace.atomic:
        # Inside of another batch's operation: a part of that.
        try:
            return run_operations(store, keys, values, False)
        finally:
            store.unlock()
    status = atomic_begin(store.keyspace)
    if status == Status.OK:
        try:
            run_operations(store, keys, values, True)
        except BaseException:
            with nogil:
                atomic_rollback(store.keyspace)
                store.unlock()
            raise
        status = atomic_end(store.keyspace)
    store.committer.checked_release(status)
    return 0


cdef int run_operations(Store store, list keys, list values, bint outermost) except -1:
    """Run what a batch recorded, with the lock held: calls one by one, writes and deletes in runs.

    Only the lists of the outermost batch live until it is logged.
    """
    cdef size_t count = len(keys)
    cdef Slice* names = <Slice*>malloc(2 * count * sizeof(Slice))
    cdef size_t start = 0
    cdef size_t stop
    try:
        if names == NULL:
            raise MemoryError("out of memory for a batch")
        while start < count:
            stop = start
            while stop < count and PyBytes_Check(keys[stop]):
                names[stop] = bytes_slice(keys[stop])
                value = values[stop]
                names[count + stop] = slice_of(NULL, 0) if value is None else bytes_slice(value)
                stop += 1
            if stop > start:
                store.log.values_stay = outermost
                try:
                    _run_held(store, names, names + count, start, stop)
                finally:
                    store.log.values_stay = False
            if stop < count:
                keys[stop](*values[stop])
                stop += 1
            start = stop
    finally:
        free(names)
    return 0


cdef int _run_held(Store store, const Slice* keys, const Slice* values, size_t start, size_t stop) except -1:
    cdef size_t erased = 0
    cdef int status = Status.WOULD_BLOCK
    if stop - start <= HELD_OPERATIONS:
        start = run(store, keys, values, start, stop, False, &status, &erased)
    if status == Status.WOULD_BLOCK:
        with nogil:
            run(store, keys, values, start, stop, True, &status, &erased)
    store._check(status)
    return 0

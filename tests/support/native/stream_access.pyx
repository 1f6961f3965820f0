"""Writes to streams, and their summaries and group records. `everwrite.types.streams.stream_access` describes IDs."""

from libc.stdint cimport int64_t, uint8_t, uint64_t
from libc.stdlib cimport free
from libc.string cimport memset

from everwrite.crdt._native cimport ELEMENT_WRITE, KIND_STREAM, MAX_KEY, MAX_VALUE, vector_covers, walk_element
from everwrite.keys._native cimport (
    ADD_DONE, ID_EXPLICIT, ID_GENERATE, STREAM_ID_BYTES, TRIM_MAX_LENGTH, Keyspace, StreamId, Summary, Trim,
    delta_begin, delta_end, load_id, op_stream_add, op_stream_load, op_stream_trim, put_element, put_removals, store_id,
    stream_delta_begin, stream_name_valid,
)
from everwrite.replica._native cimport Store
from everwrite.storage._native cimport Walk, walk_free, walk_next
from everwrite.util._native cimport (
    Slice, Status, bytes_slice, bytes_slices, check_bytes, empty_slice, fault_corrupt, fault_key, put_bytes,
    slice_bytes,
)

from collections import namedtuple

from everwrite.bindings.postponed_writes import repeats_postponed
from everwrite.types.streams.stream_access import MIN_ID

StreamSummary = namedtuple("StreamSummary", "length added last max_deleted writers", module=__name__)
StreamWriter = namedtuple("StreamWriter", "id first last gap_start gap_end", module=__name__)


cdef bytes _id_bytes(StreamId value):
    cdef uint8_t stored[STREAM_ID_BYTES]
    store_id(stored, value)
    return stored[:STREAM_ID_BYTES]


cdef StreamId _id_of(bytes stored) except *:
    if len(stored) != STREAM_ID_BYTES:
        raise ValueError(f"a stream ID has {STREAM_ID_BYTES} bytes, not {len(stored)}")
    return load_id(<const uint8_t*>stored)


cdef list _entry_values(Keyspace keys):
    cdef size_t i
    return [slice_bytes(keys.element.dots[i].value) for i in range(keys.element.size)]


cdef bint _is_stable(Keyspace keys) noexcept:
    cdef size_t i
    for i in range(keys.element.size):
        if not vector_covers(keys.background(), keys.element.dots[i].dot.origin, keys.element.dots[i].dot.timestamp):
            return False
    return True


def stream_region_tag(Store store not None):
    """The last six digits of the sequence part of generated IDs; 0 if there is only one region."""
    return store.keyspace.stream_id_tag


def stream_summary(Store store not None, bytes key not None):
    """The stream's `StreamSummary`, or None if the key does not exist."""
    cdef Summary found
    cdef size_t i
    store.lock()
    try:
        if not store._check(op_stream_load(store.keyspace, bytes_slice(key), &found)):
            return None
        writers = [
            tuple.__new__(StreamWriter, (
                found.writers[i].id, _id_bytes(found.writers[i].first), _id_bytes(found.writers[i].last),
                _id_bytes(found.writers[i].gap_start), _id_bytes(found.writers[i].gap_end),
            ))
            for i in range(found.writer_count)
        ]
    finally:
        store.unlock()
    return tuple.__new__(
        StreamSummary, (found.length, found.added, _id_bytes(found.last), _id_bytes(found.max_deleted), writers)
    )


def stream_record(Store store not None, bytes key not None, bytes name not None):
    """The values of an element, oldest first: none if it is absent, several after concurrent writes."""
    store.lock()
    try:
        found = store._check(store.keyspace.load_as(bytes_slice(key), KIND_STREAM, bytes_slice(name)))
        return _entry_values(store.keyspace) if found else []
    finally:
        store.unlock()


def stream_records(
    Store store not None, bytes key not None, bytes prefix not None, bytes start not None, Py_ssize_t count
):
    """(rest of the name, values, stable) of up to `count` elements named `prefix` + something from `start` on.

    `stable`: the horizon covers the element's writes, so every write that was concurrent with them has arrived.
    """
    cdef Keyspace keys = store.keyspace
    cdef Walk walk
    cdef Slice rest
    found = []
    edge = prefix + start
    store.lock()
    try:
        if not store._check(keys.begin_as(bytes_slice(key), KIND_STREAM)) or len(prefix) > MAX_KEY:
            return found
        try:
            store._check(keys.walk_elements(KIND_STREAM, &walk))
            store._check(put_bytes(&walk.prefix, <const char*>prefix, len(prefix)))
            store._check(put_bytes(&walk.edge, <const char*>edge, len(edge)))
            while len(found) < count and store._check(walk_next(&walk, keys.lsm, &rest)):
                if walk_element(&walk, keys.lsm, &keys.element) < 0:
                    store._check(fault_corrupt(b"key state", 0, b"an element can't be decoded"))
                found.append((slice_bytes(rest), _entry_values(keys), _is_stable(keys)))
        finally:
            walk_free(&walk, keys.lsm)
    finally:
        store.unlock()
    return found


cdef int _put_elements(Keyspace keys, dict elements) except? -1:
    cdef int status = Status.OK
    for name, value in elements.items():
        check_bytes(name)
        if value is not None:
            check_bytes(value)
        if len(name) > MAX_KEY or (value is not None and len(value) > MAX_VALUE):
            return fault_key(Status.ERR_TOO_LARGE, keys.loaded_key())
        if not stream_name_valid(bytes_slice(name)):
            raise ValueError(f"{name[:40]!r} is not the name of an element of a stream")
        status = keys.load_element(KIND_STREAM, bytes_slice(name))
        if status >= 0 and value is not None:
            status = put_element(keys, KIND_STREAM, bytes_slice(name), ELEMENT_WRITE, bytes_slice(value), 0, True)
        elif status > 0:
            status = put_element(keys, KIND_STREAM, bytes_slice(name), 0, empty_slice(), 0, True)
        if status < 0:
            break
    return status


def stream_write(
    Store store not None, bytes key not None, dict elements not None, *, last=None, max_deleted=None, added=None
):
    """Write elements by name (None removes one) and set fields of the summary, as one change.

    Creates the stream if the key does not exist, unless the change only removes.
    """
    cdef Keyspace keys = store.keyspace
    cdef Summary current
    cdef int status
    cdef bint writes = last is not None or max_deleted is not None or added is not None
    for value in elements.values():
        writes |= value is not None
    store.lock()
    try:
        if not store._check(op_stream_load(keys, bytes_slice(key), &current)) and not writes:
            return
        if max_deleted is not None:
            current.max_deleted = _id_of(max_deleted)
        if last is not None:
            # It may be lower than what other origins have recorded.
            current.last = _id_of(last)
            current.consolidate = True
        if added is not None:
            current.offset += <uint64_t>added - current.added
            current.offset_version += 1
        status = stream_delta_begin(keys, &current) if writes else delta_begin(keys) or put_removals(keys, KIND_STREAM)
        if status >= 0:
            status = _put_elements(keys, elements)
        if status >= 0:
            status = delta_end(keys)
    finally:
        store.unlock()
    store.lock()
    store.committer.checked_release(status)


@repeats_postponed
def stream_add(Store store not None, bytes key not None, items, entry_id=None):
    """Append an entry of alternating fields and values, and return its ID; None if `entry_id` is not above the last."""
    cdef StreamId entry = _id_of(MIN_ID if entry_id is None else entry_id)
    cdef int mode = ID_GENERATE if entry_id is None else ID_EXPLICIT
    cdef size_t count = len(items)
    cdef Trim untrimmed
    cdef int status
    if count == 0 or count % 2:
        raise ValueError("an entry needs at least one field, and a value for each")
    cdef Slice* slices = bytes_slices(items)
    memset(&untrimmed, 0, sizeof(Trim))
    store.lock()
    status = op_stream_add(store.keyspace, bytes_slice(key), &entry, mode, slices, count, True, &untrimmed)
    free(slices)
    return _id_bytes(entry) if store.committer.checked_release(status) == ADD_DONE else None


def stream_trim(Store store not None, bytes key not None, uint64_t max_length):
    """Remove the oldest entries beyond `max_length`, and return how many."""
    cdef Trim rule
    cdef int64_t removed
    memset(&rule, 0, sizeof(Trim))
    rule.rule = TRIM_MAX_LENGTH
    rule.max_length = max_length
    store.lock()
    store.committer.checked_release(op_stream_trim(store.keyspace, bytes_slice(key), &rule, &removed))
    return removed

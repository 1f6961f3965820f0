"""The names of stored keys, page by page, and of those with updates beyond given positions, from a log or a state."""

from libc.stdint cimport uint64_t

from everwrite.crdt.change cimport Change, change_parse
from everwrite.crdt.clock cimport Vector, vector_free, vector_get, vector_init, vector_load
from everwrite.crdt.partitions cimport PartitionSet
from everwrite.crdt.state cimport SPACE_USER
from everwrite.keys.changes.change_log cimport FRAME_PIECE
from everwrite.keys.keyspace cimport Keyspace
from everwrite.replica.log.frame_iterator cimport LogFrame, next_change, open_frame
from everwrite.replica.log.log_reader cimport LogReader, read_log
from everwrite.replica.store cimport Store
from everwrite.storage.lsm cimport LsmIterator
from everwrite.util.arguments cimport bytes_slice, slice_bytes
from everwrite.util.coding cimport (
    Buffer, Reader, Slice, buffer_free, buffer_init, buffer_slice, get_slice, put_slice, reader_left, reader_of,
    slice_of,
)
from everwrite.util.status cimport Status, check

from everwrite.errors import LogCutError, ProtocolError

cdef enum:
    # The store is locked for one page.
    PAGE_KEYS = 4096
    PAGE_BYTES_PER_KEY = 16


def key_page(
    Keyspace keys not None, bytes start not None, size_t limit=PAGE_KEYS, PartitionSet scope=None, after=None
):
    """The keys in `scope` among the next `limit` stored ones from `start` on, deleted and expired ones included.

    Long names end a page earlier. With `after`, timestamps by origin, only keys with a later update of such an origin.
    Returns the keys and the `start` of the next page, or None at the end. Raises ClosedError or StorageError.
    """
    cdef bytes entry = bytes([SPACE_USER]) + start
    cdef Slice first = bytes_slice(entry)
    cdef Vector least
    cdef const Vector* wanted = NULL if after is None else &least
    cdef Buffer found
    cdef Reader r
    cdef int status
    vector_init(&least)
    buffer_init(&found)
    try:
        vector_load(&least, {origin: timestamp + 1 for origin, timestamp in (after or {}).items()})
        with nogil:
            keys.lock()
            status = keys.errors.failed or _collect_page(keys, first, limit, wanted, scope, &found)
            keys.unlock()
        keys.errors.check(status)
        r, names = reader_of(buffer_slice(&found)), []
        while reader_left(&r):
            names.append(slice_bytes(get_slice(&r)))
        return names, names.pop() if status else None
    finally:
        vector_free(&least)
        buffer_free(&found)


def updated_keys(Store store not None, after, bytes partitions not None, int bits, bytes start not None):
    """A `key_page` with updates later than `after`, in `partitions`: a bitmap of 2 ** `bits`."""
    return key_page(store.keyspace, start, PAGE_KEYS, PartitionSet(partitions, bits, store.keyspace.placement), after)


def logged_keys(Store store not None, after, uint64_t since):
    """A superset of the `updated_keys` whose updates were made after the timestamp `since`, from the log's tail.

    None if the log does not reach back that far. It does not hold the store's lock. Raises StorageError.
    """
    cdef uint64_t end = store.log.wal.end
    cdef LogReader reader
    cdef Slice frame
    cdef LogFrame entries
    cdef Change change
    cdef Vector least
    cdef int status
    cdef set found = set()
    # A state can be logged long before the changes in it, but not before they were made.
    margin = store.clock.max_drift_ms << 16
    index = list(store.log.index)
    starts = [at for at, applied in index if not applied or max(applied.values()) + margin < since]
    if not starts:
        return None
    store.commit_log()
    vector_init(&least)
    try:
        vector_load(&least, {origin: timestamp + 1 for origin, timestamp in after.items()})
        reader = read_log(store.keyspace, max(starts))
        with nogil:
            status = reader.next(end, &frame)
            while status == 1 and frame.data[0] != FRAME_PIECE:
                entries = open_frame(frame)
                while next_change(&entries, &change) == 1:
                    _note_logged(&change, &least, found)
                status = reader.next(end, &frame)
        return None if check(status) else sorted(found)
    except LogCutError:
        return None
    finally:
        vector_free(&least)


cdef int _note_logged(const Change* change, const Vector* least, set found) except -1 nogil:
    if change.key.data[0] == SPACE_USER and (
        change.dot.timestamp == 0 or 0 < vector_get(least, change.dot.origin) <= change.dot.timestamp
    ):
        with gil:
            found.add(change.key.data[1 : change.key.size])
    return 0


cdef int _collect_page(
    Keyspace keys, Slice first, size_t limit, const Vector* least, PartitionSet scope, Buffer* found
) noexcept nogil:
    """A Status, or 1 if the last name in `found` is the start of the next page."""
    cdef LsmIterator* it = keys.lsm.iterator()
    cdef Slice stored, name
    cdef size_t looked = 0, bytes_max = PAGE_BYTES_PER_KEY * max(limit, <size_t>PAGE_KEYS)
    cdef int status
    if it == NULL:
        return Status.ERR_MEMORY
    status = keys.lsm.seek(it, first)
    while status == 1:
        stored = keys.lsm.key(it)
        name = slice_of(stored.data + 1, stored.size - 1)
        if stored.data[0] != SPACE_USER:
            status = Status.OK
            break
        if looked == limit or found.size >= bytes_max:
            status = Status.ERR_MEMORY if put_slice(found, name) else 1
            break
        looked += 1
        if scope is None or scope.has_entry(stored):
            status = Status.OK if least == NULL else keys.load(SPACE_USER, name)
            if status >= 0 and (least == NULL or _has_update_from(keys, least)) and put_slice(found, name):
                status = Status.ERR_MEMORY
        if status >= 0:
            status = keys.lsm.next(it)
    keys.lsm.iterator_free(it)
    return status


cdef bint _has_update_from(Keyspace keys, const Vector* least) noexcept nogil:
    cdef size_t i
    for i in range(keys.head.size):
        if 0 < vector_get(least, keys.head.rows[i].origin) <= keys.head.rows[i].context:
            return True
    return False


def user_changes_in(bytes body not None):
    """(key, origin, timestamp) of each change of a user key in the body of a batch. Raises ProtocolError."""
    cdef Reader groups = reader_of(bytes_slice(body))
    cdef Reader group
    cdef Change change
    found = []
    while reader_left(&groups) and not groups.failed:
        group = reader_of(get_slice(&groups))
        while reader_left(&group):
            if change_parse(get_slice(&group), &change) < 0 or group.failed:
                raise ProtocolError("malformed batch: one of its changes can't be decoded")
            # Whole states, which a change may need, have no dot.
            if change.dot.timestamp and change.key.data[0] == SPACE_USER:
                found.append((change.key.data[1 : change.key.size], change.dot.origin, change.dot.timestamp))
    if groups.failed:
        raise ProtocolError("malformed batch: a group ends behind its body")
    return found

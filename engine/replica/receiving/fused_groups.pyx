"""Fusing atomic groups; see fused_groups.pxd."""

from libc.stdint cimport uint64_t

from everwrite.crdt.batch cimport BATCH_CHANGES, BATCH_SELECTED, Batch
from everwrite.crdt.change cimport PART_SEEN, Change, Part, change_parse, dot_at, part_next, put_seen
from everwrite.crdt.clock cimport Dot
from everwrite.replica.store cimport Store
from everwrite.util.arguments cimport bytes_slice, slice_bytes
from everwrite.util.coding cimport (
    Buffer, Reader, buffer_free, buffer_init, buffer_slice, get_slice, reader_left, reader_of,
)
from everwrite.util.status cimport check

from everwrite.crdt.batch import encode_batch
from everwrite.crdt.parts import as_body
from everwrite.errors import ProtocolError
from everwrite.replica.locking import Locked

__all__ = ["fuse_groups", "note_transactions", "pulled_bytes", "waive_transactions"]


def note_transactions(Store store not None, need, dict positions not None):
    """Give the state that was supplied for a `Need` its sender's `Store.transaction_positions`.

    A batch that would join it before these are applied then returns `LaterTransactions`.
    """
    with Locked(store.keyspace):
        store.receiver.staging.note_transactions(need.namespace_key, need.origin, positions)


def pulled_bytes(Store store not None):
    """The size of the supplied states that wait for their groups, without the largest, which no group could avoid."""
    with Locked(store.keyspace):
        sizes = [len(kept[0]) for states in store.receiver.staging.kept.values() for kept in states.values()]
    return sum(sizes) - max(sizes, default=0)


def waive_transactions(Store store not None, uint64_t origin, uint64_t timestamp):
    """Let the supplied states be joined ahead of an origin's transactions up to `timestamp`."""
    with Locked(store.keyspace):
        store.receiver.staging.waive_transactions(origin, timestamp)


def fuse_groups(batches, uint64_t origin, uint64_t after, uint64_t upto):
    """A batch with one group: the changes of `origin` beyond `after`, up to the end of the group that reaches `upto`.

    `batches` are consecutive decoded batches of a stream, which may skip partitions. Returns None if they do not reach
    from `after` to `upto`. Raises ProtocolError for a malformed batch.
    """
    cdef Batch batch
    cdef Reader groups
    cdef uint64_t ended = after, reached = after    # the last group that was taken, and the stream
    cdef Py_ssize_t count, searched = 0
    changes, kind = [], BATCH_CHANGES
    for batch in batches:
        if batch.kind != BATCH_CHANGES and batch.kind != BATCH_SELECTED:
            continue
        if any([span.origin == origin and span.after > reached for span in batch.spans]):
            return None
        groups = reader_of(batch.content)
        while reader_left(&groups) and reached < upto:
            count = len(changes)
            reached = _take_group(&groups, origin, reached, changes)
            if len(changes) == count:
                continue
            if ended >> 16 != reached >> 16:
                _mark_group_end(changes, searched, count)
                searched = count
            ended = reached
        if batch.kind == BATCH_SELECTED:
            kind = BATCH_SELECTED
            if reached < upto:
                reached = max([reached] + [span.upto for span in batch.spans if span.origin == origin])
        if reached >= upto:
            body = as_body([as_body(changes)]) if changes else b""
            return encode_batch(kind, [(origin, after, reached)], len(changes), body, compress=False)
    return None


cdef bint ends_fused_group(const Change* change) noexcept nogil:
    cdef Reader r = reader_of(change.parts)
    cdef Part part
    while part_next(&r, &part) == 1:
        if part.tag == PART_SEEN and part.dot_count == 1 and dot_at(part.dots, 0).timestamp == 0:
            return True
    return False


cdef int _mark_group_end(list changes, Py_ssize_t start, Py_ssize_t end) except -1:
    """Mark those of `changes[start:end]` in the last millisecond with an effect. A void write must stay empty."""
    cdef Change change
    cdef uint64_t last_ms = 0
    cdef Py_ssize_t i
    for i in range(end - 1, start - 1, -1):
        change_parse(bytes_slice(changes[i]), &change)
        if not (change.parts.size and change.dot.timestamp):
            continue
        last_ms = last_ms or change.dot.timestamp >> 16
        if change.dot.timestamp >> 16 < last_ms:
            break
        if not ends_fused_group(&change):
            changes[i] = _with_group_end(changes[i], change.dot.origin)
    return 0


cdef bytes _with_group_end(bytes body, uint64_t origin):
    """The mark is a seen dot with the timestamp 0, which has no effect on the state."""
    cdef Buffer part
    cdef Dot nothing = Dot(origin, 0)
    buffer_init(&part)
    try:
        check(put_seen(&part, &nothing, 1))
        return body + slice_bytes(buffer_slice(&part))
    finally:
        buffer_free(&part)


cdef uint64_t _take_group(Reader* groups, uint64_t origin, uint64_t after, list changes) except? 0:
    """Append the next group's changes of `origin` beyond `after`, with its states. Returns the position after them.

    A relayed group may itself be fused, and begin before `after`.
    """
    cdef Reader group = reader_of(get_slice(groups))
    cdef uint64_t reached = after
    cdef size_t count = len(changes)
    cdef Change change
    while reader_left(&group) or groups.failed:
        if groups.failed or change_parse(get_slice(&group), &change) < 0:
            raise ProtocolError("malformed batch: a change in it can't be decoded")
        if change.dot.timestamp == 0 or (change.dot.origin == origin and change.dot.timestamp > after):
            changes.append(slice_bytes(change.body))
            reached = max(reached, change.dot.timestamp)
    if reached == after:
        del changes[count:]
    return reached

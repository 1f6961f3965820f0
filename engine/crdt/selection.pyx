"""Filters for batches of changes: by partition, for relaying, and by version vector."""

from libc.stdint cimport uint64_t

from everwrite.crdt.change cimport Change, change_parse, change_validate
from everwrite.crdt.clock cimport vector_covers
from everwrite.crdt.horizons cimport Horizon
from everwrite.crdt.partitions cimport PartitionSet
from everwrite.crdt.state cimport SPACE_USER
from everwrite.util.coding cimport (
    Buffer, Reader, Slice, buffer_free, buffer_init, buffer_slice, get_slice, put_slice, reader_left, reader_of,
    slice_of,
)
from everwrite.util.status cimport Status

from everwrite.crdt.batch import CHANGES, SELECTED, decode_batch, encode_batch
from everwrite.errors import ProtocolError


def select_changes(bytes batch not None, bytes partitions not None, int bits, bytes passed=None, placement=None):
    """Of a batch of changes those of users' keys in some partitions, and all that are of the store's own entries.

    `partitions`: a bitmap of 2 ** `bits` (see `partitions.PartitionSet`). `passed`: what this function made of earlier
    batches of the same stream, without a change in it, that its receiver wasn't sent: it is included, so that the
    receiver lacks nothing. `placement`: the `PlacementRule`; None is the whole-key rule.

    Returns the batch and the number of changes in it. Other batches than those of changes are returned as they are.
    Raises ProtocolError when the batch is malformed.
    """
    cdef PartitionSet wanted = PartitionSet(partitions, bits, placement)
    envelope = decode_batch(batch)
    if envelope.kind not in (CHANGES, SELECTED):
        return batch, envelope.count
    before = {span.origin: span for span in decode_batch(passed).spans} if passed is not None else {}
    spans = []
    for span in envelope.spans:
        earlier = before.pop(span.origin, None)
        # A stream that has begun again may go back behind what was passed over, but leaves nothing out.
        joins = earlier is not None and earlier.upto >= span.after
        spans.append((span.origin, min(earlier.after, span.after), max(earlier.upto, span.upto)) if joins else span)
    body, count = _filter(envelope.body, wanted, None)
    if count == envelope.count and not before and spans == list(envelope.spans):
        return batch, count
    # The rest of what was passed over: of origins that this batch isn't about.
    return encode_batch(SELECTED, [*before.values(), *spans], count, body), count


def drop_covered(bytes batch not None, Horizon covered not None):
    """A batch without the changes of user keys that the horizon `covered` covers; its spans pass over them.

    Batches of states and claims are returned as they are. Raises ProtocolError when the batch is malformed.
    """
    envelope, highest = decode_batch(batch), covered.highest
    if envelope.kind not in (CHANGES, SELECTED) or all(s.after >= highest.get(s.origin, 0) for s in envelope.spans):
        return batch
    body, count = _filter(envelope.body, None, covered)
    return batch if count == envelope.count else encode_batch(SELECTED, envelope.spans, count, body, compress=False)


cdef tuple _filter(bytes held, PartitionSet wanted, Horizon covered):
    """The body with the changes that are in `wanted` (None: all) and not `covered` (may be None), and their number."""
    cdef Slice data = slice_of(<const unsigned char*>held, len(held))
    cdef Buffer body
    cdef uint64_t count = 0
    cdef int status
    buffer_init(&body)
    try:
        with nogil:
            status = _select(data, wanted, covered, &body, &count)
        if status == Status.ERR_MEMORY:
            raise MemoryError("out of memory for a batch")
        if status < 0:
            raise ProtocolError("malformed batch: a change in it can't be decoded; nothing of it was passed on")
        return body.data[: body.size], count
    finally:
        buffer_free(&body)


cdef inline bint _is_covered(const Change* change, Horizon covered) noexcept nogil:
    return (
        covered is not None and change.dot.timestamp != 0 and change.key.data[0] == SPACE_USER
        and vector_covers(covered.of_entry(change.key), change.dot.origin, change.dot.timestamp)
    )


cdef int _select(Slice data, PartitionSet wanted, Horizon covered, Buffer* body, uint64_t* count) noexcept nogil:
    """Append the groups, as far as they are wanted, to *body. OK, ERR_DECODE or ERR_MEMORY."""
    cdef Reader r = reader_of(data)
    cdef Reader changes
    cdef Buffer group
    cdef Slice each
    cdef Change change
    cdef uint64_t newest = 0
    cdef int status = Status.OK
    buffer_init(&group)
    while reader_left(&r) and status == Status.OK:
        changes = reader_of(get_slice(&r))
        if r.failed:
            status = Status.ERR_DECODE
        group.size = 0
        while status == Status.OK and reader_left(&changes):
            each = get_slice(&changes)
            status = Status.ERR_DECODE if changes.failed else change_validate(each, False, &newest)
            if status < 0:
                break
            change_parse(each, &change)
            if (wanted is None or wanted.has_entry(change.key)) and not _is_covered(&change, covered):
                count[0] += 1
                if put_slice(&group, each) != 0:
                    status = Status.ERR_MEMORY
        if status == Status.OK and group.size and put_slice(body, buffer_slice(&group)) != 0:
            status = Status.ERR_MEMORY
    buffer_free(&group)
    return status

"""Writing and applying state records; see state_records.pxd."""

from libc.stdint cimport uint64_t

from functools import partial

from everwrite.crdt.batch cimport BATCH_CLAIM_RECORD, Batch, Bounds
from everwrite.crdt.change cimport Change, change_parse, is_part, put_change
from everwrite.crdt.clock cimport Dot, vector_covers, vector_get, vector_raise
from everwrite.keys.changes.change_log cimport FRAME_CHANGES, FRAME_RECORD
from everwrite.keys.keyspace cimport Keyspace
from everwrite.keys.merge cimport apply_change
from everwrite.replica.receiving.decoded_batch cimport DecodedBatch, is_claim_batch
from everwrite.replica.receiving.dependencies cimport positions_of_transactions
from everwrite.replica.receiving.inbound cimport BatchApplier, admit_group
from everwrite.replica.receiving.large_targets cimport set_aside_sweeps
from everwrite.replica.receiving.staging cimport Staging
from everwrite.replica.store cimport Store
from everwrite.util.arguments cimport bytes_slice, slice_bytes
from everwrite.util.coding cimport (
    Buffer, Reader, Slice, buffer_free, buffer_init, buffer_slice, get_slice, reader_left, reader_of, slice_of,
)
from everwrite.util.status cimport Status, check

from everwrite.crdt.need import Dependency, Joining
from everwrite.crdt.parts import as_body
from everwrite.errors import GapError, ProtocolError
from everwrite.replica.locking import Locked
from everwrite.replica.log.record_header import RecordHeader

__all__ = ["apply_and_record", "has_deferred_joins", "join_deferred", "set_recording"]

cdef Slice MARKER_KEY = slice_of(b"\x01record", 7)

cdef enum RecordLimit:
    RECORD_HEAD_BYTES = 256     # of a frame, without its dependencies, claim and states


def set_recording(Store store not None, bint records):
    """Choose whether repairs are logged as records, and replicas are offered pulled states. 0.5 reads no records."""
    store.receiver.records = records


def apply_and_record(Store store not None, bytes batch not None):
    """As `Store.apply_batch`, for a batch of a resync that the replicas of this store's region are to replay."""
    return store.receiver.apply_batch(batch, None, True)


def has_deferred_joins(Store store not None):
    """Whether `join_deferred` has work."""
    return len(store.receiver.staging.deferred) > 0


def join_deferred(Store store not None):
    """Take a step towards joining the large states that records have completed. Returns whether more are needed.

    Raises ReadOnlyError while the disk lacks the space, and StorageError. The step can be repeated after both.
    """
    return _step_deferred(store.receiver)


def _step_deferred(BatchApplier receiver not None):
    cdef Staging staging = receiver.staging
    with Locked(receiver.keys):
        if not staging.deferred:
            return False
        receiver.keys.errors.check_usable()
        resync, key, state = staging.deferred[0]
        if (joining := receiver.joins.unready([state])) is not None:
            joining.step()
            return True
        try:
            refusal = receiver.join_states(NULL, 0, [(key, state)])
        except ProtocolError:
            staging.resync.pop(resync, None)    # its claim is refused, and the sender starts again
        else:
            staging.note_refusal(resync, refusal)
        del staging.deferred[0]
        return len(staging.deferred) > 0


cdef object deferred_joins(BatchApplier receiver):
    return Joining((partial(_step_deferred, receiver),)) if receiver.staging.deferred else None


# ---- at the author ----


cdef object record_resync_batch(BatchApplier receiver, DecodedBatch decoded):
    cdef Batch envelope = decoded.envelope
    if not is_claim_batch(envelope):
        return _take_recorded(receiver, envelope, Dot(0, 0), {}, DEFERRED_BY_AUTHOR)
    # The resync has left out what this store held at its start.
    requires = {span.origin: span.after for span in envelope.spans if span.after}
    _log_record(receiver.keys, Dot(0, 0), RecordHeader(envelope.resync, envelope.index, 0, requires, decoded.data), b"")
    receiver.end_resync(envelope)
    return None


cdef int record_repair(BatchApplier receiver, list states) except -1:
    # This store has waited for the transactions in these states, and so must its replicas.
    header = RecordHeader(0, 0, 0, positions_of_transactions(receiver.keys, states), b"")
    body = as_body(states)
    _reserve_record(receiver.keys, header, body)
    _merge_recorded(receiver, body)
    _log_record(receiver.keys, Dot(0, 0), header, body)
    return receiver.keys.errors.check(receiver.settler.repair_queue.after_frame(Status.OK))


# ---- at a replica ----


cdef object apply_record(BatchApplier receiver, DecodedBatch decoded, waived):
    cdef Keyspace keys = receiver.keys
    cdef Batch envelope = decoded.envelope
    cdef Bounds span = envelope.bounds[0]
    cdef Dot marker = Dot(span.origin, span.upto)
    cdef uint64_t start = keys.log.wal.end, own = keys.last_timestamp()
    if vector_covers(&keys.applied, marker.origin, marker.timestamp):
        return None
    for origin, timestamp in decoded.requires.items() if waived is not None else ():
        if vector_get(&keys.applied, origin) < timestamp and origin >> 16 not in waived:
            return Dependency(origin, timestamp)
    if envelope.kind == BATCH_CLAIM_RECORD:
        return _replay_claim(receiver, envelope.body, marker, decoded.requires)
    joining = _take_recorded(receiver, envelope, marker, decoded.requires, DEFERRED_BY_REPLICA)
    if keys.last_timestamp() == own:
        receiver._note_foreign(start, marker.origin >> 16)
    return joining


cdef object _replay_claim(BatchApplier receiver, bytes data, Dot marker, dict requires):
    """A claim that this store cannot justify leaves only its marker. The sender then sees that, and resyncs."""
    cdef DecodedBatch decoded = DecodedBatch(data)
    cdef bint is_justified = True
    decoded.decode()
    cdef Batch claim = decoded.envelope
    if not is_claim_batch(claim):
        raise ProtocolError("malformed batch: the record of a claim holds no claim; nothing of it was applied")
    if (joining := deferred_joins(receiver)) is not None:
        return joining
    try:
        receiver._admit(claim, 0)
    except GapError:
        is_justified = False
    if is_justified and receiver.settle(data):
        return Joining((partial(_settle_recorded, receiver, data),))
    _log_record(receiver.keys, marker, RecordHeader(claim.resync, claim.index, 0, requires, data), b"")
    if is_justified:
        receiver.end_resync(claim)
    else:
        receiver.staging.resync.pop(claim.resync, None)
    return None


def _settle_recorded(BatchApplier receiver not None, bytes claim not None):
    try:
        return receiver.settle(claim)
    except GapError:
        return False    # `_replay_claim` finds that too


cdef int note_replayed_record(Staging staging, Slice header) except -1:
    record = RecordHeader.decode(slice_bytes(header))
    if record.resync:
        staging.resume_at(record.resync, record.joined)
    return 0


# ---- at both ----


cdef object _take_recorded(BatchApplier receiver, Batch envelope, Dot marker, dict requires, int deferred_max):
    """Join a batch of states, and log it. A large key is joined later, so that the stream goes on meanwhile."""
    cdef Staging staging = receiver.staging
    cdef bint is_usable = True
    cdef int refusal = 0
    resync, index, body = envelope.resync, envelope.index, envelope.body
    part, sweeps = _only_part(envelope), []
    if part is None and receiver.keys.fences is not None:
        body, _, refusal = receiver.keys.fences.screen_states(body, [])
    others = set_aside_sweeps(receiver.joins, bytes_slice(body), sweeps)
    if (part is not None or sweeps) and len(staging.deferred) >= deferred_max:
        return deferred_joins(receiver)
    header = RecordHeader(resync, index, 0, requires, b"")
    _reserve_record(receiver.keys, header, body)
    staging.rewind(resync, index)
    if resync and staging.parts.waiting:
        staging.drop_abandoned(resync, index, envelope.body)
    if part is None:
        _merge_recorded(receiver, body if others is None else others)
        staging.deferred += [(resync, key, state) for key, state in sweeps]
    elif is_usable := staging.is_next_part(resync, part):   # a restart loses the earlier parts
        for key, state in staging.take_parts(resync, envelope.content.data, envelope.content.size, False):
            staging.deferred.append((resync, key, state))
    if resync and is_usable:
        staging.note_joined(resync, index, refusal)
    _log_record(receiver.keys, marker, header._replace(joined=staging.joined.get(resync, 0)), body)
    receiver.keys.errors.check(receiver.settler.repair_queue.after_frame(Status.OK))
    return None


cdef bytes _only_part(Batch envelope):
    """The part that a valid batch of states consists of; None if it has whole states. Raises ProtocolError."""
    cdef Reader r = reader_of(envelope.content)
    cdef Change change
    while reader_left(&r):
        change_parse(get_slice(&r), &change)
        if is_part(&change) and envelope.count > 1:
            raise ProtocolError("malformed batch: a part of a state is not alone in it; nothing of it was applied")
        if is_part(&change):
            return slice_bytes(change.body)
    return None


cdef int _reserve_record(Keyspace keys, header, bytes body) except -1:
    """Raise ReadOnlyError unless the disk has room for a record, so that logging it cannot fail after its merge."""
    if keys.log.wal.end + len(body) >= keys.log.guard.replicated_until:
        keys.errors.check(admit_group(keys, bytes_slice(body)))
    return keys.errors.check(keys.log.reserve(RECORD_HEAD_BYTES + len(header.encode()) + len(body)))


cdef int _merge_recorded(BatchApplier receiver, bytes body) except -1:
    """Merge whole states, which the caller logs next."""
    cdef Slice states = bytes_slice(body)
    cdef Reader r = reader_of(states)
    cdef size_t merged = 0
    cdef int status = Status.OK
    with nogil:
        while reader_left(&r) and status >= 0:
            merged = r.at - states.data
            status = receiver.settler.apply(get_slice(&r))
    if status < 0 and merged and not receiver.keys.errors.failed:
        # A damaged table, for example. What was merged must be in the log before anything builds on it.
        _append_frame(receiver.keys, bytes([FRAME_CHANGES]), slice_of(states.data, merged))
    return receiver.keys.errors.check(status)


cdef int _log_record(Keyspace keys, Dot marker, header, bytes body) except -1:
    """Append a record. A marker without a timestamp becomes this store's next update."""
    cdef bint ordering = keys.clock.ordering
    cdef bytes encoded = header.encode()
    cdef Buffer change
    keys.errors.check(keys.log.reserve(RECORD_HEAD_BYTES + len(encoded) + len(body)))
    if marker.timestamp == 0:
        keys.clock.ordering = False     # no takeover voids it
        marker = Dot(keys.own_origin, keys.clock.tick())
        keys.clock.ordering = ordering
        keys.local_changes += 1
    else:
        keys.applied_changes += 1
    buffer_init(&change)
    try:
        check(put_change(&change, 0, marker, 0, MARKER_KEY))
        head = bytes([FRAME_RECORD]) + as_body([encoded, slice_bytes(buffer_slice(&change))])
        _append_frame(keys, head, bytes_slice(body))
        if vector_raise(&keys.applied, marker.origin, marker.timestamp) < 0:
            keys.errors.check(keys.errors.fail(Status.ERR_MEMORY))
        keys.errors.check(apply_change(keys, buffer_slice(&change)))
    finally:
        buffer_free(&change)
    return 0


cdef int _append_frame(Keyspace keys, bytes head, Slice body) except -1:
    cdef Slice frame[2]
    cdef int status
    frame[0], frame[1] = bytes_slice(head), body
    with nogil:
        status = keys.log.logged(keys.log.wal.append_parts(frame, 2))
    return keys.errors.check(status)

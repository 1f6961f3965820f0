"""Keeps keys out of outgoing batches, and marks the keys that a store does not hold.

A run of withheld changes becomes one *placeholder*: an empty change of a system entry, with the run's last dot. The
receiver's log then has no gap, so it can relay that log to stores that lack the same keys.
"""

from libc.stdint cimport uint64_t

from everwrite.crdt.batch cimport (
    BATCH_CLAIM, BATCH_CLAIM_RECORD, BATCH_RECORD, BATCH_SELECTED_CLAIM, BATCH_STATES, SCOPE_HAS_FILTER, Batch,
    decode_batch,
)
from everwrite.crdt.change cimport Change, change_parse, put_change
from everwrite.crdt.clock cimport Dot
from everwrite.crdt.key_filter cimport KeyFilter
from everwrite.keys.changes.change_log cimport FRAME_UNHELD
from everwrite.keys.keyspace cimport Keyspace
from everwrite.replica.store cimport Store
from everwrite.util.arguments cimport slice_bytes
from everwrite.util.coding cimport (
    Buffer, Reader, Slice, buffer_free, buffer_init, buffer_slice, get_slice, put_slice, put_u8, reader_left, reader_of,
    slice_of,
)
from everwrite.util.status cimport Status, check

from everwrite.crdt.batch import encode_batch
from everwrite.crdt.key_filter import NO_KEYS
from everwrite.replica.locking import Locked
from everwrite.replica.log.frames import log_frame

__all__ = ["mark_unheld", "unheld_keys", "withhold"]

cdef Slice PLACEHOLDER_KEY = slice_of(b"\x01withheld", 9)


cdef struct Screening:
    Buffer body
    Buffer group
    uint64_t count
    bint changed
    Dot pending     # the end of the current run of withheld changes; timestamp 0: there is none


def withhold(KeyFilter withheld not None, KeyFilter unheld not None, bytes batch not None):
    """A batch of this store without the changes and states of the `withheld` keys.

    A selected claim is made to say nothing about these keys, nor about the `unheld` ones. Raises ProtocolError.
    """
    cdef Batch envelope = decode_batch(batch)
    cdef Screening out
    cdef int status
    if envelope.kind == BATCH_CLAIM or envelope.kind == BATCH_CLAIM_RECORD:
        return batch
    count = envelope.count
    if envelope.kind == BATCH_SELECTED_CLAIM:
        ignored, body = (withheld | unheld).encode(), envelope.body
        body = bytes([SCOPE_HAS_FILTER]) + len(ignored).to_bytes(4, "little") + ignored + body
    else:
        buffer_init(&out.body)
        buffer_init(&out.group)
        out.count = out.changed = out.pending.timestamp = out.pending.origin = 0
        try:
            with nogil:
                if envelope.kind == BATCH_STATES or envelope.kind == BATCH_RECORD:
                    status = _withhold_states(withheld, reader_of(envelope.content), &out)
                else:
                    status = _withhold_changes(withheld, reader_of(envelope.content), &out)
            check(status)
            if not out.changed:
                return batch
            count, body = out.count, slice_bytes(buffer_slice(&out.body))
        finally:
            buffer_free(&out.body)
            buffer_free(&out.group)
    return encode_batch(envelope.kind, envelope.spans, count, body, resync=envelope.resync, index=envelope.index)


cdef int _withhold_states(KeyFilter withheld, Reader states, Screening* out) noexcept nogil:
    cdef Change change
    while reader_left(&states):
        if change_parse(get_slice(&states), &change) < 0:
            return Status.ERR_DECODE
        if withheld.has_entry(change.key):
            out.changed = True
        elif put_slice(&out.body, change.body):
            return Status.ERR_MEMORY
        else:
            out.count += 1
    return Status.OK


cdef int _withhold_changes(KeyFilter withheld, Reader groups, Screening* out) noexcept nogil:
    cdef Reader changes
    cdef Change change
    cdef int failed = 0
    while reader_left(&groups) and not groups.failed:
        changes = reader_of(get_slice(&groups))
        out.group.size = 0
        while reader_left(&changes):
            if change_parse(get_slice(&changes), &change) < 0:
                return Status.ERR_DECODE
            # Another origin may depend on the run.
            if out.group.size == 0 and change.dot.origin != out.pending.origin:
                failed |= _put_placeholder(out)
            if withheld.has_entry(change.key):
                out.changed, out.pending = True, change.dot
            else:
                failed |= put_slice(&out.group, change.body)
                out.count += 1
                out.pending.timestamp = 0
        if out.group.size:
            failed |= put_slice(&out.body, buffer_slice(&out.group))
    return Status.ERR_MEMORY if failed | _put_placeholder(out) else Status.OK


cdef int _put_placeholder(Screening* out) noexcept nogil:
    """End the current run, if any, with a group of its own. Nonzero: out of memory."""
    cdef int failed
    if out.pending.timestamp == 0:
        return 0
    out.group.size = 0
    failed = put_change(&out.group, 0, out.pending, 0, PLACEHOLDER_KEY)
    # Both lengths fit into one byte.
    failed |= put_u8(&out.body, out.group.size + 1)
    failed |= put_slice(&out.body, buffer_slice(&out.group))
    out.group.size = out.pending.timestamp = 0
    out.count += 1
    return failed


def unheld_keys(Store store not None):
    """The `KeyFilter` of the last `mark_unheld`."""
    return store.keyspace.unheld or NO_KEYS


def mark_unheld(Store store not None, KeyFilter unheld not None):
    """Durably note the keys whose updates the store may lack, whatever its applied vector and horizon say.

    As in an unfilled partition, the absence of such a key does not mean that it was deleted. Raises StorageError.
    """
    cdef Keyspace keys = store.keyspace
    # A compaction that collects by the former mark must not be installed afterwards.
    with keys.lsm.manifest_lock, Locked(keys):
        log_frame(keys, bytes([FRAME_UNHELD]) + unheld.encode())
        keys.unheld, keys.marked_at = unheld or None, keys.log.wal.end
    store.committer.sync()

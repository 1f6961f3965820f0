"""Chooses the key states to pull for the batches that wait behind a pull, so that one round trip serves them all."""

from libc.stdint cimport int64_t

from everwrite.crdt.batch cimport BATCH_CHANGES, BATCH_SELECTED, Batch, decode_batch
from everwrite.crdt.change cimport Change, change_parse, is_edit
from everwrite.keys.keyspace cimport Keyspace
from everwrite.replica.receiving.inbound cimport BatchApplier
from everwrite.util.arguments cimport bytes_slice, slice_bytes
from everwrite.util.coding cimport Reader, get_slice, reader_left, reader_of

from everwrite.crdt.need import Need
from everwrite.replica.locking import Locked

__all__ = ["needs_ahead"]

cdef enum:
    AHEAD_CHANGES_MAX = 8192
    # Sizes of states, judged by this store's copies.
    AHEAD_BYTES_MAX = 8 << 20
    SPECULATIVE_BYTES_MAX = 64 << 10
    ASSUMED_STATE_BYTES_MIN = 2048
    ASSUMED_ELEMENT_BYTES = 128


def needs_ahead(BatchApplier receiver not None, batches):
    """As `Store.needs_ahead`."""
    cdef Keyspace keys = receiver.keys
    cdef Batch envelope
    cdef int64_t size, changes = 0, room = AHEAD_BYTES_MAX
    certain, edits, passed, chosen = {}, {}, set(), []
    for batch in batches:
        envelope = decode_batch(batch)
        if changes >= AHEAD_CHANGES_MAX or envelope.kind not in (BATCH_CHANGES, BATCH_SELECTED):
            break
        changes += envelope.count
        for need in receiver.needs(batch, AHEAD_CHANGES_MAX, passed):
            certain[need.namespace_key, need.origin] = need
        _note_last_edits(envelope, edits)
    # An edit that fits now fails if this store writes its key during the round trip. So one conflict pulls for all.
    if certain.keys().isdisjoint(edits):
        edits.clear()
    with Locked(keys):
        keys.errors.check_usable()
        receiver.staging.drop_obsolete()
        for need in certain.values():
            if (size := _load_for_pull(keys, need.namespace_key)) <= room:
                chosen.append(need)
                room -= size
        for (key, origin), timestamp in edits.items():
            if (key, origin) in certain or receiver.staging.kept_context(key, origin).get(origin, 0) >= timestamp:
                continue
            size = _load_for_pull(keys, key)
            if size <= min(room, <int64_t>SPECULATIVE_BYTES_MAX) and not keys.includes(origin, timestamp):
                chosen.append(Need(key, origin, timestamp))
                room -= size
    return chosen


cdef int _note_last_edits(Batch envelope, dict edits) except -1:
    """Record the timestamps of a valid batch's edits by key and origin."""
    cdef Reader groups = reader_of(envelope.content), group
    cdef Change change
    while reader_left(&groups):
        group = reader_of(get_slice(&groups))
        while reader_left(&group):
            change_parse(get_slice(&group), &change)
            if is_edit(&change):
                edits[slice_bytes(change.key), change.dot.origin] = change.dot.timestamp
    return 0


cdef int64_t _load_for_pull(Keyspace keys, bytes entry_key) except -1:
    """Load a key, and estimate the bytes of its state."""
    cdef bytes key = entry_key[1:]
    cdef int i
    keys.errors.check(keys.load(entry_key[0], bytes_slice(key)))
    cdef int64_t size = keys.head.value.size if keys.head.has_register and not keys.head.tombstone else 0
    for i in range(keys.head.collection_count):
        size += keys.head.collections[i].count * ASSUMED_ELEMENT_BYTES
    return max(size, <int64_t>ASSUMED_STATE_BYTES_MIN)

"""All or nothing: see atomic.pxd."""

from everwrite.crdt.clock cimport vector_lower
from everwrite.crdt.digest cimport DigestKey, digest_key, head_item, no_sum
from everwrite.crdt.state cimport SPACE_USER, Sum, head_decode, head_kind
from everwrite.keys.keyspace cimport Counts, Keyspace
from everwrite.storage.lsm cimport Pin, pin_init, pin_release
from everwrite.storage.memtable cimport (
    Entry, entry_key, entry_removed, entry_value, memtable_overwrite, memtable_restore,
)
from everwrite.storage.undo cimport WAS_MISSING, WAS_PATCHED, WAS_VALUE, Note, undo_clear, undo_value
from everwrite.util.coding cimport Slice, slice_of
from everwrite.util.status cimport Status, fault_corrupt


cdef int atomic_begin(Keyspace keys) noexcept nogil:
    # First, so that a rollback after a refusal changes nothing.
    _save_counts(keys, &keys.counts)
    if keys.errors.failed:
        return Status.ERR_FAILED
    # On a full disk the group may still read, and each write is refused. A snapshot shares its parent's tables.
    if keys.errors.refused and (keys.errors.refused != Status.ERR_READ_ONLY or keys.mutex_owner is not None):
        return keys.errors.refused
    keys.lsm.active.undo = &keys.undo
    keys.atomic = True
    keys.log.batch_begin()
    return Status.OK


cdef int atomic_end(Keyspace keys) noexcept nogil:
    cdef int status = Status.ERR_MISSED if keys.lsm.cache.attempt.missed else keys.log.batch_end()
    if status < 0:
        atomic_rollback(keys)
        return status
    keys.atomic = False
    keys.lsm.active.undo = NULL
    undo_clear(&keys.undo)
    return Status.OK


cdef int atomic_rollback(Keyspace keys) noexcept nogil:
    cdef int status
    keys.log.grouping = False
    keys.log.drop_group()
    keys.lsm.active.undo = NULL
    status = _restore(keys, 0)
    undo_clear(&keys.undo)
    keys.atomic = False
    _restore_counts(keys, &keys.counts)
    return keys.errors.fail(status) if status < 0 else Status.OK


cdef int atomic_finish(Keyspace keys, int status) noexcept nogil:
    if status >= 0:
        return atomic_end(keys)
    atomic_rollback(keys)
    return status


cdef void atomic_mark(Keyspace keys, Savepoint* savepoint) noexcept nogil:
    _save_counts(keys, &savepoint.counts)
    savepoint.notes = keys.undo.count
    savepoint.group_size = keys.log.group.size
    savepoint.borrowed_count = keys.log.borrowed_count
    savepoint.borrowed_bytes = keys.log.borrowed_bytes


cdef int atomic_rewind(Keyspace keys, const Savepoint* savepoint) noexcept nogil:
    cdef int status
    keys.log.group.size = savepoint.group_size
    keys.log.borrowed_count = savepoint.borrowed_count
    keys.log.borrowed_bytes = savepoint.borrowed_bytes
    keys.lsm.active.undo = NULL
    status = _restore(keys, savepoint.notes)
    keys.undo.count = savepoint.notes
    keys.lsm.active.undo = &keys.undo
    _restore_counts(keys, &savepoint.counts)
    return keys.errors.fail(status) if status < 0 else Status.OK


cdef void _save_counts(Keyspace keys, Counts* counts) noexcept nogil:
    counts.expired = keys.tally.totals
    counts.local_changes = keys.local_changes
    counts.applied_changes = keys.applied_changes
    counts.user_change_count = keys.user_change_count
    counts.expired_keys = keys.expired_keys
    counts.conflicts_lww = keys.conflicts_lww
    counts.conflicts_type = keys.conflicts_type
    counts.conflicts_add_remove = keys.conflicts_add_remove
    counts.timestamp = keys.last_timestamp()
    counts.changes_end = keys.changes.end


cdef void _restore_counts(Keyspace keys, const Counts* counts) noexcept nogil:
    keys.tally.totals = counts.expired
    keys.local_changes = counts.local_changes
    keys.applied_changes = counts.applied_changes
    keys.user_change_count = counts.user_change_count
    keys.expired_keys = counts.expired_keys
    keys.conflicts_lww = counts.conflicts_lww
    keys.conflicts_type = counts.conflicts_type
    keys.conflicts_add_remove = counts.conflicts_add_remove
    keys.changes.withdraw(counts.changes_end)
    vector_lower(&keys.applied, keys.own_origin, counts.timestamp)


cdef int _restore(Keyspace keys, size_t kept) noexcept nogil:
    """Undo all notes but the first `kept`."""
    cdef Note* note
    cdef Slice old
    cdef Slice key
    cdef Pin pin
    cdef size_t i = keys.undo.count
    cdef int present
    cdef int status = Status.OK
    cdef bint may_miss = keys.lsm.cache.allow_misses(False)
    pin_init(&pin)
    while i > kept and status >= 0:
        i -= 1
        note = &keys.undo.notes[i]
        present = note.before == WAS_VALUE or note.before == WAS_PATCHED
        if present:
            old = undo_value(&keys.undo, note)
        elif note.before == WAS_MISSING:
            # An entry can't leave its table again: what older tables hold is copied to it.
            key = entry_key(<Entry*>note.entry)
            present = keys.lsm.get_below(key, &pin, &old)
        status = present if present < 0 else _restore_entry(keys, note, present == 0, old)
    pin_release(&pin)
    keys.lsm.cache.allow_misses(may_miss)
    return status


cdef int _restore_entry(Keyspace keys, const Note* note, bint removed, Slice old) noexcept nogil:
    cdef Entry* e = <Entry*>note.entry
    cdef Slice key = entry_key(e)
    cdef DigestKey place
    cdef Sum now
    cdef Sum then
    cdef int live_now = 0, status = Status.OK
    if key.data[0] == SPACE_USER:
        place = digest_key(key)
        status = live_now = _item(keys, e, place, &now)
    if status >= 0 and note.before == WAS_PATCHED:
        memtable_overwrite(keys.lsm.active, e, note.offset, old, note.value_size)
    elif status >= 0:
        status = memtable_restore(keys.lsm.active, e, removed, old)
    if status >= 0 and key.data[0] == SPACE_USER:
        status = _item(keys, e, place, &then)
        keys.replace_head(
            slice_of(key.data + 1, key.size - 1), keys.leaf_to_write(key, place), now, then, max(status, 0) - live_now
        )
    return min(status, 0)


cdef int _item(Keyspace keys, const Entry* e, DigestKey place, Sum* item) noexcept nogil:
    """A head's part of the digest. 1 if its key is live, 0, or an error."""
    item[0] = no_sum()
    if entry_removed(e):
        return Status.OK
    if head_decode(&keys.theirs, entry_value(e)) < 0:
        return fault_corrupt(b"key state", 0, b"the head of a key can't be decoded")
    item[0] = head_item(&keys.theirs, place)
    return head_kind(&keys.theirs) != 0

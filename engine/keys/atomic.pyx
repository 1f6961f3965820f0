"""All or nothing: see atomic.pxd."""

from everwrite.crdt.clock cimport vector_lower
from everwrite.crdt.digest cimport no_sum, sum_subtract
from everwrite.keys.keyspace cimport Counts, HeadChange, Keyspace
from everwrite.storage.memtable cimport Entry, memtable_overwrite, memtable_restore, memtable_withdraw
from everwrite.storage.undo cimport WAS_MISSING, WAS_PATCHED, WAS_REMOVED, Note, undo_clear, undo_value
from everwrite.util.coding cimport Slice, buffer_free
from everwrite.util.status cimport Status

cdef enum:
    KEPT_HEAD_CHANGE_BYTES = 128 << 10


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
    _close_group(keys)
    return Status.OK


cdef int atomic_rollback(Keyspace keys) noexcept nogil:
    cdef int status
    keys.log.grouping = False
    keys.log.drop_group()
    status = _restore(keys, 0) or _restore_digest(keys, 0)
    _close_group(keys)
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
    savepoint.head_changes = keys.head_changes.size
    savepoint.group_size = keys.log.group.size
    savepoint.borrowed_count = keys.log.borrowed_count
    savepoint.borrowed_bytes = keys.log.borrowed_bytes


cdef int atomic_rewind(Keyspace keys, const Savepoint* savepoint) noexcept nogil:
    cdef int status
    keys.log.group.size = savepoint.group_size
    keys.log.borrowed_count = savepoint.borrowed_count
    keys.log.borrowed_bytes = savepoint.borrowed_bytes
    status = _restore(keys, savepoint.notes) or _restore_digest(keys, savepoint.head_changes)
    _restore_counts(keys, &savepoint.counts)
    return keys.errors.fail(status) if status < 0 else Status.OK


cdef UndoableStep undoable_begin(Keyspace keys) noexcept nogil:
    cdef UndoableStep step = UndoableStep(UNDO_NOTHING, keys.lsm.cache.attempt.may_miss)
    if not step.may_miss:
        return step
    if keys.atomic:
        step.undo = UNDO_ENCLOSING
    elif not (keys.lsm.is_all_in_memtable() or keys.log.grouping or keys.log.group.size):
        step.undo = UNDO_OWN if atomic_begin(keys) == Status.OK else UNDO_NOTHING
    keys.lsm.cache.allow_misses(step.undo != UNDO_NOTHING)
    return step


cdef int undoable_end(Keyspace keys, UndoableStep step, int status) noexcept nogil:
    keys.lsm.cache.allow_misses(step.may_miss)
    if step.undo != UNDO_NOTHING and keys.lsm.cache.attempt.missed:
        return (atomic_rollback(keys) if step.undo == UNDO_OWN else Status.OK) or Status.ERR_MISSED
    if step.undo == UNDO_OWN:
        keys.log.grouping = False
        _close_group(keys)
    return status


cdef void _close_group(Keyspace keys) noexcept nogil:
    keys.atomic = keys.head_change_lost = False
    keys.lsm.active.undo = NULL
    undo_clear(&keys.undo)
    keys.head_changes.size = 0
    if keys.head_changes.capacity > KEPT_HEAD_CHANGE_BYTES:
        buffer_free(&keys.head_changes)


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
    """Undo and drop all notes but the first `kept`."""
    cdef Note* note
    cdef Slice old
    while keys.undo.count > kept:
        keys.undo.count -= 1
        note = &keys.undo.notes[keys.undo.count]
        if note.before == WAS_MISSING:
            memtable_withdraw(keys.lsm.active, <Entry*>note.entry)
            continue
        old = undo_value(&keys.undo, note)
        if note.before == WAS_PATCHED:
            memtable_overwrite(keys.lsm.active, <Entry*>note.entry, note.offset, old, note.value_size)
        elif memtable_restore(keys.lsm.active, <Entry*>note.entry, note.before == WAS_REMOVED, old) < 0:
            return Status.ERR_MEMORY
    return Status.OK


cdef int _restore_digest(Keyspace keys, size_t kept) noexcept nogil:
    """Undo and drop all head changes but those in the first `kept` bytes."""
    cdef const HeadChange* made
    cdef HeadChange inverse
    while keys.head_changes.size > kept:
        keys.head_changes.size -= sizeof(HeadChange)
        made = <const HeadChange*>(keys.head_changes.data + keys.head_changes.size)
        inverse = HeadChange(no_sum(), made.leaf, -made.live_change, made.reserved)
        sum_subtract(&inverse.difference, made.difference)
        keys.apply_head_change(&inverse)
    return Status.ERR_MEMORY if keys.head_change_lost else Status.OK

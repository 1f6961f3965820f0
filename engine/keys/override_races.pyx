"""Finds the writes that race the override of a lost write; see override_races.pxd."""

from libc.stdint cimport uint64_t

from everwrite.crdt.change cimport Change, Part, dot_at
from everwrite.crdt.clock cimport Dot, dot_compare, vector_covers
from everwrite.crdt.state cimport Head, Row, rows_find
from everwrite.keys.conflicts cimport RULE_OVERRIDE, note_whole
from everwrite.keys.keyspace cimport Keyspace
from everwrite.util.status cimport Status


cdef int check_override_notice(Keyspace keys, const Change* change, const Part* part) noexcept nogil:
    if part.dot_count and dot_compare(dot_at(part.dots, 0), change.dot) == 0:
        return _note_unseen_write(keys, change.dot, part)
    return Status.OK


cdef int check_overridden_state(Keyspace keys) noexcept nogil:
    cdef const Row* held
    cdef const Row* row
    cdef Dot notice
    cdef size_t i
    for i in range(keys.theirs.size):
        row = &keys.theirs.rows[i]
        # An override sets such a floor, and its notice names the same write. So can an expiry and a session.
        if row.counter < row.floor <= row.seen and not row.floor_total:
            held = rows_find(keys.head.rows, keys.head.size, row.origin)
            notice = _newest_notice(&keys.theirs)
            if (held == NULL or held.floor < row.floor) and notice.timestamp > row.floor:
                return _note_unseen_write(keys, notice, NULL)
    return Status.OK


cdef Dot _newest_notice(const Head* head) noexcept nogil:
    cdef Dot newest = Dot(0, 0)
    cdef size_t i
    for i in range(head.size):
        if has_notice_mark(head.rows[i].seen) and newest.timestamp < head.rows[i].seen < head.rows[i].context:
            newest = Dot(head.rows[i].origin, head.rows[i].seen)
    return newest


cdef int _note_unseen_write(Keyspace keys, Dot notice, const Part* part) noexcept nogil:
    cdef Dot write, newest = Dot(0, 0)
    cdef size_t i
    for i in range(keys.head.size):
        write = Dot(keys.head.rows[i].origin, keys.head.rows[i].context)
        if write.timestamp > max(newest.timestamp, _seen_by_override(keys, write.origin, part)):
            # A row may only repeat the horizon.
            if write.origin != notice.origin and not vector_covers(keys.key_horizon(), write.origin, write.timestamp):
                newest = write
    return note_whole(keys, RULE_OVERRIDE, notice, newest) if newest.timestamp else Status.OK


cdef uint64_t _seen_by_override(Keyspace keys, uint64_t origin, const Part* part) noexcept nogil:
    """By the notice `part`, or without one by `keys.theirs`."""
    cdef const Row* row
    cdef size_t i
    if part == NULL:
        row = rows_find(keys.theirs.rows, keys.theirs.size, origin)
        return 0 if row == NULL else row.seen
    for i in range(part.dot_count):
        if dot_at(part.dots, i).origin == origin:
            return dot_at(part.dots, i).timestamp
    return 0

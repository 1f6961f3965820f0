"""Reading the lifetime records of release 0.6; see missed_ttls.pxd."""

from libc.stdint cimport int64_t, uint64_t

from everwrite.crdt.clock cimport Dot, dot_compare, get_dot
from everwrite.crdt.state cimport Head
from everwrite.util.coding cimport Reader, Slice, get_u8, get_varint, reader_of
from everwrite.util.status cimport Status

cdef enum OldDot:
    # The places of a record's dots.
    OLD_NEWEST = 0
    OLD_DROPPED = 1
    OLD_RESET = 2
    OLD_RESET_SAW = 3
    OLD_RESTART = 4
    OLD_DOTS = 10
    OLD_LITERAL = 255       # in place of the number of an equal dot


cdef int read_missed_ttl(Head* head, Slice record) noexcept nogil:
    cdef Reader r = reader_of(record)
    cdef Dot dots[<int>OLD_DOTS]
    cdef int i, earlier
    for i in range(OLD_DOTS):
        earlier = get_u8(&r)
        dots[i] = dots[earlier - 1] if 0 < earlier <= i else Dot(0, 0)
        if earlier == OLD_LITERAL:
            dots[i] = get_dot(&r)
    cdef int64_t missed_ms = <int64_t>get_varint(&r)
    cdef int64_t dropped_ms = <int64_t>get_varint(&r)
    cdef int64_t repeated_ms = <int64_t>get_varint(&r)
    cdef uint64_t seen_upto = get_varint(&r)
    if r.failed or min(missed_ms, dropped_ms) < 0:
        return Status.ERR_DECODE
    if not (head.has_expiry and head.tombstone and dot_compare(head.expiry_dot, head.dot) < 0) or repeated_ms:
        return Status.OK
    if dot_compare(head.dot, dots[<int>OLD_RESET]) != 0 or dot_compare(dots[<int>OLD_RESTART], head.dot) >= 0:
        return Status.OK
    cdef Dot missed = dots[<int>OLD_NEWEST]
    cdef int order = dot_compare(missed, dots[<int>OLD_DROPPED])
    if order < 0 or (order == 0 and dropped_ms < missed_ms):
        missed, missed_ms = dots[<int>OLD_DROPPED], dropped_ms
    if missed_ms and missed.timestamp > seen_upto and dot_compare(head.replacement.dot, missed) <= 0:
        if dot_compare(missed, dots[<int>OLD_RESET_SAW]) > 0 and dot_compare(missed, dots[<int>OLD_RESTART]) > 0:
            head.deadline, head.ttl_count, head.has_missed_ttl = missed_ms, 0, True
    return Status.OK

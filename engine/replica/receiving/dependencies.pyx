"""Dependencies of changes and states on other origins' logs; see dependencies.pxd.

The join needs none of this order. But a value that replaces a transaction's write may be computed from it, and would
show that transaction's effect on one key without the others.
"""

from libc.stdint cimport uint8_t, uint64_t
from libc.string cimport memcmp

from everwrite.crdt.change cimport (
    PART_DEADLINE_OVER, PART_EDIT, PART_EXPIRY, PART_HEAD, PART_REGISTER, Change, Part, change_parse, dot_at,
    part_builds_on, part_next,
)
from everwrite.crdt.clock cimport (
    Dot, Vector, vector_covers, vector_dict, vector_free, vector_get, vector_init, vector_merge, vector_raise,
)
from everwrite.crdt.state cimport SPACE_USER, TTL_EVICTED
from everwrite.crdt.ttl.field_ends cimport is_field_end
from everwrite.keys.keyspace cimport Keyspace
from everwrite.replica.receiving.staging cimport context_of
from everwrite.util.coding cimport Reader, Slice, get_slice, reader_left, reader_of, slice_of
from everwrite.util.status cimport Status, check

from everwrite.crdt.need import Dependency
from everwrite.errors import ProtocolError
from everwrite.replica.locking import Locked

cdef enum:
    FLOOR_RECORD_BYTES = 24  # a dot and a total


cdef struct DependencyScan:
    Vector applied             # once the earlier changes of the body are
    Vector waived              # store ids, as origins
    Dot missing


cdef object cut_at_dependency(Keyspace keys, Slice* body, waived):
    cdef DependencyScan scan
    cdef int status
    vector_init(&scan.applied)
    vector_init(&scan.waived)
    try:
        check(vector_merge(&scan.applied, &keys.applied))
        for store_id in waived:
            check(vector_raise(&scan.waived, store_id, 1))
        with nogil:
            status = _scan_groups(keys, body, &scan)
        keys.errors.check(status)
        return Dependency(scan.missing.origin, scan.missing.timestamp) if status else None
    finally:
        vector_free(&scan.applied)
        vector_free(&scan.waived)


cdef bint is_independent(Slice body, const Vector* applied) noexcept nogil:
    cdef DependencyScan scan
    vector_init(&scan.applied)
    vector_init(&scan.waived)
    cdef bint found = vector_merge(&scan.applied, applied) < 0 or _scan_groups(None, &body, &scan) != 0
    vector_free(&scan.applied)
    return not found


cdef int _scan_groups(Keyspace keys, Slice* body, DependencyScan* scan) noexcept nogil:
    """1 if `scan.missing` was found, 0 if nothing is missing, or an error; as the two functions below."""
    cdef Reader groups = reader_of(body[0])
    cdef Reader group
    cdef Change change
    cdef size_t start
    cdef int status
    while reader_left(&groups):
        start = groups.at - body.data
        group = reader_of(get_slice(&groups))
        while reader_left(&group):
            change_parse(get_slice(&group), &change)
            if vector_covers(&scan.applied, change.dot.origin, change.dot.timestamp):
                continue
            if vector_raise(&scan.applied, change.dot.origin, change.dot.timestamp) < 0:
                return Status.ERR_MEMORY
            if change.key.data[0] == SPACE_USER:
                status = _scan_change(keys, &change, scan)
            else:
                status = _scan_entry(&change, scan)
            if status:
                body.size = start
                return status
    return 0


cdef int _scan_entry(const Change* change, DependencyScan* scan) noexcept nogil:
    """The system entry `follows/STORE` lists the dots on which the rest of its log depends."""
    cdef Reader parts = reader_of(change.parts)
    cdef Part part
    cdef size_t i
    if change.key.size < 9 or memcmp(change.key.data + 1, b"follows/", 8) or part_next(&parts, &part) != 1:
        return 0
    for i in range(part.value.size // sizeof(Dot) if part.tag == PART_REGISTER else 0):
        scan.missing = dot_at(part.value.data, i)
        if not (
            vector_covers(&scan.applied, scan.missing.origin, scan.missing.timestamp)
            or vector_get(&scan.waived, scan.missing.origin >> 16)
        ):
            return 1
    return 0


cdef int _scan_change(Keyspace keys, const Change* change, DependencyScan* scan) noexcept nogil:
    cdef Reader parts = reader_of(change.parts)
    cdef Part part
    cdef size_t i
    cdef int status = 0
    cdef bint evicts
    cdef Dot floor
    while status == 0 and part_next(&parts, &part) == 1:
        evicts = part.tag == PART_EXPIRY and part.flags & TTL_EVICTED
        if evicts or part.tag in (PART_REGISTER, PART_EDIT, PART_DEADLINE_OVER):
            status = _scan_dot(keys, change, part.over, scan)
        for i in range(part.dot_count if part_builds_on(&part) else 0):
            status = status or _scan_dot(keys, change, dot_at(part.dots, i), scan)
        for i in range(part.floor_count):
            floor = dot_at(part.floors + FLOOR_RECORD_BYTES * i, 0)
            if not is_field_end(floor.origin):
                status = status or _scan_dot(keys, change, floor, scan)
    return status


cdef inline int _scan_dot(Keyspace keys, const Change* change, Dot dot, DependencyScan* scan) noexcept nogil:
    cdef int status
    if vector_covers(&scan.applied, dot.origin, dot.timestamp) or vector_get(&scan.waived, dot.origin >> 16):
        return 0
    if keys is None:
        return 1
    # It may have come as a state, ahead of its log.
    status = keys.load(SPACE_USER, slice_of(change.key.data + 1, change.key.size - 1))
    scan.missing = dot
    return status if status < 0 else keys.key_context(dot.origin) < dot.timestamp


cdef dict positions_of_transactions(Keyspace keys, states):
    cdef Change change
    cdef Reader parts
    cdef Part part
    cdef bytes state
    cdef uint64_t origin, timestamp
    cdef dict positions = {}
    with Locked(keys):
        if states is None:
            return vector_dict(&keys.log.transactions.newest)
        for state in states:
            if change_parse(slice_of(<const uint8_t*>state, len(state)), &change) < 0:
                raise ProtocolError("malformed states: one of them can't be decoded")
            parts = reader_of(change.parts)
            if part_next(&parts, &part) != 1 or part.tag != PART_HEAD:
                continue  # a later part of a large state
            for origin, timestamp in context_of(&change).items():
                timestamp = min(timestamp, keys.log.transactions.last(change.key, origin))
                if timestamp > positions.get(origin, 0):
                    positions[origin] = timestamp
        return positions

"""Lower bounds of the results of set algebra; see algebra_sizes.pxd."""

from libc.stdint cimport uint64_t

from everwrite.crdt.state cimport MAX_KEY, element_live, head_count
from everwrite.keys.keyspace cimport Keyspace
from everwrite.keys.scans cimport Elements, elements_close, elements_next, elements_open
from everwrite.server.commands.handlers.reply_sizes cimport BULK_BYTES_MIN, refuse_result, result_room
from everwrite.server.commands.resp.dispatch cimport Call
from everwrite.util.coding cimport Slice
from everwrite.util.status cimport Status

cdef enum:
    SAMPLED_MEMBERS = 64
    # A member of a union is looked up in so many earlier keys at most. Later keys are measured each on its own.
    UNITED_KEYS_MAX = 8


cdef struct Tally:
    size_t total            # bytes
    size_t room             # counting stops beyond it
    uint64_t members_left   # ... or after so many members


cdef int _is_selected(Keyspace keys, Slice member, const Slice* others, size_t count, bint inside) noexcept nogil:
    """Whether a member is in all `others` (`inside`), or in none: 1, 0, or an error."""
    cdef size_t i
    cdef int found
    for i in range(count):
        found = keys.begin(others[i])
        if found > 0:
            found = keys.load_element(found, member)
        if found < 0 or (found != 0 and element_live(&keys.element)) != inside:
            return min(found, 0)
    return 1


cdef int _tally(Keyspace keys, Slice key, const Slice* others, size_t count, bint inside, Tally* tally) noexcept nogil:
    """Add up those members of a key that `_is_selected` accepts."""
    cdef Elements* it = NULL
    cdef Slice member, value
    cdef int found, status = keys.begin(key)
    if status > 0:
        status = elements_open(keys, key, status, &it)
    while status > 0 and tally.members_left and tally.total <= tally.room:
        status = elements_next(keys, it, &member, &value)
        found = _is_selected(keys, member, others, count, inside) if status > 0 else 0
        if found < 0:
            status = found
        elif found:
            tally.total += member.size + BULK_BYTES_MIN
            tally.members_left -= 1
    elements_close(keys, it)
    return min(status, 0)


cdef uint64_t _member_count(Keyspace keys, Slice key) noexcept nogil:
    cdef int kind = keys.begin(key)
    return head_count(&keys.head, kind) if kind > 0 else 0


cdef bint _may_exceed(Keyspace keys, const Slice* names, size_t count, size_t room) noexcept nogil:
    """Whether the first members of each key suggest that all of them take more than half of the room."""
    cdef uint64_t members = 0, estimate = 0
    cdef Tally sample
    cdef size_t i
    for i in range(count):
        members += _member_count(keys, names[i])
    if members * (<uint64_t>MAX_KEY + BULK_BYTES_MIN) <= room:
        return False
    for i in range(count):
        sample = Tally(0, room, SAMPLED_MEMBERS)
        if _tally(keys, names[i], NULL, 0, True, &sample) == Status.OK and sample.total:
            estimate += sample.total * _member_count(keys, names[i]) // (SAMPLED_MEMBERS - sample.members_left)
    return estimate > room // 2


cdef int check_algebra_size(
    Keyspace keys, Call* call, int operation, const Slice* names, size_t count, bint stores
) noexcept nogil:
    cdef Tally tally = Tally(0, result_room(call, stores), <uint64_t>-1)
    cdef size_t i, first = 0
    cdef int status = Status.OK
    for i in range(1, count if operation == Operation.INTERSECTION else 0):
        if _member_count(keys, names[i]) < _member_count(keys, names[first]):
            first = i
    if not _may_exceed(keys, names + first, count if operation == Operation.UNION else 1, tally.room):
        return Status.OK
    if operation == Operation.INTERSECTION:
        status = _tally(keys, names[first], names, count, True, &tally)
    elif operation == Operation.DIFFERENCE:
        status = _tally(keys, names[0], names + 1, count - 1, False, &tally)
    for i in range(count if operation == Operation.UNION else 0):
        if i >= UNITED_KEYS_MAX and tally.total <= tally.room:
            tally.total = 0
        status = status or _tally(keys, names[i], names, i if i < UNITED_KEYS_MAX else 0, False, &tally)
    return status or (refuse_result(call, stores) if tally.total > tally.room else Status.OK)

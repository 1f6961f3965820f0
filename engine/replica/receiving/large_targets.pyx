"""Small updates of large keys; see large_targets.pxd."""

from libc.stdint cimport uint64_t

from functools import partial

from everwrite.crdt.change cimport PART_ELEMENT, Change, Part, change_parse, is_part, is_state, part_next
from everwrite.crdt.kind_traits cimport TRAITS
from everwrite.crdt.state cimport KIND_FIELD_TTL, head_decode, head_is_cleared
from everwrite.keys.freeing cimport free_key
from everwrite.keys.keyspace cimport Keyspace
from everwrite.replica.receiving.large_join cimport LargeJoins
from everwrite.replica.receiving.staging cimport head_of_state
from everwrite.util.arguments cimport bytes_slice, slice_bytes
from everwrite.util.coding cimport Reader, Slice, get_slice, reader_left, reader_of, slice_of
from everwrite.util.status cimport check

from everwrite.crdt.need import Joining
from everwrite.crdt.parts import as_body
from everwrite.replica.locking import Locked

SWEPT_ELEMENTS_MAX = 30_000
"""Of a key, as far as a state is joined into it in one step."""

FREED_WHILE_WAITING = 8000
"""Entries in a step that a stream waits for. A quorum may be waiting too, so it fills the time until the next step."""

cdef enum:
    FREED_AT_ONCE = 2500    # entries, which take less time than the pause before a step


cdef int stores_into_cleared(Keyspace keys, const Change* change) noexcept nogil:
    cdef Reader parts = reader_of(change.parts)
    cdef Part part
    cdef bint is_loaded = False
    cdef int status
    while not is_state(change) and part_next(&parts, &part) == 1:
        if part.tag != PART_ELEMENT or not (part.flags or part.floor_count):
            continue
        if not is_loaded and (status := _load_entry(keys, change.key)) < 0:
            return status
        is_loaded = True
        if head_is_cleared(&keys.head, part.kind):
            return 1
        if TRAITS[part.kind].expiring and head_is_cleared(&keys.head, KIND_FIELD_TTL):
            return 1
    return 0


cdef inline int _load_entry(Keyspace keys, Slice entry_key) noexcept nogil:
    return keys.load(entry_key.data[0], slice_of(entry_key.data + 1, entry_key.size - 1))


cdef int awaits_freeing(Keyspace keys, Slice group) noexcept nogil:
    cdef Reader changes = reader_of(group)
    cdef Change change
    cdef int status = 0
    while status == 0 and reader_left(&changes) and not keys.errors.refused:
        change_parse(get_slice(&changes), &change)
        if (status := stores_into_cleared(keys, &change)) > 0:
            status = min(free_key(keys, change.key, FREED_AT_ONCE), 0) or stores_into_cleared(keys, &change)
    return status


cdef object freeing_steps(Keyspace keys, Slice group):
    cdef Reader changes = reader_of(group)
    cdef Change change
    cleared = {}
    while reader_left(&changes):
        change_parse(get_slice(&changes), &change)
        if keys.errors.check(stores_into_cleared(keys, &change)):
            cleared[slice_bytes(change.key)] = None
    return Joining((partial(_free_first, keys, list(cleared)),))


def _free_first(Keyspace keys not None, list entry_keys not None):
    """Take a step for the first key, and drop it from the list once it is freed. Returns whether keys are left."""
    with Locked(keys):
        keys.errors.check_usable()
        while entry_keys and not keys.errors.refused:
            if keys.errors.check(free_key(keys, bytes_slice(entry_keys[0]), FREED_WHILE_WAITING)):
                return True
            del entry_keys[0]
        return False


cdef bint sweeps_large_key(Keyspace keys, Slice state) except -1:
    cdef Change change
    cdef uint64_t count = 0
    cdef int i
    change_parse(state, &change)
    # The state of a deleted key only marks the collection as cleared.
    if is_part(&change) or head_of_state(state).size == state.size:
        return False
    keys.errors.check(_load_entry(keys, change.key))
    for i in range(keys.head.collection_count):
        if head_is_cleared(&keys.head, keys.head.collections[i].kind):
            return True
        count += keys.head.collections[i].count
    return count > <uint64_t>SWEPT_ELEMENTS_MAX


cdef bint _has_register(Keyspace keys, const Change* state) except -1:
    cdef Reader parts = reader_of(state.parts)
    cdef Part head
    part_next(&parts, &head)
    check(head_decode(&keys.theirs, head.value))
    return keys.theirs.has_register


cdef bytes set_aside_sweeps(LargeJoins joins, Slice body, list sweeps):
    cdef Reader states = reader_of(body)
    cdef Slice state
    cdef Change change
    while joins.in_steps and reader_left(&states):
        state = get_slice(&states)
        if not sweeps_large_key(joins.keys, state):
            continue
        change_parse(state, &change)
        # A recovery joins a recorded state at once. Its register could replace the base of an edit that follows.
        if not _has_register(joins.keys, &change):
            sweeps.append((slice_bytes(change.key), slice_bytes(state)))
    if not sweeps:
        return None
    deferred, others, states = {each for _, each in sweeps}, [], reader_of(body)
    while reader_left(&states):
        if (each := slice_bytes(get_slice(&states))) not in deferred:
            others.append(each)
    return as_body(others)

"""Sending whole states; see resync.pxd."""

from libc.stdint cimport uint8_t, uint64_t

from everwrite.crdt.clock cimport (
    Dot, Vector, vector_covers, vector_dict, vector_free, vector_get, vector_init, vector_load,
)
from everwrite.crdt.digest cimport LEAF_BITS, LEAVES
from everwrite.crdt.partitions cimport PartitionSet
from everwrite.crdt.state cimport SPACE_SYSTEM, SPACE_USER
from everwrite.keys.elements cimport encode_state
from everwrite.keys.keyspace cimport Keyspace
from everwrite.replica.holdings cimport unfilled_partitions
from everwrite.storage.lsm cimport LsmIterator
from everwrite.util.coding cimport (
    Buffer, Slice, buffer_free, buffer_init, buffer_slice, put_slice, slice_compare, slice_of,
)
from everwrite.util.status cimport Status

from everwrite.crdt.batch import CLAIM, SELECTED_CLAIM, STATES, encode_batch
from everwrite.crdt.clock import covers
from everwrite.crdt.parts import as_body, split_state
from everwrite.errors import ProtocolError, shown_key

cdef enum ResyncTuning:
    RESYNC_BATCH = 1 << 20       # bytes of states a resync batch
    RESYNC_KEYS = 2048           # keys that are looked at for one: others wait for the lock meanwhile


def resync_batches(Keyspace keys, since, store_ids, partitions, int bits, progress, withheld):
    """The generator behind `Store.resync_batches`."""
    cdef PartitionSet scope = None
    cdef Vector held
    cdef Vector only
    cdef uint64_t count
    cdef size_t batches = 0
    cdef uint64_t looked_at = 0
    cdef Buffer states
    cdef int status
    claim, horizon = _applied_and_horizon(keys)
    behind = horizon.without(withheld).highest
    partitions, bits = wanted_partitions(keys, store_ids, partitions, bits)
    if partitions is not None:
        unfilled = unfilled_partitions(keys, bits)
        filled = bytes([each & ~lacks for each, lacks in zip(partitions, unfilled, strict=True)])
        scope = PartitionSet(filled, bits, keys.placement)
        if store_ids is not None:
            claim = {origin: upto for origin, upto in claim.items() if origin >> 16 in store_ids}
            behind = {origin: stamp for origin, stamp in behind.items() if origin >> 16 in store_ids}
    settled = covers(since, behind)
    # Of a key that was collected nothing is sent: whoever lacks what the horizon covers gets all others.
    sent = since if settled else {}
    resync = _name_resync(keys)
    start = bytes([SPACE_SYSTEM])
    # What is claimed must be durable before it leaves, and so must states, which may carry what was written since.
    with nogil:
        status = keys.write_log(True)
    keys.errors.check(status)
    while start is not None:
        vector_init(&held)
        vector_init(&only)
        buffer_init(&states)
        try:
            vector_load(&held, sent)
            if scope is not None and settled:
                vector_load(&only, claim)
            start, count, large, looked = _collect_states(
                keys, start, bytes([SPACE_USER + 1]), &held, settled, &only if scope is not None and settled else NULL,
                scope, &states,
            )
            data = states.data[: states.size] if states.size else b""
        finally:
            vector_free(&held)
            vector_free(&only)
            buffer_free(&states)
        if _applied_and_horizon(keys)[1] != horizon or (store_ids is not None and _lets_go(keys, scope)):
            # Keys that were collected meanwhile must not be taken for ones that the old horizon speaks of, nor
            # those that were purged for deleted ones.
            yield from resync_batches(keys, since, store_ids, partitions, bits, progress, withheld)
            return
        looked_at += looked
        if progress is not None:
            progress(looked_at)
        if count or large is not None:
            with nogil:
                status = keys.write_log(True)
            keys.errors.check(status)
        if count or (start is not None and large is None):
            yield encode_batch(STATES, [], count, data, resync=resync, index=batches)
            batches += 1
        if large is not None:
            for part in split_state(large):
                yield encode_batch(STATES, [], 1, as_body([part]), resync=resync, index=batches)
                batches += 1
    # Only for whoever holds `since`: states that it covers weren't sent.
    spans = [(origin, min(since.get(origin, 0), upto), upto) for origin, upto in claim.items()]
    body = b"" if settled else horizon.without(withheld).encode()
    if scope is not None:
        body = bytes([bits]) + scope.bitmap + body
    kind = CLAIM if scope is None else SELECTED_CLAIM
    yield encode_batch(kind, spans, batches, body, resync=resync, index=batches)


def range_batches(Keyspace keys, bytes start, bytes stop, bytes leaves):
    """Yield batches of the states of all heads with entry keys in [start, stop), of user keys only in `leaves`."""
    cdef PartitionSet scope = PartitionSet(leaves, LEAF_BITS, keys.placement)
    cdef Buffer states
    resync, index, stop = _name_resync(keys), 0, min(stop, bytes([SPACE_USER + 1]))
    while start is not None:
        buffer_init(&states)
        try:
            start, count, large, _ = _collect_states(keys, start, stop, &keys.nothing, False, NULL, scope, &states)
            bodies = [(count, states.data[: states.size] if states.size else b"")]
        finally:
            buffer_free(&states)
        if large is not None:
            bodies += [(1, as_body([part])) for part in split_state(large)]
        for count, body in bodies:
            yield encode_batch(STATES, [], count, body, resync=resync, index=index)
            index += 1


cdef object wanted_partitions(Keyspace keys, store_ids, partitions, int bits):
    if partitions is None and store_ids is not None and keys.unfilled.words != NULL:
        return b"\xff" * (LEAVES // 8), LEAF_BITS
    return partitions, bits


cdef bint _lets_go(Keyspace keys, PartitionSet answered) except -1:
    """Whether this store may lack keys of partitions that were filled (None: all were)."""
    if keys.unfilled.words == NULL:
        return False
    if answered is None:
        return True
    lacking = unfilled_partitions(keys, answered.bits)
    return any(lacks & had for lacks, had in zip(lacking, answered.bitmap, strict=True))


def _applied_and_horizon(Keyspace keys):
    with nogil:
        keys.lock()
    try:
        return vector_dict(&keys.applied), keys.horizon
    finally:
        keys.unlock()


def _name_resync(Keyspace keys):
    """A number that no other resync has: two that reach a store together must not be taken for one."""
    cdef uint64_t moment
    with nogil:
        keys.lock()
        moment = keys.clock.tick()
        keys.unlock()
    # Clocks that have seen the same update agree to the bit, hence the origin; odd factors lose nothing.
    return (moment * 0x9E3779B97F4A7C15 ^ keys.own_origin) & 0xFFFFFFFFFFFFFFFF


cdef object _collect_states(
    Keyspace keys, bytes start, bytes stop, const Vector* held, bint settled, const Vector* only, PartitionSet scope,
    Buffer* body,
):
    """States of the next RESYNC_KEYS keys with entry keys in [start, stop), or RESYNC_BATCH bytes of them.

    Returns (next start or None, count, large one, keys looked at).

    Of those in `scope` (None: all) that have updates, by origins in
    `only` (NULL: any), which `held` doesn't cover. It covers the horizon if `settled`: else that speaks for some
    updates of any key.
    """
    cdef LsmIterator* it
    cdef Slice stored
    cdef Buffer state
    cdef uint64_t count = 0
    cdef size_t looked = 0
    cdef bint large = False
    cdef bint lacks
    cdef Dot none
    cdef Slice first = slice_of(<const uint8_t*>start, len(start)), end = slice_of(<const uint8_t*>stop, len(stop))
    cdef int status
    cdef size_t i
    none.origin = 0
    none.timestamp = 0
    following = whole = None
    buffer_init(&state)
    with nogil:
        keys.lock()
        it = keys.lsm.iterator()
        status = Status.ERR_MEMORY if it == NULL else keys.lsm.seek(it, first)
        while status == 1:
            stored = keys.lsm.key(it)
            if slice_compare(stored, end) >= 0 or body.size >= RESYNC_BATCH or looked == RESYNC_KEYS:
                break
            looked += 1
            if scope is not None and not scope.has_entry(stored):
                status = keys.lsm.next(it)
                continue
            status = keys.load(stored.data[0], slice_of(stored.data + 1, stored.size - 1))
            if status < 0:
                break
            lacks = not settled
            for i in range(keys.head.size):
                if only != NULL and not vector_get(only, keys.head.rows[i].origin):
                    continue
                if not vector_covers(held, keys.head.rows[i].origin, keys.head.rows[i].context):
                    lacks = True
                    break
            if lacks:
                state.size = 0
                status = encode_state(keys, &state, none)
                if status < 0:
                    break
                if state.size > RESYNC_BATCH:
                    large = True
                else:
                    status = put_slice(body, buffer_slice(&state))
                    count += 1
            if status >= 0:
                status = keys.lsm.next(it)
            if large:
                break
    try:
        keys.errors.check(status)
        if large:
            whole = state.data[: state.size]
        if status == 1:
            stored = keys.lsm.key(it)
            if slice_compare(stored, end) < 0:
                following = stored.data[: stored.size]
    finally:
        if it != NULL:
            keys.lsm.iterator_free(it)
        keys.unlock()
        buffer_free(&state)
    return following, count, whole, looked


cdef object key_state(Keyspace keys, bytes key):
    cdef Buffer state
    cdef Dot none
    cdef int status
    cdef Slice name = slice_of(<const uint8_t*>key, len(key))
    if len(key) < 1 or key[0] not in (SPACE_SYSTEM, SPACE_USER):
        raise ProtocolError(f"malformed key {shown_key(key)}: it must begin with the byte 1 or 2")
    none.origin = 0
    none.timestamp = 0
    buffer_init(&state)
    try:
        with nogil:
            keys.lock()
            status = Status.ERR_FAILED if keys.errors.failed else keys.load(
                name.data[0], slice_of(name.data + 1, name.size - 1)
            )
            if status >= 0:
                status = encode_state(keys, &state, none)
            keys.unlock()
            if status >= 0:
                status = keys.write_log(True)
        keys.errors.check(status)
        return state.data[: state.size]
    finally:
        buffer_free(&state)

"""Sending whole states; see resync.pxd."""

from libc.stdint cimport uint8_t, uint64_t

import itertools

import msgpack

from everwrite.crdt.clock cimport Vector, vector_covers, vector_dict, vector_free, vector_get, vector_init, vector_load
from everwrite.crdt.digest cimport LEAF_BITS, LEAVES
from everwrite.crdt.partitions cimport PartitionSet, leaf_set_bytes
from everwrite.crdt.state cimport SPACE_SYSTEM, SPACE_USER
from everwrite.keys.keyspace cimport Keyspace
from everwrite.replica.sharding.holdings cimport unfilled_partitions
from everwrite.replica.repair.state_parts cimport current_state, encode_small_state, snapshot_parts
from everwrite.storage.lsm cimport LsmIterator
from everwrite.util.coding cimport (
    Buffer, Slice, buffer_free, buffer_init, buffer_slice, put_slice, slice_compare, slice_of,
)
from everwrite.util.status cimport Status

from everwrite.crdt.batch import CLAIM, SELECTED_CLAIM, STATES, encode_batch
from everwrite.crdt.clock import covers
from everwrite.crdt.parts import as_body
from everwrite.errors import EverwriteError, ProtocolError, shown_key
from everwrite.replica.locking import Locked
from everwrite.replica.sending.resync_cursor import ResyncCursor, ResyncPosition
from everwrite.replica.repair.state_parts import parts_of

# The receiver joins a batch in one step of its event loop, and so does each of its replicas.
RESYNC_BATCH_BYTES = 256 << 10

cdef enum ResyncTuning:
    RESYNC_KEYS = 2048           # keys that are looked at for one: others wait for the lock meanwhile


cdef class _ResyncPlan:
    """What a resync sends and claims, as decided at its start."""

    cdef tuple request, epoch
    cdef dict since, claim
    cdef object horizon, withheld
    cdef PartitionSet scope             # None: all partitions
    cdef bint settled, by_stores
    cdef bytes extent                   # a digest of what decides which keys the store has and sends

    def __cinit__(self, Keyspace keys not None, since, tuple request not None):
        store_ids, partitions, bits, self.withheld = self.request = request
        self.since, self.by_stores = dict(since), store_ids is not None
        self.epoch = keys.rolled_back_end, keys.marked_at
        self.claim, self.horizon = _applied_and_horizon(keys)
        behind = self.horizon.without(self.withheld).highest
        partitions, bits = wanted_partitions(keys, store_ids, partitions, bits)
        if partitions is not None:
            unfilled = unfilled_partitions(keys, bits)
            filled = bytes([each & ~lacks for each, lacks in zip(partitions, unfilled, strict=True)])
            self.scope = PartitionSet(filled, bits, keys.placement)
            if store_ids is not None:
                self.claim = {origin: upto for origin, upto in self.claim.items() if origin >> 16 in store_ids}
                behind = {origin: stamp for origin, stamp in behind.items() if origin >> 16 in store_ids}
        self.settled = covers(since, behind)
        filters = [each.encode() if each else b"" for each in (self.withheld, keys.unheld)]
        import hashlib  # slow to load
        self.extent = hashlib.sha256(msgpack.packb([
            keys.own_origin >> 16, None if store_ids is None else sorted(store_ids), partitions, bits, filters,
            self.horizon.encode(), leaf_set_bytes(&keys.unfilled), keys.placement.encode(),
        ])).digest()

    def encode(self):
        return msgpack.packb([self.extent, self.epoch[0], self.since, self.claim, self.settled])

    cdef bint adopt(self, bytes encoded) except -1:
        """Become the plan of an earlier process, if that had the same keys to send. `can_resume` checks the rest."""
        extent, rolled_back_end, self.since, self.claim, self.settled = msgpack.unpackb(encoded, strict_map_key=False)
        return extent == self.extent and self.epoch[0] <= rolled_back_end

    cdef bint is_outdated(self, Keyspace keys) except -1:
        """Whether keys were collected or purged since. The receiver would take their absence for what it was before."""
        return _applied_and_horizon(keys)[1] != self.horizon or (self.by_stores and _lets_go(keys, self.scope))

    cdef bint can_resume(self, Keyspace keys, since, tuple request) except -1:
        """`keys` may be another view of the store than the one that the resync began with."""
        # A receiver that has crashed may have lost updates that the resync leaves out.
        assumed = {origin: min(self.since.get(origin, 0), upto) for origin, upto in self.claim.items()}
        return (
            request == self.request and covers(since, assumed)
            and self.epoch == (keys.rolled_back_end, keys.marked_at)
            and covers(_applied_and_horizon(keys)[0], self.claim) and not self.is_outdated(keys)
        )

    cdef tuple collect(self, Keyspace keys, bytes start):
        """As `_collect_states`."""
        cdef bint selected = self.scope is not None and self.settled
        cdef Vector held, only
        vector_init(&held)
        vector_init(&only)
        try:
            # Of a key that was collected nothing is sent: whoever lacks what the horizon covers gets all others.
            vector_load(&held, self.since if self.settled else {})
            vector_load(&only, self.claim if selected else {})
            return _collect_states(
                keys, start, bytes([SPACE_USER + 1]), &held, self.settled, &only if selected else NULL, self.scope
            )
        finally:
            vector_free(&held)
            vector_free(&only)

    cdef bytes encode_claim(self, resync, count):
        # Only for whoever holds `since`: states that it covers weren't sent.
        spans = [(origin, min(self.since.get(origin, 0), upto), upto) for origin, upto in self.claim.items()]
        body = b"" if self.settled else self.horizon.without(self.withheld).encode()
        if self.scope is not None:
            body = bytes([self.scope.bits]) + self.scope.bitmap + body
        kind = CLAIM if self.scope is None else SELECTED_CLAIM
        return encode_batch(kind, spans, count, body, resync=resync, index=count)


def resync_batches(Keyspace keys, since, store_ids, partitions, int bits, progress, withheld, cursor):
    """The generator behind `Store.resync_batches`."""
    request = None if store_ids is None else frozenset(store_ids), partitions, bits, withheld
    try:
        yield from _resync_from(keys, since, request, progress, cursor or ResyncCursor(), cursor is not None)
    except EverwriteError:
        if cursor is not None:
            cursor.plan = None  # its snapshot may have a damaged table
        raise


def _resync_from(Keyspace keys, since, tuple request, progress, cursor, bint rewinds):
    cdef _ResyncPlan plan
    if type(cursor.plan) is bytes:
        plan = _ResyncPlan(keys, since, request)
        cursor.plan = plan if plan.adopt(cursor.plan) else None
    if (plan := cursor.plan) is None or not plan.can_resume(keys, since, request):
        plan = _begin_resync(keys, since, request, cursor)
    while True:
        at = cursor.position
        if not rewinds:
            cursor.release(cursor.id, at.batch)
        if at.parts is not None and not at.parts.prepare():
            count, body, following = 0, b"", at._replace(batch=at.batch + 1)
        elif at.parts is not None and at.part < len(at.parts):
            # A new snapshot of a key that has not changed has the same name.
            part = at.part or min(cursor.received.get(cursor.id ^ at.parts.name, 0), len(at.parts) - 1)
            count, body = 1, as_body([at.parts[part]])
            following = at._replace(batch=at.batch + 1, part=part + 1)
        elif at.start is not None:
            start, count, body, parts, looked = plan.collect(keys, at.start)
            if plan.is_outdated(keys):
                plan = _begin_resync(keys, since, request, cursor)
                continue
            if count or parts is not None:
                _make_durable(keys)
            is_sent = count > 0 or (start is not None and parts is None)
            following = ResyncPosition(at.batch + is_sent, start, at.looked_at + looked, parts)
            if parts is not None and parts.key is not None:
                cursor.mark(following._replace(start=parts.key))
        else:
            yield plan.encode_claim(cursor.id, at.batch)
            return
        cursor.advance(following)
        if count:
            cursor.received = {}    # the receiver drops the parts that this batch does not continue
        if progress is not None:
            progress(following.looked_at)
        if following.batch > at.batch:
            yield encode_batch(STATES, [], count, body, resync=cursor.id, index=at.batch)


cdef _ResyncPlan _begin_resync(Keyspace keys, since, tuple request, cursor):
    plan = _ResyncPlan(keys, since, request)
    cursor.begin(_name_resync(keys), plan, bytes([SPACE_SYSTEM]))
    _make_durable(keys)
    return plan


cdef int _make_durable(Keyspace keys) except -1:
    """What is claimed must be durable before it leaves, and so must states, which may carry what was written since."""
    cdef int status
    with nogil:
        status = keys.write_log(True)
    keys.errors.check(status)
    return 0


def range_batches(Keyspace keys, bytes start, bytes stop, bytes leaves):
    """Yield batches of the states of all heads with entry keys in [start, stop), of user keys only in `leaves`."""
    cdef PartitionSet scope = PartitionSet(leaves, LEAF_BITS, keys.placement)
    resync, index, stop = _name_resync(keys), itertools.count(), min(stop, bytes([SPACE_USER + 1]))
    while start is not None:
        start, count, body, parts, _ = _collect_states(keys, start, stop, &keys.nothing, False, NULL, scope)
        yield encode_batch(STATES, [], count, body, resync=resync, index=next(index))
        while parts is not None and not parts.prepare():
            yield encode_batch(STATES, [], 0, b"", resync=resync, index=next(index))
        for part in () if parts is None else parts:
            yield encode_batch(STATES, [], 1, as_body([part]), resync=resync, index=next(index))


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
    with Locked(keys):
        return vector_dict(&keys.applied), keys.horizon


def _name_resync(Keyspace keys):
    """A number that no other resync has: two that reach a store together must not be taken for one."""
    cdef uint64_t moment
    with nogil:
        keys.lock()
        moment = keys.clock.tick()
        keys.unlock()
    # Clocks that have seen the same update agree to the bit, hence the origin; odd factors lose nothing.
    return (moment * 0x9E3779B97F4A7C15 ^ keys.own_origin) & 0xFFFFFFFFFFFFFFFF


cdef tuple _collect_states(
    Keyspace keys, bytes start, bytes stop, const Vector* held, bint settled, const Vector* only, PartitionSet scope
):
    """States of the next RESYNC_KEYS keys with entry keys in [start, stop), or RESYNC_BATCH_BYTES of them.

    Returns (next start or None, count, their body, `StateParts` of a large one behind them or None, keys looked at).

    Of those in `scope` (None: all) that have updates, by origins in
    `only` (NULL: any), which `held` doesn't cover. It covers the horizon if `settled`: else that speaks for some
    updates of any key.
    """
    cdef LsmIterator* it
    cdef Slice stored
    cdef Buffer state, body
    cdef uint64_t count = 0
    cdef size_t looked = 0, batch_bytes = RESYNC_BATCH_BYTES
    cdef bint large = False, is_whole = True
    cdef bint lacks
    cdef Slice first = slice_of(<const uint8_t*>start, len(start)), end = slice_of(<const uint8_t*>stop, len(stop))
    cdef int status
    cdef size_t i
    following = parts = None
    buffer_init(&state)
    buffer_init(&body)
    with nogil:
        keys.lock()
        it = keys.lsm.iterator()
        status = Status.ERR_MEMORY if it == NULL else keys.lsm.seek(it, first)
        while status == 1:
            stored = keys.lsm.key(it)
            if slice_compare(stored, end) >= 0 or body.size >= batch_bytes or looked == RESYNC_KEYS:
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
                status = encode_small_state(keys, &state)
                if status < 0:
                    break
                if status == 1 or state.size > batch_bytes:
                    large, is_whole = True, status == 0
                else:
                    status = put_slice(&body, buffer_slice(&state))
                    count += 1
            if status >= 0:
                status = keys.lsm.next(it)
            if large:
                break
    try:
        keys.errors.check(status)
        if status == 1:
            stored = keys.lsm.key(it)
            if slice_compare(stored, end) < 0:
                following = stored.data[: stored.size]
        if large and is_whole:
            parts = parts_of(state.data[: state.size])
        elif large:
            parts = snapshot_parts(keys, keys.key.data[: keys.key.size])
        return following, count, body.data[: body.size] if body.size else b"", parts, looked
    finally:
        if it != NULL:
            keys.lsm.iterator_free(it)
        keys.unlock()
        buffer_free(&state)
        buffer_free(&body)


def read_state(Keyspace keys not None, bytes key not None, bint in_parts):
    """The durable state of the key with this entry key, as bytes. With `in_parts`, a large one as `StateParts`."""
    if len(key) < 1 or key[0] not in (SPACE_SYSTEM, SPACE_USER):
        raise ProtocolError(f"malformed key {shown_key(key)}: it must begin with the byte 1 or 2")
    found = current_state(keys, key, in_parts, False)
    _make_durable(keys)
    return found

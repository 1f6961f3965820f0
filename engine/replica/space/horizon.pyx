"""Collection by causal stability: what every member holds for good is part of every key's context.

A tombstone keeps an older, concurrent write from showing. Once every member has said, in its own log stream, that
it holds the delete, no such write can come from a member any more: all that is still on its way was written by somebody
who had seen it (Bieniusa et al., *An optimized conflict-free replicated set*, 2012; Baquero et al., *Making
operation-based CRDTs operation-based*, 2014). From then on the horizon speaks for what was dropped: an update
that it covers, and that isn't there, is over.
"""

from everwrite.crdt.change cimport CHANGE_FULL_STATE, PART_HEAD, put_change
from everwrite.crdt.clock cimport Dot, Vector, vector_get
from everwrite.crdt.horizons cimport Horizon
from everwrite.crdt.partitions cimport PartitionSet
from everwrite.crdt.state cimport (
    SPACE_USER, Head, Row, head_clear, head_context, head_deadline, head_decode, head_encode, head_free, head_init,
    head_kind, head_row,
)
from everwrite.keys.changes.change_log cimport FRAME_STATE
from everwrite.keys.growth_guard cimport adds_data
from everwrite.keys.keyspace cimport Keyspace
from everwrite.replica.merge_repairs.repair_queue cimport RepairQueue
from everwrite.replica.log.frames cimport log_horizon
from everwrite.storage.lsm cimport LsmIterator
from everwrite.util.coding cimport (
    Buffer, Reader, Slice, buffer_free, buffer_init, buffer_slice, get_slice, put_bytes, put_slice, put_u8, reader_left,
    reader_of, slice_equal,
)
from everwrite.util.status cimport Status, fault_corrupt

from everwrite.crdt.horizons import is_within
from everwrite.replica.locking import Locked


cdef enum SettleLimit:
    SETTLED_AT_ONCE = 2048       # keys, before others get the lock
    NOTED_BYTES = 1 << 20        # of keys, between two portions


cdef object raise_horizon(Keyspace keys, horizon, holders, bytes scope):
    with Locked(keys):
        keys.errors.check_usable()
        held = keys.horizon.common
        dots = {origin: stamp for origin, stamp in horizon.items() if stamp > held.get(origin, 0)}
        raised = Horizon(None, {scope: dots}) if scope else Horizon(dots)
        if keys.horizon | raised != keys.horizon:
            log_horizon(keys, raised)
        if holders is not None:
            held_by = {}
            for name, vector in {b"": keys.horizon.common, **keys.horizon.scopes}.items():
                if not scope or (name and is_within(name, scope)):
                    held_by[name] = vector, holders(vector)
                elif name in keys.held_by:
                    held_by[name] = keys.held_by[name]
            keys.held_by = held_by


cdef class Settling:
    def __cinit__(self, Horizon horizon not None, PartitionSet scope):
        head_init(&self.horizon)
        self.horizons, self.scope = horizon, scope
        if put_u8(&self.start, SPACE_USER) != 0:
            raise MemoryError("out of memory for a horizon")

    def __dealloc__(self):
        head_free(&self.horizon)
        buffer_free(&self.empty)
        buffer_free(&self.start)

    cdef int aim(self, Slice entry_key) noexcept nogil:
        """Set `horizon` and `empty` for a key. OK or ERR_MEMORY."""
        cdef const Vector* vector = self.horizons.of_entry(entry_key)
        cdef Row* row
        cdef size_t i
        if vector == self.aimed:
            return Status.OK
        self.aimed, self.empty.size = NULL, 0
        head_clear(&self.horizon)
        for i in range(vector.size):
            row = head_row(&self.horizon, vector.dots[i].origin)
            if row == NULL:
                return Status.ERR_MEMORY
            row.context = vector.dots[i].timestamp
        if head_encode(&self.horizon, &self.empty) < 0:
            return Status.ERR_MEMORY
        self.aimed = vector
        return Status.OK


cdef class Settler:
    """Joins received changes and, at the end of a resync, removes the keys that the sender has collected."""

    def __cinit__(self, Keyspace keys not None):
        self.keys = keys
        self.repair_queue = RepairQueue(keys)
        self.settlings = {}

    def __dealloc__(self):
        buffer_free(&self.noted)

    cdef int apply(self, Slice body) noexcept nogil:
        cdef int status = self.repair_queue.apply(body)
        if self.noting and status >= 0 and self.keys.key.data[0] == SPACE_USER:
            if self.noted.size >= SettleLimit.NOTED_BYTES or put_slice(&self.noted, buffer_slice(&self.keys.key)) != 0:
                # Nobody goes on with what was being settled, or there is no memory: it would have to begin anew.
                self.noting = False
                buffer_free(&self.noted)
        return status

    cdef bint settle_portion(self, object resync, Horizon horizon, PartitionSet scope) except -1:
        """At the end of a resync: join keys that it brought no state of with what the sender has of them.

        That is nothing, under the sender's horizon. A state that came spelled the horizon out in the key's rows: keys
        whose rows reach it are settled, whatever else has happened to them. `scope`: only of these partitions. Needs
        the lock. True: there is more to do, which may be done any time before the claim is logged, or never: each of
        these joins is right by itself. What others change meanwhile is settled again, since after the claim nobody
        would tell this store any more that the sender has seen it removed.
        """
        cdef LsmIterator* it
        cdef Buffer state
        cdef Buffer keys
        cdef Settling settling
        cdef Settling other
        cdef int status = Status.OK
        if not horizon:
            return False
        if not self.noting:
            self.settlings.clear()
        settling = self.settlings.get(resync)
        if settling is None:
            if scope is not None:
                scope = PartitionSet(scope.bitmap, scope.bits, self.keys.placement, scope.ignored)
            settling = self.settlings[resync] = Settling(horizon, scope)
        keys = self.noted
        buffer_init(&self.noted)
        buffer_init(&state)
        # Not what is joined here.
        self.noting = False
        it = self.keys.lsm.iterator()
        try:
            if it == NULL:
                raise MemoryError("out of memory for a horizon")
            for other in self.settlings.values():
                with nogil:
                    status = self._settle_noted(it, other, buffer_slice(&keys), &state)
                self.keys.errors.check(status)
            with nogil:
                status = self._settle_next(it, settling, &state)
            self.keys.errors.check(status)
            self.noting = True
        finally:
            if it != NULL:
                self.keys.lsm.iterator_free(it)
            buffer_free(&keys)
            buffer_free(&state)
        return settling.start.size != 0

    cdef int end_settling(self, object resync) except -1:
        self.settlings.pop(resync, None)
        if not self.settlings:
            self.noting = False
            buffer_free(&self.noted)
        return 0

    cdef int _settle_noted(self, LsmIterator* it, Settling settling, Slice keys, Buffer* state) noexcept nogil:
        cdef Reader r = reader_of(keys)
        cdef Slice key
        cdef int status = Status.OK
        while reader_left(&r) and status >= 0:
            key = get_slice(&r)
            status = self.keys.lsm.seek(it, key)
            if status == 1 and slice_equal(self.keys.lsm.key(it), key):
                status = self._settle_one(it, settling, state)
        return min(status, Status.OK)

    cdef int _settle_next(self, LsmIterator* it, Settling settling, Buffer* state) noexcept nogil:
        cdef size_t left = SettleLimit.SETTLED_AT_ONCE
        cdef int status
        if settling.start.size == 0:
            return Status.OK
        status = self.keys.lsm.seek(it, buffer_slice(&settling.start))
        while status == 1 and left:
            left -= 1
            status = self._settle_one(it, settling, state)
            if status == 1:
                status = self.keys.lsm.next(it)
        settling.start.size = 0
        if status == 1 and put_bytes(&settling.start, self.keys.lsm.key(it).data, self.keys.lsm.key(it).size) != 0:
            return Status.ERR_MEMORY
        return min(status, Status.OK)

    cdef int _settle_one(self, LsmIterator* it, Settling settling, Buffer* state) noexcept nogil:
        """The key that the iterator stands at. 1, 0 behind the last key, or a negative error."""
        cdef const Head* horizon = &settling.horizon
        cdef Slice stored = self.keys.lsm.key(it)
        cdef const Vector* behind
        cdef Dot none
        cdef size_t i
        cdef int status
        if stored.data[0] != SPACE_USER:
            return 0
        if settling.scope is not None and not settling.scope.has_entry(stored):
            return 1
        if self.keys.is_unheld(stored) or (
            settling.scope is not None and settling.scope.ignored is not None
            and settling.scope.ignored.has_entry(stored)
        ):
            return 1
        # Only looked at: joining loads it again.
        if head_decode(&self.keys.theirs, self.keys.lsm.value(it)) < 0:
            return fault_corrupt(b"key state", 0, b"the head of a key can't be decoded")
        if not (head_kind(&self.keys.theirs) or head_deadline(&self.keys.theirs) or self.keys.theirs.field_deadline):
            return 1
        self.keys.key.size = 0
        if put_bytes(&self.keys.key, stored.data, stored.size) != 0 or settling.aim(stored) < 0:
            return Status.ERR_MEMORY
        behind = self.keys.background()
        for i in range(horizon.size):
            # This store's own horizon speaks for rows that collection has left out.
            if max(
                head_context(&self.keys.theirs, horizon.rows[i].origin), vector_get(behind, horizon.rows[i].origin)
            ) < horizon.rows[i].context:
                break
        else:
            return 1
        none.origin = none.timestamp = 0
        state.size = 0
        if put_change(state, CHANGE_FULL_STATE, none, 0, stored) | put_u8(state, PART_HEAD) | put_slice(
            state, buffer_slice(&settling.empty)
        ):
            return Status.ERR_MEMORY
        status = self.join_state(buffer_slice(state))
        return status if status < 0 else 1

    cdef int join_state(self, Slice body) noexcept nogil:
        """Join a full state without a dot, which is valid, and log it."""
        cdef int status = Status.OK
        if self.keys.log.wal.end + body.size >= self.keys.log.guard.replicated_until and adds_data(body):
            status = self.keys.log.guard.admit_growth(body.size, True)
        status = status or self.keys.log.reserve(body.size)
        if status >= 0:
            status = self.apply(body)
        if status >= 0:
            self.keys.log.drop_group()
            status = put_u8(&self.keys.log.group, FRAME_STATE) | self.keys.log.group_put(body)
        return status if status < 0 else self.repair_queue.after_frame(self.keys.log.append_group())

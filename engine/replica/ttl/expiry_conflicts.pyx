"""Scheduling the repairs of expiry conflicts; see expiry_conflicts.pxd."""

from libc.stdint cimport INT64_MAX, int64_t, uint64_t

from everwrite.crdt.change cimport CHANGE_FULL_STATE, ELEMENT_WRITE, Change, change_parse
from everwrite.crdt.state cimport KIND_BOUNDED, USED_NAME
from everwrite.keys.conflicts cimport increments_hide_bound
from everwrite.keys.delete_wins cimport is_defeated
from everwrite.keys.deltas cimport delta_begin, delta_end, put_element
from everwrite.keys.keyspace cimport Keyspace
from everwrite.keys.merge cimport check_guards, merge_change
from everwrite.replica.ttl.expiry_repairs cimport Repair, checked, copied, is_own
from everwrite.replica.ttl.field_conflicts cimport follow_fields
from everwrite.replica.ttl.renumbering_repairs cimport may_renumber, renumbering_repair
from everwrite.replica.ttl.repair_table cimport RepairTable
from everwrite.util.arguments cimport bytes_slice
from everwrite.util.coding cimport Slice, slice_of
from everwrite.util.status cimport Status

from everwrite.errors import ReadOnlyError, TooLargeError

cdef enum:
    QUIET_MS = 10000             # a repair stops waiting for an origin that has sent nothing for so long
    VISITS_PER_UPDATE = 4        # a step also ends after so many repairs that find nothing to do


cdef class _HiddenBound(Repair):
    """Makes a bounded counter the key's newest type again, by an amount of no generation, which every join drops.

    It leaves the increments that hid the counter: they may follow a delete that has yet to arrive.
    """

    cdef int run(self, Keyspace keys) except -1:
        if keys.absent or not increments_hide_bound(&keys.head):
            return 0
        cdef bytes name = bytes(USED_NAME), amount = bytes(8)
        checked(keys, delta_begin(keys))
        checked(keys, put_element(keys, KIND_BOUNDED, bytes_slice(name), ELEMENT_WRITE, bytes_slice(amount), 0, False))
        return 1 + checked(keys, delta_end(keys))


cdef int _queue_hidden_bound(ExpiryConflicts conflicts) noexcept with gil:
    cdef Repair repair
    try:
        repair = _HiddenBound()
        repair.key = copied(conflicts.keys.loaded_key())
        return conflicts.queue_urgent(repair)
    except BaseException as error:
        # Native callers take no exception.
        return conflicts.fail(error)


cdef class ExpiryConflicts:
    """The queues of repairs; `len` is the number of keys in each, summed."""

    def __cinit__(self, Keyspace keys not None):
        self.keys = keys
        self.enabled = True
        self.urgent = []
        self.progress = {}

    def __len__(self):
        return 0 if self.due is None else len(self.due) + len(self.waiting)

    @property
    def memory_bytes(self):
        """What the queued repairs take in memory."""
        return 0 if self.due is None else self.due.held_bytes + self.waiting.held_bytes

    cdef int apply(self, Slice body) noexcept nogil:
        cdef Change change
        cdef int status = change_parse(body, &change)
        if status >= 0:
            status = self.keys.load(change.key.data[0], slice_of(change.key.data + 1, change.key.size - 1))
        if status >= 0:
            status = check_guards(self.keys, &change)
        if status != Status.OK:
            return status
        if not self.enabled or is_defeated(&self.keys.head, &change):
            return merge_change(self.keys, &change)
        if may_renumber(&change):
            status = self._queue_renumbering(&change)
            if status < 0 or not change.flags & CHANGE_FULL_STATE:
                return status or merge_change(self.keys, &change)
        if is_own(self.keys, change.dot.origin):
            return merge_change(self.keys, &change)
        if self.keys.head.collection_count and (status := follow_fields(self, self.keys, &change)) < 0:
            return status
        status = merge_change(self.keys, &change)
        if status >= 0 and self.keys.head.collection_count and increments_hide_bound(&self.keys.head):
            return _queue_hidden_bound(self)
        return status

    cdef int fail(self, object error) noexcept:
        self.keys.errors.stop_writing(error)
        return Status.ERR_FAILED

    # ---- queues ----

    cdef int queue(self, object repair) except -1:
        cdef Repair queued = repair
        _open_tables(self)
        cdef RepairTable table = self.waiting if queued.writers else self.due
        if table is self.due and repair in (waiting := self.waiting.get(queued.key)):
            self.waiting.put(queued.key, [each for each in waiting if each is not repair])
        return table.put(queued.key, [*[each for each in table.get(queued.key) if each is not repair], repair])

    cdef int queue_urgent(self, object repair) except -1:
        self.urgent.append(repair)
        self.has_urgent = True
        return 0

    cdef int _queue_renumbering(self, const Change* change) noexcept with gil:
        try:
            repair = renumbering_repair(self.keys, change)
            return Status.OK if repair is None else self.queue_urgent(repair)
        except BaseException as error:
            # Native callers take no exception.
            return self.fail(error)

    # ---- making the repairs ----

    cdef int _run(self, object repair) except -1:
        """Make a repair, or a step of a large one. Returns the number of updates."""
        cdef int made = 0
        checked(self.keys, self.keys.begin(bytes_slice((<Repair>repair).key)))
        (<Repair>repair).is_unfinished = False
        try:
            # Without a head the key's partition has moved away.
            if self.keys.head.size or self.keys.head.collection_count:
                made = (<Repair>repair).run(self.keys)
        except TooLargeError:
            pass    # it can never be logged, and must not block the queue
        return made

    cdef int _start(self, object repair) except -1:
        """As `_run`, and queues the other steps."""
        cdef int made = self._run(repair)
        if (<Repair>repair).is_unfinished:
            self.queue(repair)
        return made

    cdef int repair_urgent(self) noexcept with gil:
        urgent, self.urgent, self.has_urgent = self.urgent, [], False
        try:
            for repair in urgent:
                try:
                    self._start(repair)
                except ReadOnlyError:
                    self.queue(repair)
            return Status.OK
        except BaseException as error:
            # Native callers take no exception.
            return self.fail(error)

    cdef int repair(self, bint wait, int limit) except -1:
        cdef int step, made = 0
        cdef int64_t visits = <int64_t>VISITS_PER_UPDATE * limit if wait else INT64_MAX
        self.has_more = False
        if len(self) == 0:
            return 0
        with nogil:
            self.keys.lock()
        try:
            for table in (self.due, self.waiting):
                while made < limit and visits and (step := self._run_first(table, wait, limit)) >= 0:
                    made, visits = made + step, 0 if wait and self.has_more else visits - 1
            self.has_more = visits == 0
            if len(self.waiting) == 0:
                self.progress.clear()
                self.has_noted_fields = False
        finally:
            self.keys.unlock()
        return made

    cdef int _run_first(self, RepairTable table, bint wait, int limit) except -2:
        """Make the oldest repair. Returns its updates, at least `limit` if more follow; -1: none is due."""
        if (key := table.first()) is None:
            return -1
        repairs = table.get(key)
        cdef Repair repair = repairs[0]
        if wait and not all([self._caught_up(origin, since_ms) for origin, since_ms in repair.writers.items()]):
            return -1
        cdef int made = self._run(repair)
        if repair.is_unfinished:
            self.has_more = True
            return max(made, limit) if made else 0
        table.put(key, repairs[1:])
        return made

    cdef bint _caught_up(self, origin, int64_t since_ms) except -1:
        """Whether the updates that the store of `origin` had made by `since_ms` have arrived, or it sends no more."""
        cdef uint64_t store_id = origin >> 16
        cdef uint64_t applied = 0
        cdef int64_t now = self.keys.clock.now_ms()
        cdef size_t i
        # The writer may have restarted as another incarnation.
        for i in range(self.keys.applied.size):
            if self.keys.applied.dots[i].origin >> 16 == store_id:
                applied = max(applied, self.keys.applied.dots[i].timestamp)
        if <int64_t>(applied >> 16) > since_ms:
            return True
        if self.progress.get(origin, (None,))[0] != applied:
            self.progress[origin] = applied, now
        return abs(now - self.progress[origin][1]) >= QUIET_MS


cdef int _open_tables(ExpiryConflicts conflicts) except -1:
    """The keyspace has no map yet when it gets its `ExpiryConflicts`."""
    if conflicts.due is None:
        lsm = conflicts.keys.lsm
        conflicts.waiting, conflicts.due = RepairTable(lsm), RepairTable(lsm)
    return 0

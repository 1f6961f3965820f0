"""Scheduling repairs; see expiry_conflicts.pxd."""

from everwrite.crdt.change cimport CHANGE_FULL_STATE, ELEMENT_WRITE, Change, change_parse
from everwrite.crdt.state cimport KIND_BOUNDED, USED_NAME
from everwrite.keys.conflicts cimport increments_hide_bound
from everwrite.keys.delete_wins cimport is_defeated
from everwrite.keys.deltas cimport delta_begin, delta_end, put_element
from everwrite.keys.keyspace cimport Keyspace
from everwrite.keys.merge cimport check_guards, merge_change
from everwrite.replica.ttl.expiry_repairs cimport Repair, checked, copied, is_own
from everwrite.replica.ttl.renumbering_repairs cimport may_renumber, renumbering_repair
from everwrite.util.arguments cimport bytes_slice
from everwrite.util.coding cimport Slice, slice_of
from everwrite.util.status cimport Status

from everwrite.errors import ReadOnlyError, TooLargeError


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
    """`len` is the number of keys with queued repairs."""

    def __cinit__(self, Keyspace keys not None):
        self.keys = keys
        self.enabled = True
        self.urgent, self.due = [], {}

    def __len__(self):
        return len(self.due)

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
        status = merge_change(self.keys, &change)
        if status >= 0 and self.keys.head.collection_count and increments_hide_bound(&self.keys.head):
            return _queue_hidden_bound(self)
        return status

    cdef int fail(self, object error) noexcept:
        self.keys.errors.stop_writing(error)
        return Status.ERR_FAILED

    # ---- queues ----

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
        checked(self.keys, self.keys.begin(bytes_slice((<Repair>repair).key)))
        try:
            # Without a head the key's partition has moved away.
            if self.keys.head.size or self.keys.head.collection_count:
                (<Repair>repair).run(self.keys)
        except TooLargeError:
            pass    # it can never be logged, and must not block the queue
        return 0

    cdef int repair_urgent(self) noexcept with gil:
        urgent, self.urgent, self.has_urgent = self.urgent, [], False
        try:
            for repair in urgent:
                try:
                    self._run(repair)
                except ReadOnlyError:
                    waiting = self.due.setdefault((<Repair>repair).key, [])
                    # Every further increment asks for the same repair.
                    if not (waiting and type(repair) is type(waiting[len(waiting) - 1]) is _HiddenBound):
                        waiting.append(repair)
            return Status.OK
        except BaseException as error:
            # Native callers take no exception.
            return self.fail(error)

    cdef int repair(self, int limit) except -1:
        cdef int made = 0
        if len(self) == 0:
            return 0
        with nogil:
            self.keys.lock()
        try:
            while made < limit and self.due:
                key, repairs = next(iter(self.due.items()))
                self._run(repairs[0])
                del repairs[0]
                if not repairs:
                    del self.due[key]
                made += 1
        finally:
            self.keys.unlock()
        return made

"""Scheduling repairs; see repair_queue.pxd."""

from contextlib import suppress

from everwrite.crdt.change cimport CHANGE_FULL_STATE, ELEMENT_WRITE, PART_LIFETIME, Change, change_parse
from everwrite.crdt.state cimport KIND_BOUNDED, USED_NAME
from everwrite.keys.conflicts cimport increments_hide_bound
from everwrite.keys.delete_wins cimport is_defeated
from everwrite.keys.deltas cimport delta_begin, delta_end, put_element
from everwrite.keys.keyspace cimport Keyspace
from everwrite.keys.merge cimport check_guards, merge_change
from everwrite.keys.ttl.lifetime_writes cimport has_ended_lifetime, hide_ended_lifetimes
from everwrite.replica.merge_repairs.renumbering_repairs cimport is_own, may_renumber, renumbering_repair
from everwrite.util.arguments cimport bytes_slice, slice_bytes
from everwrite.util.coding cimport Slice, put_bytes, slice_of
from everwrite.util.status cimport Status

from everwrite.errors import ReadOnlyError, TooLargeError


def _hide_ended(Keyspace keys not None):
    keys.errors.check(hide_ended_lifetimes(keys))


def _restore_bound(Keyspace keys not None):
    """Make a bounded counter the key's newest type again, by an amount of no generation, which every join drops.

    It leaves the increments that hid the counter: they may follow a delete that has yet to arrive.
    """
    cdef bytes name = bytes(USED_NAME), amount = bytes(8)
    cdef bytes no_run = bytes([PART_LIFETIME, 0, 0, 0, 0])     # which would keep a lifetime without writes alive
    if not keys.absent and increments_hide_bound(&keys.head):
        keys.errors.check(
            delta_begin(keys)
            or put_element(keys, KIND_BOUNDED, bytes_slice(name), ELEMENT_WRITE, bytes_slice(amount), 0, False)
            or put_bytes(&keys.delta, <const unsigned char*>no_run, len(no_run) * keys.head.has_record)
            or delta_end(keys)
        )


cdef class RepairQueue:
    """The queue of local changes that received ones call for. `len` is the number of keys that wait."""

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
            status = self._queue(&change)
            if status < 0 or not change.flags & CHANGE_FULL_STATE:
                return status or merge_change(self.keys, &change)
        status = merge_change(self.keys, &change)
        if status < 0 or is_own(self.keys, change.dot.origin):
            return status
        cdef bint hides_bound = self.keys.head.collection_count and increments_hide_bound(&self.keys.head)
        return self._queue(NULL) if hides_bound or has_ended_lifetime(self.keys) else status

    cdef int _queue(self, const Change* unmerged) noexcept with gil:
        """Queue the repair of a renumbering, or with NULL what the merged key needs."""
        try:
            repairs = (_hide_ended, _restore_bound) if unmerged == NULL else (renumbering_repair(self.keys, unmerged),)
            for repair in filter(None, repairs):
                self.urgent.append((slice_bytes(self.keys.loaded_key()), repair))
                self.has_urgent = True
            return Status.OK
        except BaseException as error:
            # Native callers take no exception.
            self.keys.errors.stop_writing(error)
            return Status.ERR_FAILED

    cdef int _run(self, bytes key, object repair) except -1:
        self.keys.errors.check(self.keys.begin(bytes_slice(key)))
        # Without a head the key's partition has moved away. A change that can never be logged must not block the queue.
        if self.keys.head.size or self.keys.head.collection_count:
            with suppress(TooLargeError):
                repair(self.keys)
        return 0

    cdef int repair_urgent(self) noexcept with gil:
        urgent, self.urgent, self.has_urgent = self.urgent, [], False
        try:
            for key, repair in urgent:
                try:
                    self._run(key, repair)
                except ReadOnlyError:
                    # Every further increment asks for the same repair.
                    if repair not in self.due.setdefault(key, []):
                        self.due[key].append(repair)
            return Status.OK
        except BaseException as error:
            # Native callers take no exception.
            self.keys.errors.stop_writing(error)
            return Status.ERR_FAILED

    cdef int repair(self, int limit) except -1:
        cdef int made = 0
        if len(self) == 0:
            return 0
        with nogil:
            self.keys.lock()
        try:
            while made < limit and self.due:
                key, repairs = next(iter(self.due.items()))
                self._run(key, repairs[0])
                del repairs[0]
                if not repairs:
                    del self.due[key]
                made += 1
        finally:
            self.keys.unlock()
        return made

"""Purging partitions; see purge.pxd."""

from libc.stdint cimport uint8_t

from everwrite.crdt.digest cimport LEAF_BITS, LEAVES
from everwrite.crdt.partitions cimport PartitionSet
from everwrite.keys.changes.change_log cimport FRAME_HOLDINGS, FRAME_PURGE
from everwrite.keys.keyspace cimport Keyspace
from everwrite.replica.commit cimport Committer
from everwrite.replica.sharding.holdings cimport LEFT, forget_keys, mark_partitions, put_purged_key
from everwrite.replica.sharding.partition_stats cimport partition_sum
from everwrite.util.coding cimport (
    Buffer, buffer_free, buffer_init, buffer_slice, put_bytes, put_u8, slice_of,
)
from everwrite.util.status cimport Status

from everwrite.replica.repair.leaf_scan import keys_from, keys_in_leaves

cdef enum PurgeTuning:
    PURGE_FRAME_BYTES = 1 << 20      # of keys that go into one frame of the log


cdef class Purger:
    """Logs changes to the set of partitions that a store holds, and tracks the purges in progress."""

    def __cinit__(self, Keyspace keys not None, Committer committer not None):
        self.keys = keys
        self.committer = committer
        self.purging = {}
        self.purge_keys = []
        self.purge_leaves = {}

    cdef int mark(self, int what, PartitionSet partitions) except -1:
        cdef Buffer frame
        cdef int failed
        self.keys.errors.check_usable()
        buffer_init(&frame)
        # A merge that collects must not end between its last look at what is filled and the moment at which it counts.
        self.keys.lsm.manifest_lock.acquire()
        with nogil:
            self.keys.lock()
        try:
            self.keys.errors.check_usable()
            failed = put_u8(&frame, FRAME_HOLDINGS) | put_u8(&frame, <uint8_t>what)
            failed |= put_u8(&frame, <uint8_t>partitions.bits)
            failed |= put_bytes(&frame, partitions.words, len(partitions.bitmap))
            if failed:
                raise MemoryError("out of memory for a set of partitions")
            self.keys.errors.check(self.keys.log.reserve(frame.size))
            self._log_buffer(&frame)
            if mark_partitions(
                self.keys, what, partitions.bits, slice_of(partitions.words, len(partitions.bitmap))
            ) < 0:
                self.keys.errors.check(self.keys.errors.fail(Status.ERR_MEMORY))
            if what == LEFT:
                self.purging = dict.fromkeys(partitions.leaves(), False) | self.purging
            else:
                # A purge that was under way isn't that of what comes now.
                self.purge_keys = []
                for leaf in partitions.leaves():
                    self.purging.pop(leaf, None)
                    if leaf in self.purge_leaves:
                        self.scan_at = None
        finally:
            self.keys.unlock()
            self.keys.lsm.manifest_lock.release()
            buffer_free(&frame)
        return 0

    cdef int _log_buffer(self, Buffer* frame) except -1:
        self.keys.errors.check(self.keys.log.logged(self.keys.log.wal.append(buffer_slice(frame))))
        return 0

    cdef object purge(self, bytes partitions, int bits, size_t keys_max):
        cdef PartitionSet wanted = PartitionSet(partitions, bits)
        cdef Buffer frame
        cdef int failed = 0
        cdef int status
        cdef bytes key
        if keys_max == 0:
            raise ValueError("a purge that looks at no key never ends; keys_max must be positive")
        leaves = wanted.leaves()
        if any(leaf not in self.purging for leaf in leaves):
            self.mark(LEFT, wanted)
        if not self.purge_keys or not self.purge_leaves.keys() <= set(leaves):
            return self._look(wanted, leaves, keys_max)
        buffer_init(&frame)
        with nogil:
            self.keys.lock()
        try:
            self.keys.errors.check_usable()
            failed = put_u8(&frame, FRAME_PURGE)
            taken = 0
            while taken < <Py_ssize_t>keys_max and frame.size < PurgeTuning.PURGE_FRAME_BYTES and self.purge_keys:
                key = self.purge_keys.pop()
                failed |= put_purged_key(&frame, slice_of(<const uint8_t*>key, len(key)))
                taken += 1
            if failed:
                self.purge_keys = []
                raise MemoryError("out of memory for a purge")
            self.keys.errors.check(self.keys.log.reserve(frame.size))
            self._log_buffer(&frame)
            with nogil:
                status = forget_keys(self.keys, slice_of(frame.data + 1, frame.size - 1))
            self.keys.errors.check(status)
            if not self.purge_keys:
                self.purging.update(self.purge_leaves)
                self.scan_at = self.scan_next
        except BaseException:
            # What was taken out of the list is found again.
            self.purge_keys = []
            raise
        finally:
            self.keys.unlock()
            buffer_free(&frame)
        self.committer.checked_commit(0)
        return taken

    def _look(self, PartitionSet wanted, leaves, size_t keys_max):
        """Find the keys of some of the leaves that a purge has yet to look at: how many leaves; 0: it is at its end."""
        with nogil:
            self.keys.lock()
        pending = [leaf for leaf in leaves if not self.purging.get(leaf)]
        self.keys.unlock()
        if not pending:
            # Some may have come behind the look.
            partitions = [
                p for p in range(1 << wanted.bits) if p in wanted and partition_sum(self.keys, wanted.bits, p)
            ]
            pending = [leaf for leaf in leaves if leaf >> (LEAF_BITS - wanted.bits) in partitions]
            if not pending:
                for leaf in leaves:
                    self.purging.pop(leaf, None)
                return 0
        marked_at = self.keys.marked_at
        start = following = None
        if self.keys.displaced:
            if self.scan_at is not None and self.purge_leaves.keys() <= set(pending):
                start, pending = self.scan_at, list(self.purge_leaves)
            chosen = pending
            found, following = keys_from(self.keys, chosen, start or b"", keys_max)
        else:
            chosen = pending[:max(1, keys_max * LEAVES // max(1, self.keys.live_keys))]
            found = keys_in_leaves(self.keys, chosen)
        with nogil:
            self.keys.lock()
        try:
            # Else what was found may be that of a partition that is wanted again by now.
            if marked_at == self.keys.marked_at:
                self.purge_leaves = dict.fromkeys(chosen, following is None)
                self.scan_at, self.scan_next = start if found else following, following
                self.purge_keys = found
                if not found:
                    self.purging.update(self.purge_leaves)
        finally:
            self.keys.unlock()
        return len(chosen)

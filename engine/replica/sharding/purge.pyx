"""Purging partitions; see purge.pxd."""

from everwrite.crdt.digest cimport LEAF_BITS, LEAVES
from everwrite.crdt.partitions cimport PartitionSet
from everwrite.keys.changes.change_log cimport FRAME_HOLDINGS, FRAME_PURGE
from everwrite.keys.keyspace cimport Keyspace
from everwrite.replica.commit cimport Committer
from everwrite.replica.sharding.holdings cimport LEFT, forget_keys, mark_partitions, put_purged_key
from everwrite.util.arguments cimport bytes_slice, slice_bytes
from everwrite.util.coding cimport Buffer, buffer_free, buffer_init, buffer_slice, put_u8, slice_of
from everwrite.util.status cimport Status, check

from everwrite.replica.locking import Locked
from everwrite.replica.log.frames import log_frame
from everwrite.replica.log.updated_keys import key_page
from everwrite.replica.repair.leaf_scan import keys_in_leaves

cdef enum PurgeTuning:
    PURGE_FRAME_BYTES = 1 << 20      # of keys that go into one frame of the log
    SCANNED_PER_KEY = 8              # keys that a scan reads for each one that it is asked for
    SCANNED_MIN = 1000


def log_purge(Keyspace keys not None, list names not None):
    """Drop stored keys from this store alone, in one frame of the log. The caller commits. Raises StorageError."""
    cdef Buffer frame
    cdef int status
    if not names:
        return
    buffer_init(&frame)
    try:
        check(put_u8(&frame, FRAME_PURGE))
        for name in names:
            check(put_purged_key(&frame, bytes_slice(<bytes?>name)))
        with Locked(keys):
            log_frame(keys, slice_bytes(buffer_slice(&frame)))
            with nogil:
                status = forget_keys(keys, slice_of(frame.data + 1, frame.size - 1))
            keys.errors.check(status)
    finally:
        buffer_free(&frame)


cdef class Purger:
    """Logs changes to the set of partitions that a store holds, and tracks the purges in progress."""

    def __cinit__(self, Keyspace keys not None, Committer committer not None):
        self.keys = keys
        self.committer = committer
        self.purging = {}
        self.purge_keys = []
        self.purge_leaves = {}

    cdef int mark(self, int what, PartitionSet partitions) except -1:
        self.keys.errors.check_usable()
        # A merge that collects must not end between its last look at what is filled and the moment at which it counts.
        with self.keys.lsm.manifest_lock, Locked(self.keys):
            log_frame(self.keys, bytes([FRAME_HOLDINGS, what, partitions.bits]) + partitions.bitmap)
            if mark_partitions(self.keys, what, partitions.bits, bytes_slice(partitions.bitmap)) < 0:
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
        return 0

    cdef object purge(self, bytes partitions, int bits, size_t keys_max):
        cdef PartitionSet wanted = PartitionSet(partitions, bits)
        cdef size_t size = 0
        if keys_max == 0:
            raise ValueError("a purge that looks at no key never ends; keys_max must be positive")
        leaves = wanted.leaves()
        if any(leaf not in self.purging for leaf in leaves):
            self.mark(LEFT, wanted)
        if not self.purge_keys or not self.purge_leaves.keys() <= set(leaves):
            return self._look(leaves, keys_max)
        with Locked(self.keys):
            taken, left, self.purge_keys = [], self.purge_keys, []  # after an error, they are found again
            while <size_t>len(taken) < keys_max and size < PurgeTuning.PURGE_FRAME_BYTES and left:
                taken.append(key := left.pop())
                size += len(key) + 1
            log_purge(self.keys, taken)
            self.purge_keys = left
            if not left:
                self.purging.update(self.purge_leaves)
                self.scan_at = self.scan_next
        self.committer.checked_commit(0)
        return len(taken)

    def _look(self, leaves, size_t keys_max):
        """Find the keys of some of the leaves that a purge has yet to look at: how many leaves; 0: it is at its end."""
        with Locked(self.keys):
            if not (pending := [leaf for leaf in leaves if not self.purging.get(leaf)]):
                # Some may have come behind the look.
                pending = [leaf for leaf in leaves if self.keys.leaves[leaf].low | self.keys.leaves[leaf].high]
        if not pending:
            for leaf in leaves:
                self.purging.pop(leaf, None)
            return 0
        marked_at = self.keys.marked_at
        start = following = None
        if self.keys.displaced:
            if self.scan_at is not None and self.purge_leaves.keys() <= set(pending):
                start, pending = self.scan_at, list(self.purge_leaves)
            chosen, bitmap = pending, bytearray(LEAVES // 8)
            for leaf in chosen:
                bitmap[leaf >> 3] |= 1 << (leaf & 7)
            scope, scanned = PartitionSet(bytes(bitmap), LEAF_BITS, self.keys.placement), SCANNED_PER_KEY * keys_max
            found, following = key_page(self.keys, start or b"", max(scanned, SCANNED_MIN), scope)
        else:
            chosen = pending[:max(1, keys_max * LEAVES // max(1, self.keys.live_keys))]
            found = keys_in_leaves(self.keys, chosen)
        with Locked(self.keys):
            # Else what was found may be that of a partition that is wanted again by now.
            if marked_at == self.keys.marked_at:
                self.purge_leaves = dict.fromkeys(chosen, following is None)
                self.scan_at, self.scan_next = start if found else following, following
                self.purge_keys = found
                if not found:
                    self.purging.update(self.purge_leaves)
        return len(chosen)

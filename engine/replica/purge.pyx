"""Partitions of a store: what their keys come to, which of them are filled, and how they are let go of."""

from libc.stdint cimport uint8_t, uint64_t
from libc.stdlib cimport calloc, free

from everwrite.crdt.digest cimport LEAF_BITS, LEAVES, no_sum, partition_of_slice, sum_add
from everwrite.crdt.partitions cimport leaf_set_has
from everwrite.crdt.state cimport SPACE_ELEMENT, SPACE_USER, Sum
from everwrite.keys.keyspace cimport FRAME_GAP, FRAME_HOLDINGS, FRAME_PURGE
from everwrite.replica.holdings cimport FILLED, LEFT, UNFILLED
from everwrite.storage.lsm cimport LsmIterator
from everwrite.util.coding cimport (
    Buffer, Slice, buffer_free, buffer_init, buffer_slice, load_u32_big, put_bytes, put_slice, put_u8, slice_of,
)
from everwrite.util.status cimport Status

from everwrite.crdt.partitions import PartitionSet

cdef enum Tuning:
    PURGE_FRAME_BYTES = 1 << 20      # of keys that go into one frame of the log
    WEIGHED_AT_ONCE = 1000          # entries, before others get the lock


cdef class PurgingKeyspace(HorizonKeyspace):
    """A store of which some partitions may be absent."""

    def __cinit__(self, *args, **kwargs):
        self.purging = {}
        self.purge_keys = []
        self.purge_leaves = {}

    def note_gap(self, vector):
        """Note in the log that it lacks some of the updates up to `vector`, a mapping of origin to timestamp.

        A stream to a receiver that doesn't hold all up to there raises LogCutError from now on, where it would pass
        over the gap: the receiver takes a resync, which brings what this store holds. Durable after `commit_log`.
        """
        with nogil:
            self.lock()
        try:
            self._check(Status.ERR_FAILED if self.failed else Status.OK)
            if vector:
                self.selective = True
                self._log_vector(FRAME_GAP, NULL, dict(vector))
        finally:
            self.unlock()

    # ---- which partitions are filled ----

    def mark_unfilled(self, bytes partitions not None, int bits):
        """Note that this store may lack keys of some of 2 ** `bits` partitions (see `partitions.PartitionSet`).

        From then on a key that isn't there is one that never came; before, and after `mark_filled`, it is one that
        was deleted, if `applied` or the horizon covers what others have of it. To be called before the first
        stream that wants a partition is opened. Durable when it returns.
        """
        self._mark(UNFILLED, PartitionSet(partitions, bits))
        self._settle(0, self._write_durably())

    def mark_filled(self, bytes partitions not None, int bits):
        """Take `mark_unfilled` back: by a stream and from other replicas, all of these partitions is here now.

        Durable when it returns: only then may others be told.
        """
        self._mark(FILLED, PartitionSet(partitions, bits))
        self._settle(0, self._write_durably())

    def unfilled_partitions(self, int bits):
        """The bitmap of those of 2 ** `bits` partitions of which this store may lack keys."""
        cdef size_t leaf
        bitmap = bytearray(len(PartitionSet(bytes((1 << bits) + 7 >> 3), bits).bitmap))
        with nogil:
            self.lock()
        for leaf in range(<size_t>1 << LEAF_BITS):
            if leaf_set_has(&self.unfilled, leaf):
                bitmap[leaf >> (LEAF_BITS - bits) >> 3] |= 1 << (leaf >> (LEAF_BITS - bits) & 7)
        self.unlock()
        return bytes(bitmap)

    cdef int _mark(self, int what, PartitionSet partitions) except -1:
        cdef Buffer frame
        cdef int failed
        buffer_init(&frame)
        # A merge that collects must not end between its last look at what is filled and the moment at which it counts.
        self.lsm.manifest_lock.acquire()
        with nogil:
            self.lock()
        try:
            self._check(Status.ERR_FAILED if self.failed else Status.OK)
            failed = put_u8(&frame, FRAME_HOLDINGS) | put_u8(&frame, <uint8_t>what)
            failed |= put_u8(&frame, <uint8_t>partitions.bits)
            failed |= put_bytes(&frame, partitions.words, len(partitions.bitmap))
            if failed:
                raise MemoryError("out of memory for a set of partitions")
            self._check(self.reserve(frame.size))
            self._log_buffer(&frame)
            if self.mark_partitions(
                what, partitions.bits, slice_of(partitions.words, len(partitions.bitmap))
            ) < 0:
                self._check(self._fail(Status.ERR_MEMORY))
            if what == LEFT:
                self.purging = dict.fromkeys(partitions.leaves(), False) | self.purging
            else:
                # A purge that was under way isn't that of what comes now.
                self.purge_keys = []
                for leaf in partitions.leaves():
                    self.purging.pop(leaf, None)
        finally:
            self.unlock()
            self.lsm.manifest_lock.release()
            buffer_free(&frame)
        return 0

    cdef int _log_buffer(self, Buffer* frame) except -1:
        self._check(self._logged(self.wal.append(buffer_slice(frame))))
        return 0

    # ---- letting go of partitions ----

    def purge(self, bytes partitions not None, int bits, size_t keys_max=1000):
        """Let go of all keys of these partitions, here only: nothing is deleted, and no other store hears of it.

        `partitions`: a bitmap of 2 ** `bits` partitions, see `partitions.PartitionSet`. Takes out up to `keys_max` keys
        and returns a measure of what it has done; to be called until it returns 0: nothing is left then. Partitions may
        join on the way. All are unfilled from the first call with them on. What a crash leaves is found by the calls
        that follow it. Snapshots keep what they show.
        """
        cdef PartitionSet wanted = PartitionSet(partitions, bits)
        cdef Buffer frame
        cdef int failed = 0
        cdef int status
        cdef bytes key
        if keys_max == 0:
            raise ValueError("a purge that looks at no key never ends; keys_max must be positive")
        leaves = wanted.leaves()
        if any(leaf not in self.purging for leaf in leaves):
            self._mark(LEFT, wanted)
        if not self.purge_keys or not self.purge_leaves.keys() <= set(leaves):
            return self._look(wanted, leaves, keys_max)
        buffer_init(&frame)
        with nogil:
            self.lock()
        try:
            self._check(Status.ERR_FAILED if self.failed else Status.OK)
            failed = put_u8(&frame, FRAME_PURGE)
            taken = 0
            while taken < <Py_ssize_t>keys_max and frame.size < Tuning.PURGE_FRAME_BYTES and self.purge_keys:
                key = self.purge_keys.pop()
                failed |= put_slice(&frame, slice_of(<const uint8_t*>key, len(key)))
                taken += 1
            if failed:
                self.purge_keys = []
                raise MemoryError("out of memory for a purge")
            self._check(self.reserve(frame.size))
            self._log_buffer(&frame)
            with nogil:
                status = self.forget_keys(slice_of(frame.data + 1, frame.size - 1))
            self._check(status)
            if not self.purge_keys:
                self.purging.update(self.purge_leaves)
        except BaseException:
            # What was taken out of the list is found again.
            self.purge_keys = []
            raise
        finally:
            self.unlock()
            buffer_free(&frame)
        self._checked_commit(0)
        return taken

    def _look(self, PartitionSet wanted, leaves, size_t keys_max):
        """Find the keys of some of the leaves that a purge has yet to look at: how many leaves; 0: it is at its end."""
        from everwrite.replica.leaf_scan import keys_in  # only whoever purges needs what it imports

        with nogil:
            self.lock()
        pending = [leaf for leaf in leaves if not self.purging.get(leaf)]
        self.unlock()
        if not pending:
            # Some may have come behind the look.
            partitions = [p for p in range(1 << wanted.bits) if p in wanted and self._sum_of(wanted.bits, p)]
            pending = [leaf for leaf in leaves if leaf >> (LEAF_BITS - wanted.bits) in partitions]
            if not pending:
                for leaf in leaves:
                    self.purging.pop(leaf, None)
                return 0
        chosen = pending[:max(1, keys_max * LEAVES // max(1, self.live_keys))]
        marked_at = self.marked_at
        found = keys_in(self, chosen)
        with nogil:
            self.lock()
        try:
            # Else what was found may be that of a partition that is wanted again by now.
            if marked_at == self.marked_at:
                self.purge_leaves = dict.fromkeys(chosen, True)
                self.purge_keys = found
                if not found:
                    self.purging.update(self.purge_leaves)
        finally:
            self.unlock()
        return len(chosen)

    # ---- what a partition comes to ----

    def partition_digest(self, size_t partition, int bits):
        """16 bytes that tell what the keys of one of 2 ** `bits` partitions hold: as `Store.digest`."""
        return self._sum_of(bits, partition).to_bytes(16, "little")

    def partition_sizes(self, int bits):
        """(keys, bytes) of each of 2 ** `bits` partitions, as lists of int: what moving it would come to, about.

        Heads, those of deleted keys too, and elements, as they are stored, before compression. All of them are read;
        others may use the store meanwhile.
        """
        cdef Buffer start
        cdef uint64_t* counts
        cdef size_t partitions = <size_t>1 << bits
        cdef size_t i
        cdef int status = 1
        if not 0 <= bits <= LEAF_BITS:
            raise ValueError(f"{bits} bits of a partition's number; it has 0 to {LEAF_BITS}")
        counts = <uint64_t*>calloc(2 * partitions, sizeof(uint64_t))
        buffer_init(&start)
        try:
            if counts == NULL or put_u8(&start, SPACE_USER):
                raise MemoryError("out of memory for the sizes of partitions")
            with nogil:
                while status == 1:
                    self.lock()
                    status = self.failed if self.failed else self._weigh(&start, bits, counts)
                    self.unlock()
            self._check(status)
            return [counts[2 * i] for i in range(partitions)], [counts[2 * i + 1] for i in range(partitions)]
        finally:
            buffer_free(&start)
            free(counts)

    cdef int _weigh(self, Buffer* start, int bits, uint64_t* counts) noexcept nogil:
        cdef LsmIterator* it = self.lsm.iterator()
        cdef Slice stored
        cdef Slice key
        cdef size_t left = Tuning.WEIGHED_AT_ONCE
        cdef uint64_t* counted
        cdef int status
        if it == NULL:
            return Status.ERR_MEMORY
        status = self.lsm.seek(it, buffer_slice(start))
        while status == 1:
            stored = self.lsm.key(it)
            if stored.data[0] > SPACE_ELEMENT:
                status = 0
                break
            if left == 0:
                start.size = 0
                status = 1 if put_bytes(start, stored.data, stored.size) == 0 else <int>Status.ERR_MEMORY
                break
            left -= 1
            key = slice_of(stored.data + 1, stored.size - 1)
            if stored.data[0] == SPACE_ELEMENT:
                key = slice_of(stored.data + 5, load_u32_big(stored.data + 1))
            counted = &counts[2 * partition_of_slice(key, bits)]
            counted[0] += stored.data[0] == SPACE_USER
            counted[1] += stored.size + self.lsm.value(it).size
            status = self.lsm.next(it)
        self.lsm.iterator_free(it)
        return status

    cdef object _sum_of(self, int bits, size_t partition):
        cdef Sum sum = no_sum()
        cdef size_t width
        cdef size_t i
        if not 0 <= bits <= LEAF_BITS or partition >> bits:
            raise ValueError(f"there is no partition {partition} of {bits} bits")
        width = <size_t>1 << (LEAF_BITS - bits)
        with nogil:
            self.lock()
            for i in range(partition * width, (partition + 1) * width):
                sum_add(&sum, self.leaves[i])
            self.unlock()
        return sum.low | <object>sum.high << 64

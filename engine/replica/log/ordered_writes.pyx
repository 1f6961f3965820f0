"""Tells a store which ordered writes are uncommitted or void (docs/internals/protocols/tenures.md).

Invariant: no table file has an uncommitted write, so a replay of the log from the last checkpoint can remove it.
"""

from libc.stdint cimport uint64_t

from everwrite.crdt.change cimport Change
from everwrite.crdt.write_ranges cimport WriteRanges
from everwrite.keys.keyspace cimport Keyspace
from everwrite.replica.checkpoint cimport flushed_position
from everwrite.replica.log.frame_iterator cimport LogFrame, next_change, open_frame
from everwrite.replica.log.log_reader cimport LogReader, log_has, read_log
from everwrite.replica.sending.recent_batches cimport RecentBatches
from everwrite.replica.recovery cimport ledger_name, rebuild_memory
from everwrite.replica.store cimport Store
from everwrite.util.coding cimport Reader, Slice, buffer_free, buffer_slice, get_u64, reader_left, reader_of
from everwrite.util.status cimport check

from everwrite.errors import LogCutError
from everwrite.replica.locking import Locked
from everwrite.replica.sharding.purge import log_purge

__all__ = ["OrderedWrites", "has_ledger"]


def has_ledger(Store store not None):
    """Whether a store has the entry `OrderedWrites.ledger_name`."""
    return store.system_get(ledger_name(store.store_id)) is not None


cdef class OrderedWrites:
    """The ordered writes in `store`. From now on, only those of its writes have odd timestamps.

    A range is (origin, after, upto, bitmap of 2 ** `bits` partitions). Thread safety: none.
    """

    cdef Store store
    cdef Keyspace keys
    cdef list superseded                # a reader in another thread may still use them
    cdef uint64_t mark_position, mark_timestamp, durable
    cdef readonly uint64_t rollbacks

    def __init__(self, Store store not None):
        self.store, self.keys, self.superseded = store, store.keyspace, []
        store.clock.marks_ordered = True
        store.clock.last_ordered = store.newest_timestamp

    @property
    def ledger_name(self):
        """The system entry for the caller's state. If it exists, a reopened store defers flushes."""
        return ledger_name(self.store.store_id)

    @property
    def flush_waits(self):
        """Whether a full memtable waits for a commit."""
        return self.store.maintenance.flush_waits

    @property
    def flushed_position(self):
        """The log position at which a replay begins."""
        return flushed_position(self.keys)

    @property
    def overfull(self):
        """Whether so many memtables wait for a commit that clients stall."""
        return self.flush_waits and self.store.maintenance.crowded()

    def set_ordering(self, bint ordering):
        """Choose whether the store's next writes are ordered. The native request path does that itself."""
        self.store.clock.ordering = ordering

    def durable_timestamp(self):
        """A timestamp up to which the store's own writes are as durable as it was opened for."""
        cdef uint64_t newest = self.store.newest_timestamp, end = self.keys.log.wal.end
        cdef uint64_t position = self.keys.log.wal.durable
        if position >= end or not self.store.committer.sync_always:
            self.durable = newest
        elif position >= self.mark_position:
            self.durable = max(self.durable, self.mark_timestamp)
            self.mark_position, self.mark_timestamp = end, newest
        return self.durable

    def set_uncommitted(self, ranges, int bits):
        """Keep these writes out of table files, and out of streams that are for committed writes only."""
        cdef WriteRanges writes = WriteRanges(ranges, bits)
        self.keys.lock()
        self.keys.uncommitted, self.keys.commits_unknown = writes, False
        self.keys.unlock()

    def take_exported(self):
        """The set of (origin, timestamp, partition) of uncommitted writes in key states encoded since the last call."""
        cdef Reader r
        found = set()
        if self.keys.exported.size == 0:
            return found
        with Locked(self.keys):
            r = reader_of(buffer_slice(&self.keys.exported))
            while reader_left(&r):
                origin = get_u64(&r)
                timestamp = get_u64(&r)
                found.add((origin, timestamp, get_u64(&r)))
            buffer_free(&self.keys.exported)
        return found

    def keys_written(self, item, int bits, *, bint flushed):
        """The timestamp of each key's last write in a range, among those in table files or among the others.

        Keep the range from being flushed first. Raises StorageError, and LogCutError if the log of `flushed` writes
        is gone.
        """
        cdef Keyspace keys = self.keys
        cdef WriteRanges writes = WriteRanges([item], bits)
        cdef uint64_t end
        origin, after, _, _ = item
        start = max([at for at, applied in list(keys.log.index) if applied.get(origin, 0) <= after], default=None)
        keys.errors.check(keys.write_log(False))
        end = flushed_position(keys)
        # Most seals void nothing, and must not block the event loop for the length of a flush.
        try:
            held = log_has(keys, writes, end, keys.log.wal.written)
        except LogCutError:
            held = True     # a flush has just cut the log
        if held:
            with keys.lsm.flush_lock.work:
                end = flushed_position(keys)
        elif not flushed:
            return {}
        if not flushed:
            start, end = max(start or 0, end), keys.log.wal.written
        elif start is None:
            raise LogCutError(f"{keys.errors.path}: the log was cut past timestamp {after} of origin {origin:016x}")
        return {key: at for (_, key), at in self._written(writes, start, end).items()}

    def log_mark(self):
        """The log's end and the applied vector there, for `keys_received`."""
        return self.keys.log.wal.end, self.store.applied_dict()

    def keys_received(self, ranges, int bits, marks):
        """By (origin, key), the timestamp of the last write in `ranges` that the retained log has with its content.

        `marks`: results of `log_mark`, which shorten the search. Raises StorageError or LogCutError.
        """
        cdef Keyspace keys = self.keys
        keys.errors.check(keys.write_log(False))
        start, end = keys.log.wal.start, keys.log.wal.written
        for position, applied in [*keys.log.index, *marks]:
            if all([applied.get(origin, 0) <= after for origin, after, _, _ in ranges]):
                start = max(start, position)
            elif all([applied.get(origin, 0) >= upto for origin, _, upto, _ in ranges]):
                end = min(end, position)
        return self._written(WriteRanges(ranges, bits), start, end)

    cdef dict _written(self, WriteRanges writes, uint64_t start, uint64_t end):
        cdef LogReader reader
        cdef Slice frame
        cdef LogFrame group
        cdef Change change
        found = {}
        if start >= end:
            return found
        reader = read_log(self.keys, start)
        while check(reader.next(end, &frame)):
            group = open_frame(frame)
            while next_change(&group, &change) == 1:
                if change.parts.size and writes.has(self.keys.placement, change.dot, change.key):
                    found[change.dot.origin, change.key.data[1 : change.key.size]] = change.dot.timestamp
        return found

    def roll_back(self, ranges, int bits, purged=()):
        """Blank these writes in the log, and remove them from the memtables. Raises StorageError.

        `purged`: keys that have such writes in table files, and are dropped whole. Their partitions must be unfilled.
        """
        for key in purged:
            log_purge(self.keys, [key])
        self.store.commit_log()
        self._roll_back(list(ranges), bits)

    def set_void(self, ranges, int bits):
        """Blank these writes when they arrive, and roll back those that have. Returns whether there were any.

        A rollback replays the log since the last flush. Raises StorageError.
        """
        cdef Keyspace keys = self.keys
        cdef WriteRanges writes = WriteRanges(ranges, bits)
        cdef bint held
        cdef int status
        applied, known = self.store.applied_dict(), {*keys.void_writes.items}
        fresh = [item for item in writes.items if item not in known and applied.get(item[0], 0) > item[1]]
        if fresh:
            with nogil:
                status = keys.write_log(False)
            keys.errors.check(status)
        held = fresh and log_has(keys, WriteRanges(fresh, bits), flushed_position(keys), keys.log.wal.written)
        if held:
            self.roll_back(fresh, bits)
        keys.void_writes = writes
        return held

    cdef _roll_back(self, list ranges, int bits):
        cdef Keyspace keys = self.keys
        with keys.lsm.flush_lock.work:
            with Locked(self.keys):
                if keys.rolled_back_end > keys.log.wal.start and keys.rolled_back.bits == bits:
                    ranges += keys.rolled_back.items
                self.superseded.append(keys.rolled_back)
                keys.rolled_back, keys.rolled_back_end = WriteRanges(ranges, bits), keys.log.wal.end
                self.store.recent_batches = RecentBatches()
                self.rollbacks += 1
                rebuild_memory(keys)
                # The checkpoint makes the rollback permanent.
                self.store.maintenance.freeze()

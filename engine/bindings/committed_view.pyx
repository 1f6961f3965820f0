"""A store's keys as they were before its first uncommitted write (docs/internals/protocols/tenures.md).

Table files hold only committed writes. The view replays the log on top of them, into a memtable of its own.
"""

from libc.stdint cimport uint64_t

from everwrite.bindings.frozen cimport FrozenStore
from everwrite.crdt.change cimport Change, change_parse
from everwrite.crdt.clock cimport vector_covers
from everwrite.crdt.horizons cimport Horizon
from everwrite.crdt.partitions cimport leaf_set_bytes, leaf_set_free
from everwrite.crdt.write_ranges cimport WriteRanges
from everwrite.keys.keyspace cimport Keyspace
from everwrite.replica.checkpoint cimport flushed_checkpoint, restore_checkpoint
from everwrite.replica.log.frame_iterator cimport Pieces, changes_in, pieces_free, pieces_init
from everwrite.replica.log.frames cimport replay_frame
from everwrite.replica.log.log_reader cimport LogReader, read_log
from everwrite.replica.store cimport Store
from everwrite.util.coding cimport Reader, Slice, get_slice, reader_left, reader_of
from everwrite.util.status cimport check

from everwrite.errors import LogCutError, StorageError
from everwrite.replica.sending.resync import range_batches

__all__ = ["CommittedView"]

cdef enum:
    PORTION_BYTES = 2 << 20      # of log per step, so that the caller's event loop goes on


cdef class CommittedView:
    """The committed state of `store`, in the `partitions` of a bitmap (empty: all). Call `close` at the end.

    Methods raise StorageError and LogDamageError. Thread safety: none.
    """

    cdef Store store
    cdef FrozenStore snapshot
    cdef LogReader reader
    cdef Pieces pieces
    cdef object checkpoint
    cdef uint64_t rolled_back_end
    cdef set blocked_at                 # the dots of the uncommitted group at which the replay has stopped
    cdef readonly bytes partitions

    def __cinit__(self, Store store not None, bytes partitions not None):
        self.store, self.partitions, self.blocked_at = store, partitions, set()
        pieces_init(&self.pieces)

    def __dealloc__(self):
        pieces_free(&self.pieces)

    def state_before(self, bytes key not None, uint64_t origin, uint64_t timestamp, bint in_parts=False):
        """A committed state of `key` that has all that an update builds on; None until the view has got there.

        `in_parts`: as `Store.outgoing_state` gives it.
        """
        if self.checkpoint is not self.store.keyspace.lsm.checkpoint:
            self.close()    # starting from the newer tables bounds the memory
        self._advance()
        if (origin, timestamp) in self.blocked_at or vector_covers(&self.snapshot.keyspace.applied, origin, timestamp):
            state = self.snapshot.outgoing_state(key) if in_parts else self.snapshot.key_state(key)
            if type(state) is not bytes:
                self.close()    # the parts share the memtable, which must not change
            return state
        return None

    def resync_batches(self, *arguments, **options):
        """As `Store.resync_batches`, after empty byte strings while it replays the log. It closes the view."""
        try:
            yield from self.catch_up()
            yield from self.snapshot.resync_batches(*arguments, **options)
        finally:
            self.close()

    def catch_up(self):
        """Replay the committed log as far as it reaches now. Yields an empty byte string between the steps."""
        cdef uint64_t end = self.store.keyspace.log.wal.end
        while self._advance() and self.reader.position < end:
            yield b""

    def extent(self):
        """After `catch_up`: the applied vector, the horizon, and a bit mask of the leaves that may lack keys."""
        unfilled = int.from_bytes(leaf_set_bytes(&self.snapshot.keyspace.unfilled), "little")
        if self.blocked_at and self.reader.position < self.store.keyspace.marked_at:
            unfilled = -1   # the store has gained or lost partitions since
        return self.snapshot.applied_dict(), self.snapshot.key_horizons(), unfilled

    def range_batches(self, bytes start not None, bytes stop not None, bytes leaves not None):
        """After `catch_up`: batches of the durable states with entry keys in [start, stop) and in a bitmap's leaves."""
        self.store.durable_vector_now()
        return range_batches(self.snapshot.keyspace, start, stop, leaves)

    def close(self):
        """Release the memory and the files. A later call of another method starts anew."""
        if self.snapshot is not None:
            self.snapshot.let_go()
        self.snapshot = self.reader = None
        pieces_free(&self.pieces)

    cdef _open(self):
        cdef Keyspace source = self.store.keyspace, keys
        with source.lsm.manifest_lock:
            self.snapshot = FrozenStore.of(self.store)
        keys = self.snapshot.keyspace
        self.checkpoint, self.rolled_back_end = keys.lsm.checkpoint, source.rolled_back_end
        self.snapshot.pinned.drop_memtables()
        keys.lsm.dead_ranges.clear()
        keys.applied.size, keys.horizon = 0, Horizon()
        leaf_set_free(&keys.unfilled)
        keys.unheld = None
        if (checkpoint := flushed_checkpoint(keys)) is not None:
            restore_checkpoint(keys, {**checkpoint, "reserved_keys": source.reserved_keys})
        keys.placement = source.placement
        position = source.log.wal.start if checkpoint is None else checkpoint["position"]
        try:
            self.reader = read_log(source, position)
        except (LogCutError, StorageError) as error:
            self._fail(position, error)

    cdef _fail(self, uint64_t position, error):
        """Raise for a failed read of the log. After damage, a view can start from the next flush."""
        self.close()
        if self.checkpoint is self.store.keyspace.lsm.checkpoint or not isinstance(error, LogCutError):
            self.store.maintenance.bypass_log_damage(position, error)
        raise error

    cdef bint _advance(self) except -1:
        """Replay a portion of the log. Returns whether more can be replayed now."""
        cdef Keyspace source = self.store.keyspace
        cdef int status
        if self.rolled_back_end != source.rolled_back_end:
            self.close()
        while True:
            try:
                if self.snapshot is None:
                    self._open()
                with nogil:
                    status = source.write_log(False)
                source.errors.check(status)
                return self._replay(self._uncommitted())
            except LogCutError:
                self.close()
                if self.checkpoint is source.lsm.checkpoint:
                    raise

    cdef WriteRanges _uncommitted(self):
        cdef WriteRanges writes = self.store.keyspace.uncommitted
        if 8 * len(self.partitions) != 1 << writes.bits:
            return writes
        return WriteRanges(
            [
                (origin, after, upto, bytes([a & b for a, b in zip(bitmap, self.partitions, strict=True)]))
                for origin, after, upto, bitmap in writes.items
            ],
            writes.bits,
        )

    cdef bint _replay(self, WriteRanges uncommitted) except -1:
        cdef Keyspace keys = self.snapshot.keyspace
        cdef uint64_t end = keys.log.wal.written, pause_at = self.reader.position + PORTION_BYTES
        cdef Slice frame
        cdef bint blocked = False
        cdef int read, status = 0
        with nogil:
            keys.lock()
            while True:
                read = self.reader.next(end, &frame)
                if read != 1:
                    break
                blocked = uncommitted.touches(keys.placement, changes_in(frame))
                if blocked:
                    self.reader.position = self.reader.frame_start
                    break
                status = replay_frame(keys, &self.pieces, frame)
                if status < 0 or self.reader.position >= pause_at:
                    break
            keys.unlock()
        keys.errors.check(status)
        try:
            check(read)
        except (LogCutError, StorageError) as error:
            self._fail(self.reader.position, error)
        self.blocked_at = _dots(changes_in(frame)) if blocked else set()
        return not blocked and self.reader.position < end


cdef set _dots(Slice changes):
    cdef Reader group = reader_of(changes)
    cdef Change change
    cdef set found = set()
    while reader_left(&group) and change_parse(get_slice(&group), &change) >= 0:
        found.add((change.dot.origin, change.dot.timestamp))
    return found

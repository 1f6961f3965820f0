"""The native steps of a table repair. table_repair.py has their order."""

cimport cython
from libc.stdint cimport uint64_t

import os
from contextlib import contextmanager

import msgpack

from everwrite.crdt.change cimport Change, change_check, change_parse
from everwrite.crdt.clock cimport Dot, Vector, vector_dict, vector_free, vector_init, vector_load, vector_raise
from everwrite.crdt.digest cimport LEAF_BITS, LEAVES, sum_add
from everwrite.crdt.horizons cimport Horizon
from everwrite.crdt.partitions cimport PartitionSet
from everwrite.crdt.placement cimport PlacementRule
from everwrite.crdt.state cimport SPACE_USER
from everwrite.crdt.write_ranges cimport WriteRanges
from everwrite.integrity.lost_keys cimport KeyRanges, LostKeyFilter, MergedTables
from everwrite.keys.changes.change_log cimport FRAME_CHANGES, FRAME_CLAIM, FRAME_PIECE
from everwrite.keys.keyspace cimport Keyspace
from everwrite.keys.merge cimport apply_change
from everwrite.replica.checkpoint cimport encode_checkpoint, restore_checkpoint
from everwrite.replica.log.frame_iterator cimport (
    LogFrame, Pieces, assemble_frame, next_body, next_change, next_dot, open_frame, pieces_free, pieces_init,
)
from everwrite.replica.log.frames cimport replay_frame
from everwrite.replica.sharding.holdings cimport forget_key
from everwrite.replica.space.horizon cimport Settling
from everwrite.replica.log.log_reader cimport LogReader
from everwrite.replica.recovery cimport rebuild_memory
from everwrite.replica.store cimport Store
from everwrite.storage.lsm cimport Lsm
from everwrite.storage.spool cimport Spool
from everwrite.util.arguments cimport bytes_slice, slice_bytes
from everwrite.util.coding cimport (
    Buffer, Slice, buffer_free, buffer_init, buffer_slice, put_slice, put_u8, reader_left,
)
from everwrite.util.status cimport Status, check, fault_corrupt

from everwrite.replica.locking import Locked
from everwrite.replica.log.frames import room_for
from everwrite.storage import manifest as manifests

__all__ = ["LiveTables", "TablePatch", "changed_keys"]


@cython.final
cdef class _SpooledState:
    """A state that was logged in pieces, and may be too large for memory."""

    cdef Spool spool
    cdef Change change


@cython.final
cdef class _LostFrames:
    """Iterates over a log's frames without the changes of other keys, whose dots only raise the applied vector.

    A frame is bytes. The states in its pieces come before it, each as a `_SpooledState`.
    """

    cdef LogReader reader
    cdef Keyspace keys
    cdef KeyRanges lost
    cdef PartitionSet scope
    cdef uint64_t end
    cdef Pieces pieces
    cdef Buffer frame
    cdef Vector seen
    cdef list queued

    def __cinit__(self):
        self.queued = []
        pieces_init(&self.pieces)
        buffer_init(&self.frame)
        vector_init(&self.seen)

    def __dealloc__(self):
        pieces_free(&self.pieces)
        buffer_free(&self.frame)
        vector_free(&self.seen)

    def __iter__(self):
        return self

    def __next__(self):
        cdef Slice payload
        cdef int status
        if self.queued:
            return self.queued.pop(0)
        with nogil:
            while True:
                status = self.reader.next(self.end, &payload)
                if status != 1:
                    break
                status = self._select(&payload)
                if status != 0:
                    break
        if status == Status.ERR_DECODE:
            status = fault_corrupt(b"log", 0, b"a frame of the log can't be decoded")
        if check(status) == 0:
            raise StopIteration
        self.queued.append(slice_bytes(payload))
        return self.queued.pop(0)

    @property
    def position(self):
        return self.reader.position

    @property
    def applied(self):
        return vector_dict(&self.seen)

    cdef int _select(self, Slice* payload) noexcept nogil:
        """Reduce a frame: 1 if anything is left of it, 0, or an error."""
        cdef LogFrame frame = open_frame(payload[0])
        cdef Slice body
        cdef Dot dot
        cdef bint has_changes = False, has_pieces = False
        self.frame.size = 0
        cdef int status = assemble_frame(&frame, &self.pieces, self.keys.lsm) or put_u8(&self.frame, FRAME_CHANGES)
        while status == Status.OK and frame.kind == FRAME_CLAIM and (status := next_dot(&frame, &dot)) == 1:
            status = min(vector_raise(&self.seen, dot.origin, dot.timestamp), 0)
        while status == Status.OK and reader_left(&frame.joined) and (status := next_body(&frame, &body)) == 1:
            status, has_changes, has_pieces = self._add(body, True), True, True
        while status == Status.OK and (status := next_body(&frame, &body)) == 1:
            status, has_changes = self._add(body, False), True
        if status < 0 or frame.kind == FRAME_PIECE:
            return status
        if not has_changes:
            return 1
        payload[0] = buffer_slice(&self.frame)
        return self.frame.size > 1 or has_pieces

    cdef int _add(self, Slice body, bint is_spooled) noexcept nogil:
        cdef Change change
        if change_parse(body, &change) < 0:
            return Status.ERR_DECODE
        if vector_raise(&self.seen, change.dot.origin, change.dot.timestamp) < 0:
            return Status.ERR_MEMORY
        if self.lost.has(change.key) and (self.scope is None or self.scope.has_entry(change.key)):
            return self._queue(&change) if is_spooled else put_slice(&self.frame, body)
        return min(vector_raise(&self.keys.applied, change.dot.origin, change.dot.timestamp), 0)

    cdef int _queue(self, const Change* change) noexcept with gil:
        cdef _SpooledState state
        try:
            state = _SpooledState()
            state.spool, state.change = <Spool>self.pieces.spool, change[0]
            self.queued.append(state)
        except MemoryError:
            return Status.ERR_MEMORY
        return Status.OK


def changed_keys(frame not None):
    """The user keys that an item of `TablePatch.frames` changes."""
    cdef LogFrame entries
    cdef Change change
    if type(frame) is _SpooledState:
        change = (<_SpooledState>frame).change
        return [change.key.data[1 : change.key.size]] if change.key.data[0] == SPACE_USER else []
    entries = open_frame(bytes_slice(frame))
    found = []
    while check(next_change(&entries, &change)):
        if change.key.data[0] == SPACE_USER:
            found.append(change.key.data[1 : change.key.size])
    return found


@cython.final
cdef class TablePatch:
    """Rebuilds the `lost` keys of the store in the directory `path`, in the empty store `scratch`.

    `live` is the damaged store if it is open. Methods raise `StorageError`. Only `cancel` is thread-safe.
    """

    cdef Store scratch
    cdef Keyspace keys
    cdef Keyspace voiding               # knows which writes of the log were rolled back
    cdef LostKeyFilter survivors
    cdef str log_folder

    def __cinit__(self, Store scratch not None, str path, dict checkpoint, KeyRanges holes, KeyRanges lost, Store live):
        self.scratch, self.keys, self.log_folder = scratch, scratch.keyspace, os.path.join(path, "wal")
        self.survivors = LostKeyFilter(holes, lost, self.keys)
        self.voiding = self.keys if live is None else live.keyspace
        self.keys.placement = PlacementRule.decode(checkpoint.get("placement", [b""])[0])
        scratch.repair_queue.enabled = False
        if "rolled_back" in checkpoint:
            self.keys.rolled_back_end, bits, ranges = checkpoint["rolled_back"]
            self.keys.rolled_back = WriteRanges(ranges, bits)

    def cancel(self):
        """Make `mask` raise `ClosedError`."""
        self.survivors.cancelled = True

    def leaf_of(self, bytes key not None):
        """The Merkle leaf of a user key."""
        return self.keys.placement.leaf(bytes_slice(key))

    def frames(self, uint64_t start, uint64_t end, bytes leaves=None):
        """An iterator over the log between two positions, with only the changes of lost keys in `leaves` (a bitmap)."""
        cdef _LostFrames frames = _LostFrames()
        frames.reader = LogReader(self.scratch.files, self.log_folder, start)
        frames.reader.keys = self.voiding
        frames.keys, frames.lost, frames.end = self.keys, self.survivors.lost, end
        if leaves is not None:
            frames.scope = PartitionSet(leaves, LEAF_BITS, self.keys.placement)
        return frames

    def note_absent(self, bytes key not None, dict horizon not None):
        """If a user key has no state, give it the empty state that it has at a replica with this horizon."""
        cdef Settling settled
        if horizon and not check(self.keys.load(SPACE_USER, bytes_slice(key))):
            settled = Settling(Horizon(horizon), None)
            check(settled.aim(buffer_slice(&self.keys.key)))
            check(self.keys.lsm.put(buffer_slice(&self.keys.key), buffer_slice(&settled.empty)))

    def replay(self, frames, applied, *, bint changes_only):
        """Apply `frames`, which begin at the vector `applied`. `changes_only` skips horizons, gaps and purges."""
        self.keys.applied.size = 0
        vector_load(&self.keys.applied, applied)
        for frame in frames:
            if not changes_only or type(frame) is _SpooledState or frame[0] in (FRAME_CHANGES, FRAME_CLAIM):
                self._apply(frame)
            if self.keys.lsm.wants_freeze():
                self.flush()

    def rehearse(self, frames, dict checkpoint not None):
        """Apply `frames` as a recovery from `checkpoint` will, in memory only. Raises what that would raise."""
        restore_checkpoint(self.keys, checkpoint)
        for frame in frames:
            self._apply(frame)

    cdef int _apply(self, frame) except -1:
        cdef _SpooledState state
        cdef Pieces pieces
        cdef int status
        if type(frame) is bytes:
            pieces_init(&pieces)
            return check(replay_frame(self.keys, &pieces, bytes_slice(frame)))
        state = frame
        with room_for(self.keys, state.spool), nogil:
            if change_check(&state.change) < 0:
                status = fault_corrupt(b"log", 0, b"a change in the log can't be decoded")
            else:
                status = apply_change(self.keys, state.change.body)
        return check(status)

    def retain(self, wanted):
        """Remove the user keys for which `wanted(key)` is false."""
        for name, _ in self.keys.lsm.items(bytes([SPACE_USER])):
            if name[0] != SPACE_USER:
                break
            key = name[1:]
            if not wanted(key):
                check(forget_key(self.keys, bytes_slice(key)))

    def mask(self, MergedTables tables not None, str path not None):
        """Count all but the lost keys of `tables`, and write a table that hides those: its `TableInfo`, or None."""
        return self.survivors.write_mask(tables, path, KeyRanges(()))

    def mask_newer(self, MergedTables tables not None, MergedTables masked not None, str path not None):
        """The same for intact `tables` that were flushed on top of the `masked` ones.

        The file repeats their index entries in holes, which must win over those that `mask` has derived.
        """
        holes = self.survivors.holes
        self.survivors.supersede(masked, tables)
        return self.survivors.write_mask(tables, path, holes)

    def add_totals(self, TablePatch other not None):
        """Add the digest and the key counts of `other`."""
        cdef size_t i
        for i in range(LEAVES):
            sum_add(&self.keys.leaves[i], other.keys.leaves[i])
        for i in range(sizeof(self.keys.reserved_keys) // sizeof(uint64_t)):
            self.keys.reserved_keys[i] += other.keys.reserved_keys[i]
        self.keys.live_keys += other.keys.live_keys
        self.keys.displaced |= other.keys.displaced

    def flush(self):
        """Write the rebuilt keys to table files, and return the scratch store's `Manifest`."""
        self.scratch._checkpoint()
        return self.keys.lsm.manifest

    @property
    def format_version(self):
        """The manifest version that the rebuilt keys need."""
        return self.keys.lsm.format_version

    def summary(self):
        """A checkpoint of the scratch store. After `add_totals`, its digest and counts cover all keys."""
        return msgpack.unpackb(encode_checkpoint(self.keys, 0), strict_map_key=False)


@cython.final
cdef class LiveTables:
    """The table files of an open store. Methods may be called from any thread, and raise `StorageError`."""

    cdef Store store
    cdef Lsm lsm

    def __cinit__(self, Store store not None):
        self.store, self.lsm = store, store.keyspace.lsm

    @property
    def manifest(self):
        """The current `Manifest`."""
        return self.lsm.manifest

    @property
    def manifest_lock(self):
        """While it is held, the manifest does not change."""
        return self.lsm.manifest_lock

    def log_end(self):
        """Write the log's buffer to its file, and return where the file ends."""
        cdef int status
        with nogil:
            status = self.store.keyspace.write_log(False)
        self.store.errors.check(status)
        return self.store.log.wal.written

    def rewrite(self, info):
        """Copy a table through its open descriptor, which outlives a deleted file."""
        self.store.maintenance.compactor.copy(info.number)

    def rewrite_metadata(self):
        """Write the manifest and the identity file again, from memory."""
        with self.unchanged(), self.locked():
            manifests.save(self.lsm.files, os.path.join(self.lsm.folder, "manifest"), self.lsm.manifest)
            identity = self.store.identity
            self.store.identity_file.record_placement(identity.placement, identity.placement_state)

    @contextmanager
    def unmerged(self):
        """Hold back compactions, so that no table file goes away."""
        with self.lsm.compact_lock:
            yield

    @contextmanager
    def unchanged(self):
        """Hold back flushes, compactions and truncation of the log. Yields the next unused file number."""
        with self.lsm.compact_lock, self.lsm.flush_lock.turn:
            self.store.errors.check_usable()
            yield self.lsm.next_number

    @contextmanager
    def locked(self):
        """Within `unchanged`: also hold back rollbacks, reads and writes."""
        with self.lsm.flush_lock.work, self.lsm.manifest_lock, Locked(self.store.keyspace):
            self.store.errors.check_usable()
            yield

    def install(self, manifest, uint64_t clock, dict positions not None):
        """Within `locked`: switch to the tables of `manifest`, and replay the log. An error fails the store.

        `clock` and `positions` bound the timestamps and the updates in these tables.
        """
        try:
            self.lsm._show(manifest, 0, True)
            self.lsm.next_number = manifest.next_number
            self.lsm.format_version = max(self.lsm.format_version, manifest.version)
            self.store.maintenance.compactor.replaced()
            self.store.clock.last = max(self.store.clock.last, clock)
            self.store.log.transactions.assume(positions)
            rebuild_memory(self.store.keyspace)
            # The new tables may lack states of a resync under way, which therefore has to start again.
            self.store.receiver.staging.resume({})
            # The discarded memtables may have had the only checkpoint that records a rollback.
            self.store.maintenance.freeze()
        except BaseException as error:
            self.store.errors.stop_writing(error)
            self.store.errors.fail(Status.ERR_FAILED)
            raise

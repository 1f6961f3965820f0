"""Copies of a store's log for online backups, and their replay up to a point in time.

A *run of frames* is a sequence of (position after the frame: 8 bytes, payload: slice).
docs/internals/formats/repository.md explains why the replay gives a consistent cut.
"""

from libc.stdint cimport uint8_t, uint64_t

from everwrite.crdt.change cimport Change, change_parse, change_validate, is_state
from everwrite.crdt.clock cimport Dot, Vector, vector_covers, vector_free, vector_init, vector_raise
from everwrite.crdt.partitions cimport PartitionSet
from everwrite.keys.changes.change_log cimport (
    FRAME_CHANGES, FRAME_CLAIM, FRAME_GAP, FRAME_HOLDINGS, FRAME_JOIN, FRAME_LAST, FRAME_UNHELD,
)
from everwrite.keys.keyspace cimport Keyspace
from everwrite.keys.merge cimport DUPLICATE, check_guards, merge_change
from everwrite.replica.log.frame_iterator cimport (
    LogFrame, Pieces, assemble_frame, next_body, next_change, next_dot, open_frame, pieces_free, pieces_init,
)
from everwrite.replica.log.frames cimport replay_frame
from everwrite.replica.receiving.fused_groups cimport ends_fused_group
from everwrite.replica.sharding.holdings cimport FILLED
from everwrite.replica.log.log_reader cimport read_log
from everwrite.replica.store cimport Store
from everwrite.util.arguments cimport bytes_slice, slice_bytes
from everwrite.util.coding cimport (
    Buffer, Reader, Slice, buffer_free, buffer_init, buffer_slice, get_slice, get_u64, put_bytes, put_slice, put_u64,
    reader_left, reader_of, slice_of,
)
from everwrite.util.status cimport Status, check
from everwrite.wal.reader cimport WalReader

from everwrite.errors import CorruptionError
from everwrite.replica.log.frames import refuse_newer_frame, room_for


def read_frames(Store store not None, uint64_t start, uint64_t limit, size_t bytes_max, bytes gap not None):
    """Read about `bytes_max` bytes of the log between two durable positions.

    `gap` is what the call for the preceding frames returned; empty at a position where the store's lock was free.
    Returns the run of frames, the position after it, the next `gap`, whether the store learned updates there as states
    only (a resync), and the leaves that it marked as unfilled. Raises LogCutError and CorruptionError.
    """
    cdef WalReader reader = read_log(store.keyspace, start)
    cdef Buffer frames, last_gap
    cdef Slice payload = bytes_slice(gap)
    cdef bint resynced = False
    cdef int status = 1
    unfilled = set()
    buffer_init(&frames)
    buffer_init(&last_gap)
    try:
        check(put_bytes(&last_gap, payload.data, payload.size))
        while status == 1 and frames.size < bytes_max:
            with nogil:
                while frames.size < bytes_max:
                    status = reader.next(limit, &payload)
                    if status != 1:
                        break
                    if put_u64(&frames, reader.position) | put_slice(&frames, payload):
                        status = Status.ERR_MEMORY
                    elif _kind(payload) == FRAME_GAP:
                        last_gap.size = 0
                        if put_bytes(&last_gap, payload.data, payload.size):
                            status = Status.ERR_MEMORY
                    elif _kind(payload) == FRAME_UNHELD:
                        resynced = True
                    elif _kind(payload) == FRAME_CLAIM:
                        # A stream of some partitions claims what it skipped, right after noting that as a gap.
                        resynced |= not _covers(buffer_slice(&last_gap), payload)
                    if status != 1 or _kind(payload) == FRAME_HOLDINGS:
                        break
            if check(status) == 1 and _kind(payload) == FRAME_HOLDINGS and payload.data[1] != FILLED:
                unfilled.update(PartitionSet(slice_bytes(payload)[3:], payload.data[2]).leaves())
        return (
            slice_bytes(buffer_slice(&frames)), reader.position, slice_bytes(buffer_slice(&last_gap)), resynced,
            unfilled,
        )
    finally:
        buffer_free(&frames)
        buffer_free(&last_gap)
        reader.close()


cdef inline int _kind(Slice payload) noexcept nogil:
    return payload.data[0] if payload.size else 0


cdef bint _covers(Slice frame, Slice other) noexcept nogil:
    """Whether the version vector of one frame covers that of another."""
    cdef Vector vector
    cdef LogFrame first = open_frame(frame), second = open_frame(other)
    cdef Dot dot
    cdef bint covered = True
    vector_init(&vector)
    while next_dot(&first, &dot) == 1:
        vector_raise(&vector, dot.origin, dot.timestamp)
    while next_dot(&second, &dot) == 1:
        covered &= vector_covers(&vector, dot.origin, dot.timestamp)
    vector_free(&vector)
    return covered


cdef class Replay:
    """Brings a scratch copy of a store from its checkpoint to the updates with timestamps up to `cut_ms`.

    Frames in (`start`, `snapshot_end`] predate the cut, and are recovered as after a crash. Of later frames up to
    `end`, it applies the atomic groups that end within the cut, for keys in `partitions`.

    Nothing is logged, so the store must have no other user and cannot be opened again.
    Raises CorruptionError and FormatError.
    """

    cdef Store store
    cdef Keyspace keys
    cdef PartitionSet partitions
    cdef uint64_t snapshot_end, end, cut
    cdef Pieces pieces
    cdef set held_keys              # a state from beyond the cut was left out, on which their changes may build
    cdef list held_changes
    cdef readonly uint64_t position

    def __cinit__(self, *args):
        pieces_init(&self.pieces)

    def __dealloc__(self):
        pieces_free(&self.pieces)

    def __init__(
        self, Store store not None, PartitionSet partitions not None, uint64_t start, uint64_t snapshot_end,
        uint64_t end, uint64_t cut_ms,
    ):
        self.store = store
        self.keys = store.keyspace
        self.partitions = partitions
        self.position, self.snapshot_end, self.end = start, snapshot_end, end
        self.cut = cut_ms << 16 | 0xFFFF
        self.held_keys = set()
        self.held_changes = []

    def feed(self, bytes frames not None):
        """Apply a run of frames that begins at or before `position`."""
        cdef Reader r = reader_of(bytes_slice(frames))
        cdef Slice payload
        cdef uint64_t after
        self.keys.errors.check_usable()
        while reader_left(&r):
            after = get_u64(&r)
            payload = get_slice(&r)
            if r.failed:
                raise self._damaged()
            if after <= self.position or after > self.end:
                continue
            refuse_newer_frame(slice_bytes(payload), "the archived log")
            if after <= self.snapshot_end:
                check(replay_frame(self.keys, &self.pieces, payload))
            else:
                self._frame(payload)
            self.position = after
            if self.keys.lsm.wants_freeze():
                self.store.maintenance.freeze()
                self.store.maintenance.flush_frozen()
                while self.store.maintenance.merge_tables():
                    pass

    def finish(self):
        """Apply the changes that were held back. Timestamp order is a causal order."""
        cdef Change change
        for _, body in sorted(self.held_changes):
            check(change_parse(bytes_slice(body), &change))
            self._merge(&change)
        self.held_changes = []

    cdef object _damaged(self):
        return CorruptionError(f"the archived log cannot be decoded after position {self.position}", path="")

    cdef int _frame(self, Slice payload) except -1:
        """Frames without changes are about other partitions, or about garbage collection, which may lag."""
        cdef LogFrame frame = open_frame(payload), ahead
        cdef Change change
        cdef Slice body
        cdef uint64_t last = 0, upto = 0    # of the frame's changes, and of the last of its groups within the cut
        cdef int found
        check(assemble_frame(&frame, &self.pieces, self.keys.lsm))
        ahead = frame
        while (found := next_change(&ahead, &change)) == 1:
            last = max(last, change.dot.timestamp)
            if last <= self.cut and ends_fused_group(&change):
                upto = last
        if last <= self.cut:
            upto = self.cut
        if found < 0 or not FRAME_CHANGES <= frame.kind <= FRAME_LAST:
            raise self._damaged()
        with room_for(self.keys, <object>self.pieces.spool if frame.kind == FRAME_JOIN else b""):
            while next_body(&frame, &body) == 1:
                self._change(body, upto)
        return 0

    cdef int _change(self, Slice body, uint64_t upto) except -1:
        cdef Change change
        cdef uint64_t newest = 0
        if change_parse(body, &change) < 0 or change_validate(body, is_state(&change), &newest) < 0:
            raise self._damaged()
        if not self.partitions.has_entry(change.key):
            return 0
        if is_state(&change):
            if newest <= self.cut:
                self._merge(&change)
            else:
                self.held_keys.add(slice_bytes(change.key))
        elif change.dot.timestamp > upto:
            pass
        elif self.held_keys and slice_bytes(change.key) in self.held_keys:
            self.held_changes.append((change.dot.timestamp, slice_bytes(body)))
        else:
            self._merge(&change)
        return 0

    cdef int _merge(self, const Change* change) except -1:
        cdef const uint8_t* key = change.key.data
        cdef int status
        check(self.keys.load(key[0], slice_of(key + 1, change.key.size - 1)))
        # A guard may name the writer's horizon, which is not replayed. The node had checked it before logging.
        status = check_guards(self.keys, change)
        if status != Status.ERR_GUARD and check(status) == DUPLICATE:
            return 0
        check(merge_change(self.keys, change))
        if change.dot.timestamp:
            self.keys.clock.last = max(self.keys.clock.last, change.dot.timestamp)
            check(vector_raise(&self.keys.applied, change.dot.origin, change.dot.timestamp))
        return 0

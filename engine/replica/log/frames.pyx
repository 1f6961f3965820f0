"""What the frames of the log hold; see frames.pxd. docs/internals/formats/change.md has the bytes."""

from libc.stdint cimport uint8_t, uint64_t
from libc.stdio cimport snprintf

import os
import struct
from contextlib import nullcontext

from everwrite.crdt.change cimport (
    Change, ChangeFlag, ElementFlag, Part, PartTag, RegisterFlag, change_check, change_parse, part_next,
)
from everwrite.crdt.clock cimport Dot, Vector, dot_compare, vector_raise
from everwrite.crdt.horizons cimport Horizon
from everwrite.crdt.key_filter cimport decode_filter
from everwrite.crdt.state cimport IF_SET, KIND_LAST, TTL_EVICTED
from everwrite.keys.changes.change_log cimport (
    FRAME_CHANGES, FRAME_CLAIM, FRAME_GAP, FRAME_HOLDINGS, FRAME_HORIZON, FRAME_JOIN, FRAME_LAST, FRAME_PIECE,
    FRAME_PURGE, FRAME_RECORD, FRAME_STATE, FRAME_UNHELD,
)
from everwrite.keys.keyspace cimport Keyspace
from everwrite.keys.merge cimport apply_change, lacks_base, merge_change
from everwrite.replica.log.frame_iterator cimport LogFrame, Pieces, assemble_frame, next_body, next_dot, open_frame
from everwrite.replica.sharding.holdings cimport LEFT, forget_keys, mark_partitions
from everwrite.storage.spool cimport Spool, spooled_slice
from everwrite.util.arguments cimport bytes_slice
from everwrite.util.coding cimport (
    Buffer, Reader, Slice, buffer_free, buffer_init, buffer_slice, get_u8, get_u64, put_u8, put_u64, put_varint,
    reader_left, reader_of, slice_of, store_varint,
)
from everwrite.util.status cimport Status, check, fault_corrupt, fault_format, last_fault
from everwrite.wal.format cimport WAL_PATH_BYTES, wal_path
from everwrite.wal.reader cimport WalReader
from everwrite.wal.staged_segment cimport StagedSegment

from everwrite.crdt.horizons import decode_horizon
from everwrite.errors import ReadOnlyError, StorageError
from everwrite.replica.locking import Locked
from everwrite.storage.overflow import overflow_of
from everwrite.util.resources import is_disk_full

PIECE_BYTES = 16 << 20
"""Of states that are logged in pieces, so much goes into a frame."""

cdef enum:
    # The kind of a piece's frame, its number, and of a state's first piece the state's length.
    PIECE_HEAD_BYTES = 21


# ---- frames of newer releases ----


cdef class KnownFrameReader(WalReader):
    """Raises `FormatError` at a frame with a valid checksum that has a kind, tag or flag beyond the known ones."""

    cdef int next(self, uint64_t limit, Slice* payload) noexcept nogil:
        cdef char path[WAL_PATH_BYTES]
        cdef int status = WalReader.next(self, limit, payload)
        cdef const char* unknown = _newer_in_frame(payload[0]) if status == 1 else NULL
        if unknown == NULL:
            return status
        wal_path(path, self._folder_path, self._start)
        return _fault_newer(path, unknown)


def refuse_newer_frame(bytes payload not None, path):
    """Raise `FormatError`, naming `path`, if `KnownFrameReader` would refuse this frame."""
    cdef const char* unknown = _newer_in_frame(bytes_slice(payload))
    if unknown != NULL:
        check(_fault_newer(os.fsencode(path), unknown))


cdef int _fault_newer(const char* path, const char* unknown) noexcept nogil:
    fault_format(path, 0)
    snprintf(last_fault().reason, sizeof(last_fault().reason), "%s", unknown)
    return Status.ERR_FORMAT


cdef const char* _newer_in_frame(Slice payload) noexcept nogil:
    """What only a newer release can have written, or NULL. Otherwise malformed content counts as damage."""
    cdef LogFrame frame = open_frame(payload)
    cdef Slice body
    cdef const char* unknown = NULL
    if frame.kind > FRAME_LAST:
        return "the kind of a log frame"
    if frame.kind == FRAME_HOLDINGS and get_u8(&frame.rest) > LEFT:
        return "the status of a partition"
    while unknown == NULL and next_body(&frame, &body) == 1:
        unknown = _newer_in_change(body)
    return unknown


cdef const char* _newer_in_change(Slice body) noexcept nogil:
    cdef Change change
    cdef Part part
    cdef Reader r
    cdef int status = 1
    if change_parse(body, &change) < 0:
        if change.flags > ChangeFlag.STAMP_FLAGS:
            return "a flag of a change"
        return NULL
    r = reader_of(change.parts)
    while status == 1:
        part.kind = part.flags = 0
        status = part_next(&r, &part)
    if status == 0:
        return NULL
    if part.tag > PartTag.PART_GUARD:
        return "the type of a change"
    if part.kind >> KIND_LAST > 1 if part.tag == PartTag.PART_CLEAR else part.kind > KIND_LAST:
        return "the data type of an element"
    if (
        part.tag == PartTag.PART_REGISTER and part.flags > RegisterFlag.REGISTER_RANKED_END
        or part.tag == PartTag.PART_ELEMENT and part.flags >= 2 * ElementFlag.ELEMENT_FRACTION
        or part.tag == PartTag.PART_EXPIRY and part.flags > TTL_EVICTED | IF_SET
    ):
        return "a flag of a change"
    return NULL


# ---- replaying ----


cdef int replay_frame(Keyspace keys, Pieces* pieces, Slice payload) noexcept nogil:
    cdef LogFrame frame = open_frame(payload)
    cdef Reader r = frame.rest
    cdef int kind = frame.kind, bits
    cdef Dot dot
    cdef int status = assemble_frame(&frame, pieces, keys.lsm)
    if status == Status.ERR_DECODE and kind == FRAME_PIECE:
        return fault_corrupt(b"log", 0, b"a piece of states in the log doesn't follow the one before it")
    if status == Status.ERR_DECODE:
        return fault_corrupt(b"log", 0, b"pieces of states that are joined in the log are missing")
    if kind == FRAME_PIECE or status < 0:
        return status
    if kind == FRAME_CHANGES or kind == FRAME_RECORD:
        status = _replay_changes(keys, &frame)
    elif kind == FRAME_JOIN:
        status = _replay_join(keys, &frame, <Spool>pieces.spool)
    elif kind == FRAME_STATE:
        status = apply_change(keys, slice_of(r.at, reader_left(&r)))
    elif kind == FRAME_GAP:
        # Beside that, it is for whoever follows this log.
        keys.selective = True
    elif kind == FRAME_HOLDINGS:
        kind = get_u8(&r)
        bits = get_u8(&r)
        if r.failed or mark_partitions(keys, kind, bits, slice_of(r.at, reader_left(&r))) < 0:
            return fault_corrupt(b"log", 0, b"a set of partitions in the log can't be decoded")
    elif kind == FRAME_UNHELD:
        status = _replay_unheld(keys, slice_of(r.at, reader_left(&r)))
    elif kind == FRAME_PURGE:
        status = forget_keys(keys, slice_of(r.at, reader_left(&r)))
        if status == Status.ERR_DECODE:
            return fault_corrupt(b"log", 0, b"keys that were purged can't be decoded in the log")
    elif kind == FRAME_HORIZON:
        if r.failed:
            status = Status.ERR_DECODE
        elif frame.number == 0 and reader_left(&r) == 8:
            keys.policies_since = max(keys.policies_since, get_u64(&r))
        else:
            status = _replay_horizon(keys, frame.number, slice_of(r.at, reader_left(&r)))
        if status == Status.ERR_DECODE:
            return fault_corrupt(b"log", 0, b"a claim or horizon in the log can't be decoded")
    elif kind == FRAME_CLAIM:
        while (status := next_dot(&frame, &dot)):
            if status < 0 or vector_raise(&keys.applied, dot.origin, dot.timestamp) < 0:
                return fault_corrupt(b"log", 0, b"a claim or horizon in the log can't be decoded")
    else:
        return fault_corrupt(b"log", 0, b"a log frame of an unknown kind")
    if status == Status.ERR_DECODE or status == Status.ERR_GUARD:
        return fault_corrupt(b"log", 0, b"a change or state in the log can't be applied")
    return status if status < 0 else Status.OK


cdef int _replay_horizon(Keyspace keys, uint64_t count, Slice encoded) noexcept with gil:
    try:
        horizon = decode_horizon(encoded.data[: encoded.size])
        if len(horizon.common) != count:
            return Status.ERR_DECODE
        keys.horizon |= horizon
    except (ValueError, MemoryError) as error:
        return Status.ERR_MEMORY if isinstance(error, MemoryError) else Status.ERR_DECODE
    return Status.OK


cdef int _replay_unheld(Keyspace keys, Slice encoded) noexcept with gil:
    try:
        keys.unheld = decode_filter(encoded.data[: encoded.size])
    except (ValueError, MemoryError) as error:
        return Status.ERR_MEMORY if isinstance(error, MemoryError) else Status.ERR_DECODE
    keys.marked_at = keys.log.wal.end
    return Status.OK


cdef int _replay_join(Keyspace keys, LogFrame* frame, Spool states) noexcept with gil:
    cdef int status = Status.OK
    try:
        with room_for(keys, states), nogil:
            status = _replay_changes(keys, frame)
    except (MemoryError, OSError):
        return Status.ERR_MEMORY
    return status


cdef int _replay_changes(Keyspace keys, LogFrame* frame) noexcept nogil:
    cdef Change change
    cdef Slice body
    cdef int status = Status.OK
    while status >= 0 and (status := next_body(frame, &body)):
        if status < 0 or change_parse(body, &change) < 0 or change_check(&change) < 0:
            # `KnownFrameReader` does not see states that were logged in pieces.
            if status > 0 and _newer_in_change(body) != NULL:
                return _fault_newer(b"log", _newer_in_change(body))
            return fault_corrupt(b"log", 0, b"a change in the log can't be decoded")
        status = apply_change(keys, body)
        if status == Status.ERR_GUARD and lacks_base(keys, &change) and keys.head.has_register:
            # A table repair may have replaced an edit's base by a later write, to which the edit loses.
            if dot_compare(keys.head.dot, change.dot) > 0:
                status = merge_change(keys, &change)
        if status == Status.ERR_GUARD:
            return fault_corrupt(b"log", 0, b"a change in the log builds on one that is missing")
        if change.dot.timestamp > keys.clock.last:
            keys.clock.last = change.dot.timestamp
        if vector_raise(&keys.applied, change.dot.origin, change.dot.timestamp) < 0:
            return Status.ERR_MEMORY
    return status


# ---- states too large for a frame ----


def room_for(Keyspace keys not None, state not None):
    """A context manager for replaying the join of a state. If that is in a file, the memtable grows into files too."""
    return overflow_of(keys.lsm) if type(state) is Spool and (<Spool>state).handle >= 0 else nullcontext()


cdef Slice _piece_head(uint8_t* head, uint64_t number, size_t at, size_t state_bytes) noexcept nogil:
    """What precedes the bytes of a state from the offset `at` on."""
    cdef size_t size = 1 + store_varint(head + 1, number)
    head[0] = FRAME_PIECE
    return slice_of(head, size + store_varint(head + size, state_bytes) if at == 0 else size)


cdef class StagedPieces:
    """The pieces of a state, written in steps beside the log. Methods raise StorageError."""

    def __cinit__(self, Keyspace keys not None, state not None):
        self.keys, self.state, self.piece_bytes = keys, state, PIECE_BYTES
        count = len(state) // self.piece_bytes + 1
        self.segment = StagedSegment(keys.log.wal, count, len(state) + count * PIECE_HEAD_BYTES)

    cdef bint write_some(self, size_t size) except -1:
        cdef uint8_t head[PIECE_HEAD_BYTES]
        cdef Slice state = spooled_slice(self.state)
        cdef size_t length, end = min(self.written + size, state.size)
        if self.written == state.size:
            return False
        while self.written < end:
            if self.written % self.piece_bytes == 0:
                self.segment.begin_frame()
                self.segment.extend(_piece_head(head, self.count, self.written, state.size))
                self.count += 1
            length = min(end - self.written, self.piece_bytes - self.written % self.piece_bytes)
            self.segment.extend(slice_of(state.data + self.written, length))
            self.written += length
        # Or else the commit after the splice would wait for all of it.
        self.segment.sync()
        return True

    cdef uint64_t splice(self) except 0:
        self.keys.errors.check(self.keys.log.reserve(0))
        try:
            self.segment.splice()
        except StorageError as error:
            if self.keys.log.wal.failed:
                self.keys.errors.stop_writing(error)
            elif is_disk_full(error):
                raise ReadOnlyError(error.errno, "no space to log a large key state", self.keys.errors.path) from None
            raise
        return self.count


cdef uint64_t log_pieces(Keyspace keys, list states, uint64_t count) except 0:
    cdef Slice frame[2]
    cdef uint8_t head[PIECE_HEAD_BYTES]
    cdef Slice state
    cdef size_t limit = PIECE_BYTES
    cdef size_t at
    cdef int status
    for each in states:
        state = spooled_slice(each)
        at = 0
        while at < state.size:
            frame[0] = _piece_head(head, count, at, state.size)
            frame[1] = slice_of(state.data + at, min(limit, state.size - at))
            with nogil:
                status = keys.log.reserve(frame[0].size + frame[1].size)
                if status >= 0:
                    status = keys.log.logged(keys.log.wal.append_parts(frame, 2))
                if status >= 0:
                    status = keys.write_log(False)  # or the log would buffer all of them
            keys.errors.check(status)
            at += frame[1].size
            count += 1
    return count


cdef int join_begin(Keyspace keys, uint64_t count) noexcept nogil:
    """Begin the frame that joins what so many pieces before it hold; changes may follow in it."""
    keys.log.drop_group()
    if put_u8(&keys.log.group, FRAME_JOIN) | put_varint(&keys.log.group, count):
        return keys.errors.fail(Status.ERR_MEMORY)
    return Status.OK


# ---- version vectors ----


cdef int log_vector(Keyspace keys, int kind, Vector* held, dict dots) except -1:
    cdef Buffer frame
    cdef int failed
    keys.errors.check(keys.log.reserve(32 + 16 * len(dots)))
    buffer_init(&frame)
    failed = put_u8(&frame, <unsigned char>kind) | put_varint(&frame, len(dots))
    for origin, timestamp in dots.items():
        failed |= put_u64(&frame, origin) | put_u64(&frame, timestamp)
        if held != NULL:
            failed |= vector_raise(held, origin, timestamp)
    if not failed:
        failed = keys.log.wal.append(buffer_slice(&frame))
    buffer_free(&frame)
    if failed:
        keys.errors.failed = Status.ERR_MEMORY
        keys.errors.check(Status.ERR_MEMORY)
    return 0


cdef int log_horizon(Keyspace keys, Horizon horizon) except -1:
    cdef uint8_t head[PIECE_HEAD_BYTES]
    cdef Horizon raised = keys.horizon | horizon
    head[0] = FRAME_HORIZON
    cdef size_t size = 1 + store_varint(head + 1, horizon.base.size)
    log_frame(keys, head[:size] + horizon.encode())
    keys.horizon = raised
    return 0


def log_basis_floor(Keyspace keys not None, Horizon source not None):
    """Raise the basis floor over the deletes that copies from a replica with this horizon lack.

    Needs the lock. Returns whether it has logged a frame.
    """
    cdef uint64_t floor = max(source.highest.values(), default=0)
    if floor <= keys.policies_since or keys.horizon | source == keys.horizon or keys.clock.observe(floor) < 0:
        return False
    log_frame(keys, struct.pack("<BBQ", FRAME_HORIZON, 0, floor))
    keys.policies_since = floor
    return True


def log_frame(Keyspace keys not None, bytes frame not None):
    """Append a frame to the log. Needs the lock. Raises StorageError."""
    keys.errors.check_usable()
    keys.errors.check(keys.log.reserve(len(frame)))
    keys.errors.check(keys.log.logged(keys.log.wal.append(bytes_slice(frame))))


cdef object note_gap(Keyspace keys, vector):
    with Locked(keys):
        keys.errors.check_usable()
        if vector:
            keys.selective = True
            log_vector(keys, FRAME_GAP, NULL, dict(vector))

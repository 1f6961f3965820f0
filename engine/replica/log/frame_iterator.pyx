"""Parsing log frames; see frame_iterator.pxd. docs/internals/formats/change.md has the bytes."""

from cpython.ref cimport Py_DECREF, Py_INCREF

from everwrite.crdt.change cimport CHANGE_FULL_STATE, CHANGE_PART, Change, change_parse
from everwrite.crdt.clock cimport Dot, get_dot
from everwrite.keys.changes.change_log cimport (
    FRAME_CHANGES, FRAME_CLAIM, FRAME_GAP, FRAME_HORIZON, FRAME_JOIN, FRAME_PIECE, FRAME_RECORD, FRAME_STATE,
)
from everwrite.storage.lsm cimport Lsm
from everwrite.storage.spool cimport Spool
from everwrite.util.coding cimport Reader, Slice, get_slice, get_u8, get_varint, reader_left, reader_of, slice_of
from everwrite.util.status cimport Status


cdef inline bint _has_vector(int kind) noexcept nogil:
    return kind == FRAME_CLAIM or kind == FRAME_GAP or kind == FRAME_HORIZON


cdef inline bint _has_group(int kind) noexcept nogil:
    return kind == FRAME_CHANGES or kind == FRAME_JOIN or kind == FRAME_RECORD


cdef LogFrame open_frame(Slice payload) noexcept nogil:
    cdef LogFrame frame
    frame.rest = reader_of(payload)
    frame.joined = reader_of(slice_of(payload.data, 0))
    frame.kind = get_u8(&frame.rest)
    frame.number = 0
    frame.header = get_slice(&frame.rest) if frame.kind == FRAME_RECORD else slice_of(payload.data, 0)
    if frame.kind == FRAME_PIECE or frame.kind == FRAME_JOIN or _has_vector(frame.kind):
        frame.number = get_varint(&frame.rest)
    elif frame.kind == FRAME_STATE and not reader_left(&frame.rest):
        frame.rest.failed = True
    return frame


cdef int next_body(LogFrame* frame, Slice* body) noexcept nogil:
    cdef Reader* r = &frame.joined if reader_left(&frame.joined) else &frame.rest
    if r.failed:
        return Status.ERR_DECODE
    if not reader_left(r):
        return 0
    if _has_group(frame.kind):
        body[0] = get_slice(r)
        if frame.kind == FRAME_RECORD and body.size and body.data[0] == CHANGE_FULL_STATE | CHANGE_PART:
            return next_body(frame, body)
        return Status.ERR_DECODE if r.failed else 1
    if frame.kind != FRAME_STATE:
        return 0
    body[0] = slice_of(r.at, reader_left(r))
    r.at += body.size
    return 1


cdef int next_change(LogFrame* frame, Change* change) noexcept nogil:
    cdef Slice body
    cdef int status = next_body(frame, &body)
    return Status.ERR_DECODE if status == 1 and change_parse(body, change) < 0 else status


cdef int next_dot(LogFrame* frame, Dot* dot) noexcept nogil:
    if frame.number == 0 or not _has_vector(frame.kind):
        return 0
    frame.number -= 1
    dot[0] = get_dot(&frame.rest)
    return Status.ERR_DECODE if frame.rest.failed else 1


cdef Slice changes_in(Slice payload) noexcept nogil:
    cdef LogFrame frame = open_frame(payload)
    return slice_of(frame.rest.at, reader_left(&frame.rest) if _has_group(frame.kind) else 0)


cdef void pieces_init(Pieces* pieces) noexcept nogil:
    pieces.spool = NULL
    pieces.count = 0


cdef void pieces_free(Pieces* pieces) noexcept nogil:
    if pieces.spool != NULL:
        with gil:
            Py_DECREF(<object>pieces.spool)
    pieces_init(pieces)


cdef int _begin_pieces(Pieces* pieces, Lsm lsm) noexcept with gil:
    try:
        spool = Spool(lsm)
    except MemoryError:
        return Status.ERR_MEMORY
    Py_INCREF(spool)
    pieces.spool = <void*>spool
    return Status.OK


cdef int assemble_frame(LogFrame* frame, Pieces* pieces, Lsm lsm) noexcept nogil:
    cdef bint uses_pieces = frame.kind == FRAME_JOIN or frame.kind == FRAME_PIECE
    cdef Slice joined
    cdef int status
    if pieces.spool != NULL and not (uses_pieces and frame.number):
        pieces_free(pieces)     # they were joined, or a crash came first
    if not uses_pieces:
        return Status.OK
    if frame.rest.failed or frame.number != pieces.count or (frame.kind == FRAME_JOIN and frame.number == 0):
        pieces_free(pieces)
        return Status.ERR_DECODE
    if frame.kind == FRAME_JOIN:
        status = (<Spool>pieces.spool).view(&joined)
        frame.joined = reader_of(joined)
        pieces.count = 0
        return status
    if pieces.spool == NULL and _begin_pieces(pieces, lsm) < 0:
        return Status.ERR_MEMORY
    pieces.count += 1
    joined = slice_of(frame.rest.at, reader_left(&frame.rest))
    status = (<Spool>pieces.spool).append(joined)
    # A store must open on a full disk too.
    if status == Status.ERR_IO:
        status = (<Spool>pieces.spool).stay_in_memory() or (<Spool>pieces.spool).append(joined)
    return status

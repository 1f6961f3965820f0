"""The frames that wait to be sent on one peer connection, and the order in which they leave. Sans-I/O.

Control frames have strict priority. Bulk frames wait in queues that take turns: one for the log stream and one for
each series. Once the peer has announced support, bulk frames are fragmented and limited by a `SendWindow`.

Invariants:
- The first frame, the hello, leaves first. Control frames keep their order, and so do the frames of each queue.
- With a window, a control frame waits for at most one write and the bulk data in flight.
"""

cimport cython
from libc.stdint cimport int64_t

from everwrite.server.replication.protocol.wire.send_window cimport SendWindow

from collections import deque

from everwrite.server.replication.protocol.wire.codec import encode_frame
from everwrite.server.replication.protocol.wire.messages import LANES, Fragment, Probe

__all__ = ["OUTBOX_BYTES_MAX", "WRITE_BYTES", "Outbox"]

WRITE_BYTES = 256 << 10
OUTBOX_BYTES_MAX = 8 << 20

cdef int64_t _write_bytes = WRITE_BYTES, _outbox_bytes_max = OUTBOX_BYTES_MAX

cdef enum:
    SHORT_BYTES = 16 << 10


@cython.final
cdef class Outbox:
    """Schedules the frames of one connection. `size` is the number of queued bytes."""

    def __cinit__(self):
        self.size = 0
        self._control = deque()
        # By series, with the log stream under None. No queue is empty.
        self._queues = {}
        self._lanes = {}  # of the queues whose first frame is partly sent in fragments
        self._rest = b""  # of an unfragmented frame that is longer than one write
        self._window = None
        self._greeted = False
        self._closing = False

    cdef bint bypass(self, int64_t size, bint urgent) noexcept:
        """Whether a frame may be written now instead of queued, as `take` would return it next; it is counted then."""
        cdef SendWindow window = self._window
        if self.size or not self._greeted or size > _write_bytes:
            return False
        if (urgent and size <= SHORT_BYTES) or window is None:
            return True
        if not window.is_open() or window.sent + size - window._probed >= window.chunk_bytes():
            return False
        window.sent += size
        return True

    cpdef put(self, frame):
        """Queue a `SendFrame`."""
        data, series = frame.data, frame.series
        if not self._greeted:
            self._greeted = True
            self._control.append(data)
        elif not frame.urgent:
            self._queues.setdefault(None, deque()).append(data)
        elif series is not None and (series in self._queues or len(data) > SHORT_BYTES):
            self._queues.setdefault(series, deque()).append(data)
        else:
            self._control.append(data)
        self.size += len(data)

    def delivered(self, double now, position):
        """Handle a `Delivered` effect; the first one turns on fragments and flow control."""
        if self._window is None:
            self._window = SendWindow()
        self._window.receipt(now, position)

    def close(self):
        """Send the rest without flow control, and the log stream last, since it ends with the goodbye."""
        self._closing = True
        if (stream := self._queues.pop(None, None)) is not None:
            self._queues[None] = stream

    cpdef bint is_full(self) except -1:
        """Whether more than OUTBOX_BYTES_MAX waits besides the longest frame or series.

        That one does not count, so that the peer is still read while a large value goes to it.
        """
        if self.size <= _outbox_bytes_max:
            return False
        sizes = [len(self._rest), *map(len, self._queues.get(None, ()))]
        sizes += [sum(map(len, frames)) for series, frames in self._queues.items() if series is not None]
        return self.size - max(sizes) > OUTBOX_BYTES_MAX

    cpdef take(self, double now):
        """Return the bytes to write next, about WRITE_BYTES at most; empty when nothing may be sent now."""
        if self.size <= SHORT_BYTES and not (self._queues or self._rest):
            short, self.size = b"".join(self._control), 0
            self._control.clear()
            return short
        if not self._rest:
            pieces = []
            room = WRITE_BYTES
            while self._control and (not pieces or len(self._control[0]) <= room):
                pieces.append(self._control.popleft())
                room -= len(pieces[len(pieces) - 1])
            self.size -= WRITE_BYTES - room
            if self._queues and not self._control:
                self._take_bulk(now, pieces, room)
            if len(pieces) != 1:
                return b"".join(pieces)
            if len(pieces[0]) <= WRITE_BYTES:
                return pieces[0]
            self._rest = memoryview(pieces[0])
            self.size += len(self._rest)
        piece, self._rest = self._rest[:WRITE_BYTES], self._rest[WRITE_BYTES:] or b""
        self.size -= len(piece)
        return piece

    cdef _take_bulk(self, double now, list pieces, int64_t room):
        cdef SendWindow window = self._window
        while True:
            if window is not None and (position := window.probe(now)) is not None:
                pieces.append(encode_frame(Probe(position)))
            # The connection is not read while the outbox is full, so no receipt could reopen the window.
            if not self._queues or not (window is None or window.is_open() or self._closing or self.is_full()):
                return
            series, size = self._next_turn()
            if pieces and size > room:
                return
            pieces.append(self._pop(series, size))
            room -= size
            if window is not None:
                window.sent += size

    cdef tuple _next_turn(self):
        """Return the queue that sends next, and how many bytes of its first frame."""
        for series, frames in self._queues.items():
            size = len(frames[0])
            if self._window is None or size <= self._window.chunk_bytes():
                return series, size
            if series in self._lanes or len(self._lanes) < LANES:
                return series, self._window.chunk_bytes()
        raise AssertionError("a lane is held by a queue that does not exist")

    cdef _pop(self, series, int64_t size):
        frames = self._queues[series]
        piece = frames.popleft()
        self.size -= size
        if size < len(piece):
            view = memoryview(piece)
            frames.appendleft(view[size:])
            lane = self._lanes.setdefault(series, min({*range(LANES + 1)} - {*self._lanes.values()}))
            piece = encode_frame(Fragment(lane, bytes(view[:size])))
        elif series in self._lanes:
            piece = encode_frame(Fragment(self._lanes.pop(series), bytes(piece)))
        if not frames or not self._closing:
            del self._queues[series]
            if frames:
                self._queues[series] = frames  # behind the others
        return piece

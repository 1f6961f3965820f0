"""The recent replies of leaders to forwarded writes; see reply_log.pxd."""

cimport cython
from libc.stdint cimport uint32_t, uint64_t

from everwrite.util.arguments cimport bytes_slice, slice_bytes
from everwrite.util.coding cimport (
    Reader, Slice, buffer_free, buffer_init, buffer_slice, get_slice, get_u64, get_varint, put_slice, put_u64,
    put_varint, reader_left, reader_of,
)

from collections import deque

__all__ = ["ReplyLog"]

cdef enum:
    # Per leader. With the largest batch it still fits a frame.
    REPLY_WINDOW_BYTES = 15 << 20
    RECORDED_REPLY_BYTES_MAX = 8 << 20
    PENDING_KEPT_BYTES = 64 << 10


@cython.final
cdef class ReplyWindow:
    """The records of one leader."""

    def __cinit__(self):
        self.chunks = deque()

    cdef add(self, double now, double seconds, uint64_t upto, bytes records):
        self.upto = max(self.upto, upto)
        if records:
            self.chunks.append((now, upto, records))
            self.size += len(records)
            self.added += 1
        while self.size > REPLY_WINDOW_BYTES or (self.size and <double>self.chunks[0][0] < now - seconds):
            _, upto, records = self.chunks.popleft()
            self.size -= len(records)
            self.lost = max(self.lost, upto)


@cython.final
cdef class ReplyLog:
    """Keeps each reply for at least `seconds`, within 15 MiB per leader. `store` is this node's."""

    def __cinit__(self, store, double seconds):
        self.store, self.seconds, self.own, self.windows = store, seconds, ReplyWindow(), {}
        # An earlier process may have had the same origin.
        self.own.lost = store.newest_timestamp
        buffer_init(&self.pending)

    def __dealloc__(self):
        buffer_free(&self.pending)

    cdef void record(self, uint64_t request, uint32_t index, uint64_t timestamp, Slice reply) noexcept nogil:
        cdef size_t before = self.pending.size
        if reply.size > RECORDED_REPLY_BYTES_MAX:
            reply.size = 0
        if before > REPLY_WINDOW_BYTES or (
            put_u64(&self.pending, request) or put_varint(&self.pending, index) or put_u64(&self.pending, timestamp)
            or put_slice(&self.pending, reply)
        ):
            self.pending.size, self.incomplete = before, True

    def add(self, uint64_t request, uint32_t index, uint64_t timestamp, bytes reply not None):
        """Record the reply to command `index` of a request, which this node ran at `timestamp`."""
        self.record(request, index, timestamp, bytes_slice(reply))

    cdef _close_chunk(self, double now):
        self.own.add(now, self.seconds, self.store.newest_timestamp, slice_bytes(buffer_slice(&self.pending)))
        if self.incomplete:
            self.own.lost, self.incomplete = self.own.upto, False
        self.pending.size = 0
        if self.pending.capacity > PENDING_KEPT_BYTES:
            buffer_free(&self.pending)

    cdef tuple attachment(self, double now, uint64_t* sent):
        cdef Py_ssize_t count, kept
        self._close_chunk(now)
        kept = len(self.own.chunks)
        count, sent[0] = min(<Py_ssize_t>(self.own.added - sent[0]), kept), self.own.added
        records = b"".join([self.own.chunks[at][2] for at in range(kept - count, kept)]) if count else b""
        return self.own.lost, self.own.upto, records

    cpdef receive(self, double now, origin, tuple attachment):
        """Keep the `Batch.replies` of the node with this origin."""
        cdef ReplyWindow window = self.windows.get(origin)
        lost, upto, records = attachment
        if window is None:
            for window in self.windows.values():
                window.add(now, self.seconds, 0, b"")
            window = self.windows[origin] = ReplyWindow()
        window.lost = max(window.lost, <uint64_t>lost)
        window.add(now, self.seconds, upto, records)

    def find(self, double now, origin, requests):
        """Return (lost, upto, records): the (request, index, timestamp, reply) that a leader recorded of `requests`.

        They include every write with a timestamp in (lost, upto].
        """
        cdef ReplyWindow window = self.own if origin == self.store.origin else self.windows.get(origin)
        cdef uint64_t request, index, timestamp, first = min(requests, default=0), last = max(requests, default=0)
        cdef Slice reply
        cdef Reader r
        if window is None:
            return 0, 0, []
        if window is self.own:
            self._close_chunk(now)
        found, wanted = [], set(requests)
        for _, _, records in window.chunks:
            r = reader_of(bytes_slice(records))
            while reader_left(&r):
                request = get_u64(&r)
                index = get_varint(&r)
                timestamp = get_u64(&r)
                reply = get_slice(&r)
                if r.failed:
                    return 0, 0, []
                if first <= request <= last and request in wanted:
                    found.append((request, index, timestamp, slice_bytes(reply)))
        return window.lost, window.upto, found

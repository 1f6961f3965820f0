"""Bytes to messages and back: a 32-bit little-endian length, then one msgpack array.

A length is checked against the limit before anything of the frame is stored.
"""

cimport cython
from cpython.buffer cimport PyBUF_READ, PyBUF_SIMPLE, PyBuffer_Release, PyObject_GetBuffer
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from cpython.memoryview cimport PyMemoryView_FromMemory
from libc.stdint cimport uint8_t, uint32_t
from libc.string cimport memcpy, memmove

from everwrite.util.coding cimport buffer_free, buffer_init, load_u32, put_bytes, store_u32

import msgspec

from everwrite.errors import ProtocolError
from everwrite.server.replication.protocol.wire.messages import Fragment, Message

__all__ = ["FRAME_BYTES_MAX", "HELLO_BYTES_MAX", "FrameDecoder", "OversizedError", "Reassembler", "encode_frame"]

# A batch of the greatest size (160 MiB) that can't be compressed, and what surrounds it.
FRAME_BYTES_MAX = 161 << 20
# With the ring of a region: 4096 partitions that all move take some 100 KiB.
HELLO_BYTES_MAX = 512 << 10

cdef enum:
    LENGTH_BYTES = 4
    KEPT_BYTES_MAX = 256 << 10      # a larger buffer is given back when it is empty

cdef size_t _frame_bytes_max = FRAME_BYTES_MAX
cdef object _encode = msgspec.msgpack.Encoder().encode
cdef object _decode = msgspec.msgpack.Decoder(Message).decode


class OversizedError(ProtocolError):
    """A frame announces a length over the limit."""


cpdef bytes encode_frame(message):
    """Return the frame of `message`.

    Raises `OversizedError` when it would be over `FRAME_BYTES_MAX`.
    """
    cdef bytes body = _encode(message), frame
    cdef size_t length = len(body)
    if length > _frame_bytes_max:
        raise OversizedError(
            f"a {type(message).__name__} message of {length} bytes is over the limit of {FRAME_BYTES_MAX} bytes"
        )
    frame = PyBytes_FromStringAndSize(NULL, LENGTH_BYTES + length)
    store_u32(<uint8_t*>PyBytes_AS_STRING(frame), <uint32_t>length)
    memcpy(PyBytes_AS_STRING(frame) + LENGTH_BYTES, PyBytes_AS_STRING(body), length)
    return frame


cpdef decode(body):
    """Return the message in the body of a frame (without the length). Raises `ProtocolError`."""
    try:
        return _decode(body)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise ProtocolError(f"a frame of {len(body)} bytes holds no valid message: {error}") from None


@cython.final
cdef class FrameDecoder:
    """Collects received bytes and hands out the messages in them.

    Invariants: what is buffered is at most one incomplete frame within `limit` plus what one
    `feed` brought; nothing is allocated in proportion to a length that wasn't checked. After an
    error every further call raises the same error: the stream has lost its framing.
    """

    def __cinit__(self, size_t limit=HELLO_BYTES_MAX):
        self.limit = limit
        buffer_init(&self._buffer)

    def __dealloc__(self):
        buffer_free(&self._buffer)

    cdef bint is_ready(self) noexcept:
        """Whether `next_message` has a message to give, or an error."""
        if self._error is not None or self.buffered < LENGTH_BYTES:
            return self._error is not None
        return not self.buffered - LENGTH_BYTES < load_u32(self._start()) <= self.limit

    cpdef feed(self, data):
        """Add received bytes."""
        cdef Py_buffer view
        cdef int status
        if self.buffered < self._buffer.size:
            # Only here, so that taking many small messages out of one read doesn't move the rest each time.
            memmove(self._buffer.data, self._start(), self.buffered)
            self._buffer.size = self.buffered
        PyObject_GetBuffer(data, &view, PyBUF_SIMPLE)
        status = put_bytes(&self._buffer, view.buf, view.len)
        PyBuffer_Release(&view)
        if status < 0:
            raise MemoryError("out of memory for a peer's message")
        self.buffered = self._buffer.size

    cpdef next_message(self):
        """Take out the next whole message; None when there is none yet.

        Raises `OversizedError` as soon as a length over the limit is seen, `ProtocolError` for
        a body that isn't a message.
        """
        cdef size_t length
        if self._error is not None:
            raise self._error
        if self.buffered < LENGTH_BYTES:
            return None
        length = load_u32(self._start())
        if length > self.limit:
            self._fail(
                OversizedError(f"a frame announces {length} bytes, over the limit of {self.limit} bytes at this point")
            )
        if self.buffered < LENGTH_BYTES + length:
            return None
        try:
            # The message copies what it keeps, so the view does not outlive this call.
            message = decode(PyMemoryView_FromMemory(<char*>self._start() + LENGTH_BYTES, length, PyBUF_READ))
        except ProtocolError as error:
            self._fail(error)
        self.buffered -= LENGTH_BYTES + length
        if not self.buffered:
            self._buffer.size = 0
            if self._buffer.capacity > KEPT_BYTES_MAX:
                buffer_free(&self._buffer)
        return message

    cdef inline const uint8_t* _start(self) noexcept:
        return self._buffer.data + self._buffer.size - self.buffered

    cdef _fail(self, error):
        self._error = error
        buffer_free(&self._buffer)
        self.buffered = 0
        raise error


@cython.final
cdef class Reassembler:
    """Joins the fragments of one direction of a connection into messages; it holds at most one frame per lane."""

    cdef dict _lanes

    def __cinit__(self):
        self._lanes = {}

    def add(self, fragment):
        """Return the message that `fragment` completes, if any. Raises what `FrameDecoder.next_message` raises."""
        if (lane := self._lanes.get(fragment.lane)) is None:
            lane = self._lanes[fragment.lane] = FrameDecoder(FRAME_BYTES_MAX)
        lane.feed(fragment.data)
        message = lane.next_message()
        if message is not None and lane.buffered:
            raise ProtocolError(f"a fragment goes on for {lane.buffered} bytes after the end of its frame")
        if isinstance(message, Fragment):
            raise ProtocolError("a fragmented frame holds another fragment")
        return message

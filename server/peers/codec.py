"""Bytes to messages and back: a 32-bit little-endian length, then one msgpack array.

A length is checked against the limit before anything of the frame is stored.
"""

from __future__ import annotations

import struct
from typing import Final

import msgspec

from everwrite.errors import ProtocolError
from everwrite.server.peers.messages import Fragment, Message

__all__ = ["FRAME_BYTES_MAX", "HELLO_BYTES_MAX", "FrameDecoder", "OversizedError", "Reassembler", "encode"]

# A batch of the greatest size (160 MiB) that can't be compressed, and what surrounds it.
FRAME_BYTES_MAX: Final = 161 << 20
# With the ring of a region: 4096 partitions that all move take some 100 KiB.
HELLO_BYTES_MAX: Final = 512 << 10

# To copy so much costs less than to make a view of it.
_COPIED_BYTES_MAX: Final = 4096
_LENGTH: Final = struct.Struct("<I")
_LENGTH_BYTES: Final = 4
_encoder: Final = msgspec.msgpack.Encoder()
_decoder: Final[msgspec.msgpack.Decoder[Message]] = msgspec.msgpack.Decoder(Message)


class OversizedError(ProtocolError):
    """A frame announces a length over the limit."""


def encode(message: Message) -> bytes:
    """Return the frame of `message`.

    Raises `OversizedError` when it would be over `FRAME_BYTES_MAX`.
    """
    body = _encoder.encode(message)
    length = len(body)
    if length > FRAME_BYTES_MAX:
        raise OversizedError(
            f"a {type(message).__name__} message of {length} bytes is over the limit of {FRAME_BYTES_MAX} bytes"
        )
    return _LENGTH.pack(length) + body


def decode(body: bytes | bytearray | memoryview) -> Message:
    """Return the message in the body of a frame (without the length). Raises `ProtocolError`."""
    try:
        return _decoder.decode(body)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise ProtocolError(f"a frame of {len(body)} bytes holds no valid message: {error}") from None


class FrameDecoder:
    """Collects received bytes and hands out the messages in them.

    Invariants: what is buffered is at most one incomplete frame within `limit` plus what one
    `feed` brought; nothing is allocated in proportion to a length that wasn't checked. After an
    error every further call raises the same error: the stream has lost its framing.
    """

    def __init__(self, limit: int = HELLO_BYTES_MAX) -> None:
        self.limit = limit
        self._buffer = bytearray()
        self.buffered = 0  # bytes that are held and not yet handed out as a message
        self._start = 0
        self._error: ProtocolError | None = None

    @property
    def ready(self) -> bool:
        """Whether `next_message` has a message to give, or an error."""
        body = self.buffered - _LENGTH_BYTES
        if self._error is not None or body < 0:
            return self._error is not None
        return not body < _LENGTH.unpack_from(self._buffer, self._start)[0] <= self.limit

    def feed(self, data: bytes | bytearray | memoryview) -> None:
        """Add received bytes."""
        if self._start:
            # Only here, so that taking many small messages out of one read doesn't move the rest each time.
            del self._buffer[: self._start]
            self._start = 0
        self._buffer += data
        self.buffered += len(data)

    def next_message(self) -> Message | None:
        """Take out the next whole message; None when there is none yet.

        Raises `OversizedError` as soon as a length over the limit is seen, `ProtocolError` for
        a body that isn't a message.
        """
        if self._error is not None:
            raise self._error
        if self.buffered < _LENGTH_BYTES:
            return None
        (length,) = _LENGTH.unpack_from(self._buffer, self._start)
        if length > self.limit:
            self._fail(
                OversizedError(f"a frame announces {length} bytes, over the limit of {self.limit} bytes at this point")
            )
        end = self._start + _LENGTH_BYTES + length
        if len(self._buffer) < end:
            return None
        try:
            if length <= _COPIED_BYTES_MAX:
                message = decode(self._buffer[end - length : end])
            else:
                with memoryview(self._buffer) as view, view[end - length : end] as body:
                    message = decode(body)
        except ProtocolError as error:
            self._fail(error)
        self._start = end
        self.buffered -= _LENGTH_BYTES + length
        if not self.buffered:
            self._buffer.clear()
            self._start = 0
        return message

    def _fail(self, error: ProtocolError) -> None:
        self._error = error
        self._buffer.clear()
        self._start = self.buffered = 0
        raise error


class Reassembler:
    """Joins the fragments of one direction of a connection into messages; it holds at most one frame per lane."""

    def __init__(self) -> None:
        self._lanes: dict[int, FrameDecoder] = {}

    def add(self, fragment: Fragment) -> Message | None:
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

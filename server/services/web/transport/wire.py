"""The bytes of one HTTP connection: reads that feed its parser, writes with deadlines, and TLS."""

import os
import select
import socket
import ssl
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Final

import trio

from everwrite.server.common.util.fair_shares import ByteBudget
from everwrite.server.common.util.tls_session import TlsSession
from everwrite.server.services.web.transport.limits import Limits
from everwrite.server.services.web.transport.parser import RequestParser

__all__ = ["READ_BYTES", "ClientDisconnected", "Wire"]

READ_BYTES: Final = 64 << 10
WRITE_PIECE_BYTES: Final = 256 << 10
# The number of connections bounds smaller responses well enough.
UNCOUNTED_BYTES_MAX: Final = 32 << 10
_OVERUSE: Final = "HTTP clients were closed for holding the most buffer memory"


class ClientDisconnected(OSError):
    """The response can't be delivered any more: the client is gone, or was given up."""


class Wire:
    """One client's stream. The `*_now` methods never wait, and do nothing unless the stream is a socket.

    Attributes:
        descriptor: Of the socket, or None.
        ended: The client has closed its side, or the connection has failed.
        certified: The client has shown a verified TLS `certificate`.
        unsent: What the socket has not taken of `write_now`; `write` sends it first.
    """

    def __init__(self, stream: trio.abc.Stream, limits: Limits, budget: ByteBudget) -> None:
        self.parser = RequestParser(limits)
        self.descriptor = stream.socket.fileno() if isinstance(stream, trio.SocketStream) else None
        self.client = _address(stream, "getpeername")
        self.local = _address(stream, "getsockname")
        self.tls: TlsSession | None = None
        self.ended = False
        self.certified = False
        self.certificate: dict[str, Any] | None = None
        self.unsent = b""
        self._stream = stream
        self._limits, self._budget = limits, budget

    def hang_up(self) -> None:
        """Shut the socket down, so that reads and writes end as if the client had left."""
        if isinstance(self._stream, trio.SocketStream):
            with suppress(OSError):  # it has left already
                self._stream.socket.shutdown(socket.SHUT_RDWR)

    async def start_tls(self, context: ssl.SSLContext) -> bool:
        """Run the handshake; False if it fails."""
        self.tls = tls = TlsSession(context, server_side=True)
        while not (tls.established or self.ended):
            await self.read()
            await self._send(tls.output())
        self.certificate = tls.getpeercert() if tls.established else None
        self.certified = bool(self.certificate)
        return tls.established

    async def read(self) -> int:
        """Wait for bytes and parse them. Returns how many came; 0 at the end."""
        if self.ended:
            return 0
        try:
            data = bytes(await self._stream.receive_some(READ_BYTES))
        except trio.BrokenResourceError, trio.ClosedResourceError:
            data = b""
        self._take(data)
        return len(data)

    def read_now(self) -> None:
        """Parse the bytes that have come."""
        if self.descriptor is None or self.ended:
            return
        try:
            data = os.read(self.descriptor, READ_BYTES)
        except BlockingIOError:
            return
        except OSError:
            data = b""
        self._take(data)

    def _take(self, data: bytes) -> None:
        self.ended = not data
        if self.tls is not None and data:
            data = self.tls.decrypt(data)
            self.ended = self.tls.ended
        self.parser.feed(data)
        if self.ended:
            self.parser.feed_end()

    def gone(self) -> bool:
        """Whether the client has ended its side, also behind bytes that nobody has read yet."""
        if self.ended or self.descriptor is None:
            return self.ended
        poller = select.poll()
        poller.register(self.descriptor, select.POLLRDHUP)
        return bool(poller.poll(0))

    async def write(self, *parts: bytes) -> None:
        """Send; raises `ClientDisconnected` when the client is gone or does not take it in time, or holds too much."""
        size = len(self.unsent) + sum(map(len, parts))
        if size <= UNCOUNTED_BYTES_MAX:
            for piece in self._pieces(parts):
                await self._send(piece)
            return
        with self._budget.hold(_OVERUSE, self.client[0] if self.client else "unknown") as response:
            # One response of any size fits, also beside small ones.
            self._budget.grow(response, min(size, self._budget.most * 3 // 4))
            for piece in self._pieces(parts):
                await self._send(piece)
                self._budget.grow(response, 0)
        if response.scope.cancelled_caught:
            raise ClientDisconnected("the client held the most buffer memory")

    def _pieces(self, parts: tuple[bytes, ...]) -> Iterator[bytes | memoryview]:
        unsent, self.unsent = memoryview(self.unsent), b""
        for start in range(0, len(unsent), WRITE_PIECE_BYTES):
            yield unsent[start : start + WRITE_PIECE_BYTES]
        # One system call for a head with a small body.
        for part in (b"".join(parts),) if sum(map(len, parts)) <= WRITE_PIECE_BYTES else parts:
            for start in range(0, len(part), WRITE_PIECE_BYTES):
                piece = memoryview(part)[start : start + WRITE_PIECE_BYTES]
                try:
                    yield piece if self.tls is None else self.tls.encrypt(piece)
                except ssl.SSLError:
                    raise ClientDisconnected("TLS has failed") from None

    def write_now(self, data: bytes) -> None:
        """Send what the socket takes at once, and leave the rest in `unsent`, which must be empty."""
        try:
            self.unsent = data = data if self.tls is None else self.tls.encrypt(data)
            if self.descriptor is not None:
                self.unsent = data[os.write(self.descriptor, data) :]
        except ssl.SSLError:
            self.ended = True
        except OSError:
            pass  # `write` waits, or meets the error again

    async def _send(self, data: bytes | memoryview) -> None:
        try:
            with trio.fail_after(self._limits.write_seconds):
                await self._stream.send_all(data)
        except trio.BrokenResourceError, trio.ClosedResourceError:
            raise ClientDisconnected("the client closed the connection") from None
        except trio.TooSlowError:
            raise ClientDisconnected(f"the client took no data for {self._limits.write_seconds} s") from None

    async def linger(self) -> None:
        """End our side, then drop what the client still sends.

        Closing a socket with unread bytes resets it, and a reset can destroy the answer before the client reads it.
        """
        dropped = 0
        with trio.move_on_after(self._limits.linger_seconds):
            if self.tls is not None:
                self.tls.close()
                await self._send(self.tls.output())
            if isinstance(self._stream, trio.abc.HalfCloseableStream) and not self.ended:
                await self._stream.send_eof()
            while dropped < self._limits.linger_bytes_max and not self.ended:
                data = await self._stream.receive_some(READ_BYTES)
                dropped += len(data)
                self.ended = not data

    async def close(self) -> None:
        """Close at once. A late `write_now` must not reach whoever gets the descriptor's number next."""
        self.descriptor = None
        await trio.aclose_forcefully(self._stream)


def _address(stream: trio.abc.Stream, which: str) -> tuple[str, int] | None:
    if not isinstance(stream, trio.SocketStream):
        return None
    try:
        name = getattr(stream.socket, which)()
    except OSError:
        return None  # the client has already reset the connection
    return (name[0], name[1]) if isinstance(name, tuple) else None

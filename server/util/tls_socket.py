"""A TLS connection that sends without waiting: what the socket takes at once goes out within the call.

A quorum is a matter of a few short messages back and forth. A stream whose every send is a task's turn costs a turn of
the loop for each of them; here the bytes have left before the caller goes on, and only what the socket doesn't take
is waited for.
"""

from __future__ import annotations

import fcntl
import socket
import ssl
import struct
import termios
from contextlib import suppress
from typing import Any, Final

import trio

__all__ = ["TlsSocket"]

RECEIVE_BYTES: Final = 64 << 10
RECORD_BYTES: Final = 16 << 10  # the most that one read decrypts
_COUNT: Final = struct.Struct("i")


class TlsSocket:
    """TLS over a connected TCP stream, which it takes over; every method that isn't async returns at once.

    One task may wait to read and another to send. What fails raises `OSError` or `ssl.SSLError`; and
    `trio.ClosedResourceError` where the socket was closed, before or meanwhile.
    """

    def __init__(self, stream: trio.SocketStream, context: ssl.SSLContext, *, server_side: bool = False) -> None:
        self._socket = socket.socket(fileno=stream.socket.detach())
        self._received = ssl.MemoryBIO()
        self._encrypted = ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._received, self._encrypted, server_side=server_side)
        self.waiting = False  # bytes that were written wait for the socket
        self._unsent: bytes | memoryview = b""
        self._partial = False  # the last read may have left decrypted bytes behind
        self._ended = False
        self._more = False  # the socket had as much as was asked for: there may be more in it

    def getpeercert(self) -> dict[str, Any] | None:
        """The other side's verified certificate; see `ssl.SSLObject.getpeercert`."""
        return self._tls.getpeercert()

    def getpeername(self) -> Any:
        """The other side's address."""
        return self._socket.getpeername()

    async def handshake(self) -> None:
        """Agree on keys, and verify the other side's certificate."""
        while True:
            try:
                self._tls.do_handshake()
            except ssl.SSLWantReadError:
                await self.flush()
                await self.readable()
                self._receive()
                if self._ended:
                    raise ConnectionResetError("the peer has closed the connection within the TLS handshake") from None
            except ssl.SSLError:
                self._send()  # what tells the other side why
                raise
            else:
                return await self.flush()

    # -- sending ----------------------------------------------------------------------------------

    @property
    def untaken(self) -> int:
        """How many bytes wait for the socket, or in it until the other side confirms them, where the system tells."""
        waiting = len(self._unsent) + self._encrypted.pending
        self._check_open()
        try:
            return waiting + int(_COUNT.unpack(fcntl.ioctl(self._socket, termios.TIOCOUTQ, bytes(_COUNT.size)))[0])
        except OSError:
            return waiting

    def write(self, data: bytes | bytearray | memoryview) -> None:
        """Send as much as the socket takes now, and keep the rest for `flush`."""
        self._tls.write(data)
        self._send()

    async def flush(self) -> None:
        """Send all that waits."""
        self._send()
        while self.waiting:
            await trio.lowlevel.wait_writable(self._socket)
            self._send()

    def _check_open(self) -> None:
        # Who was woken by bytes finds the socket closed when another task closes it before its turn comes.
        if self._socket.fileno() < 0:
            raise trio.ClosedResourceError("this side has closed the connection")

    def _send(self) -> None:
        while unsent := self._unsent or self._encrypted.read():
            self._unsent, self.waiting = unsent, True
            self._check_open()
            try:
                sent = self._socket.send(unsent)
            except BlockingIOError:
                return
            self._unsent = memoryview(unsent)[sent:] if sent < len(unsent) else b""
        self.waiting = False

    # -- receiving --------------------------------------------------------------------------------

    @property
    def buffered(self) -> bool:
        """Whether `read_now` may have something at once."""
        return self._more or self._ended or self._partial or self._received.pending > 0

    async def readable(self) -> None:
        """Wait until the socket has something to read."""
        self._check_open()
        await trio.lowlevel.wait_readable(self._socket)

    def read_now(self, size: int) -> bytes | None:
        """Up to `size` bytes; None while there are none, and b"" after the end."""
        while True:
            # A read without input costs an exception.
            if (self._partial or self._ended or self._received.pending) and (data := self._decrypt(size)) is not None:
                return data
            if not self._receive():
                return None

    def _decrypt(self, size: int) -> bytes | None:
        pieces: list[bytes] = []
        left = size
        self._partial = False
        while True:
            try:
                piece = self._tls.read(min(left, RECORD_BYTES))
            except ssl.SSLWantReadError:
                break
            except (ssl.SSLZeroReturnError, ssl.SSLEOFError):
                self._ended = True
                break
            if not piece:
                self._ended = True
                break
            pieces.append(piece)
            left -= len(piece)
            if not left:
                self._partial = self._tls.pending() > 0
                break
            if not self._received.pending:
                break
        if pieces:
            return pieces[0] if len(pieces) == 1 else b"".join(pieces)
        return b"" if self._ended else None

    def _receive(self) -> bool:
        """Take bytes from the socket; whether there were any, or the end."""
        self._check_open()
        try:
            data = self._socket.recv(RECEIVE_BYTES)
        except BlockingIOError:
            self._more = False
            return False
        self._more = len(data) == RECEIVE_BYTES
        if data:
            self._received.write(data)
        else:
            self._ended = True
            self._received.write_eof()
        return True

    # -- ending -----------------------------------------------------------------------------------

    async def aclose(self) -> None:
        """Send what waits and the end of the stream, then close. Closes, too, when that fails or is cancelled."""
        try:
            with suppress(ssl.SSLError):  # it waits for the other side's end, which this side needn't
                self._tls.unwrap()
            await self.flush()
            # What is unread at the close makes it a reset, and the other side may lose what was sent last.
            while not self._ended and self._receive():
                self._received.read()
        finally:
            self.close()

    def close(self) -> None:
        """Close at once. Idempotent."""
        if self._socket.fileno() >= 0:
            trio.lowlevel.notify_closing(self._socket)
            self._socket.close()

"""One TLS connection with a peer: moves the frames of its `Outbox` to the socket.

Invariant: a connection ends by slowness only when the peer takes nothing at all for SEND_SECONDS.
"""

from __future__ import annotations

import ssl
from collections.abc import Callable
from typing import Final

import trio

from everwrite.server.peers.outbox import Outbox
from everwrite.server.util.tls_socket import TlsSocket

__all__ = ["CLOSE_SECONDS", "CONNECTION_ERRORS", "PeerConnection"]

SEND_SECONDS: Final = 10.0
LOOK_SECONDS: Final = 0.25  # how often to look whether a slow peer takes anything
CLOSE_SECONDS: Final = 2.0

# What reading from or writing to a connection may raise because of the other side or the network.
CONNECTION_ERRORS: Final = (trio.BrokenResourceError, trio.ClosedResourceError, ssl.SSLError, OSError)


class PeerConnection:
    """See the module. `on_taken` is called now and then while the peer takes what had to wait for it."""

    def __init__(self, number: int, tls: TlsSocket, on_taken: Callable[[], object]) -> None:
        self.number = number
        self.tls = tls
        self.outbox = Outbox()
        self.resume = False
        self.waits = False  # for the peer to send something
        self.scope = trio.CancelScope()
        self._on_taken = on_taken
        self._closing = False
        self._changed = trio.Event()
        self._drained = trio.Event()
        self._failure: Exception | None = None  # of sending

    def pump(self, now: float | None = None) -> None:
        """Send what the outbox releases and the socket takes now; `write` is woken for the rest."""
        now = trio.current_time() if now is None else now
        try:
            while self.outbox.size and not self.tls.waiting and (piece := self.outbox.take(now)):
                self.tls.write(piece)
        except CONNECTION_ERRORS as error:
            self._failure = error
        if self._failure is not None or self.tls.waiting:
            self._changed.set()

    async def room(self) -> None:
        """Wait while the outbox is full."""
        while self.outbox.full:
            self._drained = trio.Event()
            await self._drained.wait()

    async def write(self) -> str:
        """Send what the socket doesn't take at once, until `close`; why it has ended."""
        while True:
            await self._flush()
            self.pump()
            self._drained.set()
            if self._failure is not None:
                raise self._failure
            if self.tls.waiting:
                continue
            if self._closing:
                with trio.fail_after(CLOSE_SECONDS):
                    await self.tls.aclose()
                return "closed"
            self._changed = trio.Event()
            await self._changed.wait()

    async def _flush(self) -> None:
        if not self.tls.waiting:
            return
        left, taken_at = self.tls.untaken, trio.current_time()
        while self.tls.waiting:
            with trio.move_on_after(LOOK_SECONDS):
                await self.tls.flush()
            before, left = left, self.tls.untaken
            if left < before:
                taken_at = trio.current_time()
                self._on_taken()
            elif trio.current_time() - taken_at >= SEND_SECONDS:
                raise trio.TooSlowError

    def close(self) -> None:
        """Close once all that waits is sent, or after CLOSE_SECONDS."""
        self._closing = True
        self.outbox.close()
        self._changed.set()
        self.scope.deadline = min(self.scope.deadline, trio.current_time() + CLOSE_SECONDS)

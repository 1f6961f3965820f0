"""One TLS connection with a peer and what waits to be sent on it.

Invariants:
- The first frame, the hello, leaves first; the frames of one series, and those that aren't urgent, keep their order.
- Short urgent frames wait for no more than what has begun to leave.
- A connection ends by slowness only when the peer takes nothing at all for SEND_SECONDS.
"""

from __future__ import annotations

import ssl
from collections import deque
from collections.abc import Callable
from typing import Final

import trio

from everwrite.server.peers.effects import SendFrame
from everwrite.server.util.tls_socket import TlsSocket

__all__ = ["CLOSE_SECONDS", "CONNECTION_ERRORS", "PeerConnection"]

WRITE_BYTES: Final = 256 << 10
OUTBOX_BYTES_MAX: Final = 8 << 20
SHORT_BYTES: Final = 16 << 10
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
        self.outbox_bytes = 0
        self.resume = False
        self.waits = False  # for the peer to send something
        self.scope = trio.CancelScope()
        self._on_taken = on_taken
        self._urgent: deque[bytes] = deque()
        # What takes turns: long series, and under None all that isn't urgent. None of them is empty.
        self._queues: dict[int | None, deque[bytes]] = {}
        self._begun = memoryview(b"")  # what is left of frames that are partly sent
        self._greeted = False  # the hello is on its way
        self._closing = False
        self._changed = trio.Event()
        self._drained = trio.Event()
        self._failure: Exception | None = None  # of sending

    def send(self, frame: SendFrame) -> None:
        """Queue a frame; `pump` sends it."""
        data, series = frame.data, frame.series
        if not frame.urgent or not self._greeted:
            self._queues.setdefault(None, deque()).append(data)
        elif series is not None and (series in self._queues or len(data) > SHORT_BYTES):
            self._queues.setdefault(series, deque()).append(data)
        else:
            self._urgent.append(data)
        self.outbox_bytes += len(data)

    def pump(self) -> None:
        """Send what the socket takes now; `write` is woken for the rest."""
        try:
            while not self.tls.waiting and (self._begun or self._urgent or self._queues):
                if not self._begun:
                    self._begun = self._take()
                piece, self._begun = self._begun[:WRITE_BYTES], self._begun[WRITE_BYTES:]
                self.tls.write(piece)
                self.outbox_bytes -= len(piece)
        except CONNECTION_ERRORS as error:
            self._failure = error
        if self._failure is not None or self.tls.waiting:
            self._changed.set()

    def _take(self) -> memoryview:
        """Take out the next frames to send: WRITE_BYTES of them, or one."""
        pieces: list[bytes] = []
        size = 0
        while self._urgent or self._queues:
            series = None if self._urgent else next(iter(self._queues))
            waiting = self._urgent or self._queues[series]
            if pieces and size + len(waiting[0]) > WRITE_BYTES:
                break
            pieces.append(waiting.popleft())
            size += len(pieces[-1])
            if waiting is not self._urgent and (not waiting or not self._closing):
                del self._queues[series]
                if waiting:
                    self._queues[series] = waiting  # behind the others
        self._greeted = True
        return memoryview(pieces[0] if len(pieces) == 1 else b"".join(pieces))

    @property
    def full(self) -> bool:
        """Whether more than OUTBOX_BYTES_MAX waits besides the longest frame or series.

        That one doesn't count: the peer's heartbeats and questions are to be heard while a large value goes to it.
        """
        if self.outbox_bytes <= OUTBOX_BYTES_MAX:
            return False
        sizes = [len(self._begun), *map(len, self._queues.get(None, ()))]
        sizes += [sum(map(len, frames)) for series, frames in self._queues.items() if series is not None]
        return self.outbox_bytes - max(sizes) > OUTBOX_BYTES_MAX

    async def room(self) -> None:
        """Wait while it is `full`."""
        while self.full:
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
        if (last := self._queues.pop(None, None)) is not None:
            self._queues[None] = last  # it ends with the goodbye
        self._changed.set()
        self.scope.deadline = min(self.scope.deadline, trio.current_time() + CLOSE_SECONDS)

"""One TLS connection with a peer: moves the frames of its `Outbox` to the socket.

Invariant: a connection ends by slowness only when the peer takes nothing at all for SEND_SECONDS. A busy node of
the region defers that.
"""

cimport cython

from everwrite.server.replication.protocol.wire.outbox cimport Outbox

import trio

__all__ = ["CLOSE_SECONDS", "CONNECTION_ERRORS", "PeerConnection"]

SEND_SECONDS = 10.0
LOOK_SECONDS = 0.25  # how often to look whether a slow peer takes anything
CLOSE_SECONDS = 2.0

# What reading from or writing to a connection may raise because of the other side or the network.
CONNECTION_ERRORS = (trio.BrokenResourceError, trio.ClosedResourceError, OSError)  # `ssl.SSLError` is one


@cython.final
cdef class PeerConnection:
    """A TLS connection with a peer.

    `on_taken` is called now and then while the peer takes what had to wait for it. `reader` is the `Pump`.
    """

    def __init__(self, number, tls, on_taken, reader):
        self.number = number
        self.tls = tls
        self.outbox = Outbox()
        self.scope = trio.CancelScope()
        self._on_taken, self._reader = on_taken, reader
        self._changed = trio.Event()
        self._input_ended = trio.Event()

    cdef bint send(self, frame) except -1:
        """Write a `SendFrame` at once if nothing is ahead of it. Returns False if it is queued instead, for `pump`."""
        data = frame.data
        if self.tls.waiting or not self.outbox.bypass(len(data), frame.urgent):
            self.outbox.put(frame)
            return False
        self._write(data)
        return True

    cpdef pump(self, double now):
        """Send what the outbox releases and the socket takes now; `write` is woken for the rest."""
        while self.outbox.size and self._failure is None and not self.tls.waiting and (piece := self.outbox.take(now)):
            self._write(piece)

    cdef _write(self, data):
        try:
            self.tls.write(data)
        except CONNECTION_ERRORS as error:
            self._failure = error
        if self._failure is not None or self.tls.waiting:
            self._changed.set()

    def end_input(self, error=None):
        """Nothing more is read: the peer has closed the connection, or reading has raised `error`."""
        self._input_error = error
        self._input_ended.set()

    async def wait_input_end(self):
        """Return why nothing more is read, or raise what `end_input` was given."""
        await self._input_ended.wait()
        if self._input_error is not None:
            raise self._input_error
        return "the peer has closed it"

    async def write(self):
        """Send what the socket doesn't take at once, until `close`; why it has ended."""
        while True:
            await self._flush()
            self.pump(trio.current_time())
            if self.suspended and not self.outbox.is_full():
                self._reader.start_reading(self)
            if self._failure is not None:
                raise self._failure
            if self.tls.waiting:
                continue
            if self._closing:
                self._reader.stop_reading(self)
                with trio.fail_after(CLOSE_SECONDS):
                    await self.tls.aclose()
                return "closed"
            self._changed = trio.Event()
            await self._changed.wait()

    async def _flush(self):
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
            elif (overdue := trio.current_time() - taken_at - SEND_SECONDS) >= 0:
                if not self._reader.watchdog.defers(overdue):
                    raise trio.TooSlowError

    def close(self):
        """Close once all that waits is sent, or after CLOSE_SECONDS."""
        self._closing = True
        self.outbox.close()
        self._changed.set()
        self.scope.deadline = min(self.scope.deadline, trio.current_time() + CLOSE_SECONDS)

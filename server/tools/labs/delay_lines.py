"""Copies bytes between sockets with a delay.

A large lab has about a thousand connections. One task serves them all from its own poller, because a trio task for each
direction costs more per message than the nodes spend on it.
"""

import heapq
import itertools
import math
import os
import select
import socket
import time
from collections import deque
from collections.abc import Callable
from typing import Final

import trio

__all__ = ["DelayLine", "Switch"]

CHUNK_BYTES: Final = 1 << 16
# At a delay of 90 ms this still passes 350 MB a second: more than one node can write.
IN_FLIGHT_BYTES_MAX: Final = 32 << 20
# The switch returns to trio after so long without an event, and after so long in any case.
LINGER_SECONDS: Final = 0.001
TURN_SECONDS: Final = 0.02
_HUNG_UP: Final = select.EPOLLRDHUP | select.EPOLLHUP | select.EPOLLERR


class DelayLine:
    """One direction of a connection, between two non-blocking sockets. Times are seconds of the caller's clock.

    `on_end` is called once `ended` or `broken` is set. While `held`, nothing is delivered.
    Invariants: bytes leave in the order in which they came; no more than `bytes_max` and one chunk are in flight.
    """

    def __init__(
        self,
        source: socket.socket,
        sink: socket.socket,
        delay_seconds: float,
        on_end: Callable[[], object],
        bytes_max: int = IN_FLIGHT_BYTES_MAX,
    ) -> None:
        self.source = source
        self.in_flight_bytes = self.carried_bytes = 0
        self.held = self.ended = self.broken = False
        # The caller sets these when the source has input, the source has hung up, and the sink has room.
        self.readable, self.hung_up, self.writable = True, False, True
        self._sink, self._delay_seconds, self._on_end, self._bytes_max = sink, delay_seconds, on_end, bytes_max
        self._queue: deque[tuple[float, bytes | None]] = deque()  # empty: the end of the stream; None: a reset
        self._drained = False

    def step(self, now: float) -> float:
        """Read a chunk, and deliver what is due. Returns when to call again; infinite: after a socket's event."""
        if self._can_read():
            self._read(now)
        due = self._deliver(now)
        return now if self._can_read() else due

    def _can_read(self) -> bool:
        return self.readable and not self._drained and self.in_flight_bytes < (1 if self.held else self._bytes_max)

    def _read(self, now: float) -> None:
        try:
            data = self.source.recv(CHUNK_BYTES)
        except BlockingIOError:
            self.readable = False
            return
        except OSError:
            data = None
        self._queue.append((now + self._delay_seconds, data))
        if data:
            self.in_flight_bytes += len(data)
            self.readable = self.hung_up or len(data) == CHUNK_BYTES
        else:
            self._drained = True

    def _deliver(self, now: float) -> float:
        queue = self._queue
        while queue and self.writable and not self.held:
            due, data = queue[0]
            if due > now:
                return due
            try:
                if not data:
                    if data is not None:
                        self._sink.shutdown(socket.SHUT_WR)
                    self._end(broken=data is None)
                    break
                sent = self._sink.send(data)
            except BlockingIOError:
                self.writable = False
            except OSError:
                self._end(broken=True)
            else:
                self.in_flight_bytes -= sent
                self.carried_bytes += sent
                queue.popleft()
                if sent < len(data):
                    queue.appendleft((due, data[sent:]))
        return math.inf

    def _end(self, *, broken: bool) -> None:
        self.ended, self.broken, self._drained = not broken, broken, True
        self._queue.clear()
        self._on_end()


class Switch:
    """Drives the delay lines of one trio run."""

    def __init__(self) -> None:
        # The timeouts of epoll are up to a millisecond late: much, beside what a node adds to a round trip.
        self._timer, self._timer_at = os.timerfd_create(time.CLOCK_MONOTONIC, flags=os.TFD_NONBLOCK), math.inf
        self._poller = select.epoll()
        self._poller.register(self._timer, select.EPOLLIN | select.EPOLLET)
        self._ends: dict[int, tuple[DelayLine, DelayLine]] = {}  # by socket: the lines from it and to it
        self._listeners: dict[int, Callable[[], object]] = {}
        self._due: dict[DelayLine, float] = {}
        self._heap: list[tuple[float, int, DelayLine]] = []
        self._order = itertools.count()

    @staticmethod
    def current() -> Switch:
        """The switch of this trio run; it ends with the run. Raises OSError."""
        if (switch := _current.get()) is None:
            _current.set(switch := Switch())
            trio.lowlevel.spawn_system_task(switch._run)
        return switch

    def listen(self, listener: socket.socket, accept: Callable[[], object]) -> None:
        """Call `accept` when connections arrive, until `stop_listening`. It has to take all that wait."""
        self._listeners[listener.fileno()] = accept
        self._poller.register(listener, select.EPOLLIN | select.EPOLLET)

    def stop_listening(self, listener: socket.socket) -> None:
        """Forget a listener, before it is closed."""
        del self._listeners[listener.fileno()]
        self._poller.unregister(listener)

    def connect(self, there: DelayLine, back: DelayLine) -> None:
        """Drive both directions of a connection."""
        for ends in ((there, back), (back, there)):
            self._ends[ends[0].source.fileno()] = ends
            self._poller.register(ends[0].source, select.EPOLLIN | select.EPOLLOUT | select.EPOLLRDHUP | select.EPOLLET)

    def disconnect(self, line: DelayLine) -> None:
        """Stop driving a line, before its source is closed."""
        line.held, line.readable = True, False
        del self._ends[line.source.fileno()]
        self._due.pop(line, None)
        self._poller.unregister(line.source)

    def release(self, line: DelayLine) -> None:
        """Let a line that was held deliver again."""
        line.held = False
        self._step(line, time.monotonic())
        self._set_timer()

    async def _run(self) -> None:
        try:
            while True:
                await trio.lowlevel.wait_readable(self._poller)
                until = time.monotonic() + TURN_SECONDS
                while time.monotonic() < until and (events := self._poller.poll(LINGER_SECONDS)):
                    self._serve(events)
        finally:
            self._poller.close()
            os.close(self._timer)

    def _serve(self, events: list[tuple[int, int]]) -> None:
        for descriptor, flags in events:
            if descriptor == self._timer:
                self._timer_at = math.inf
            if (ends := self._ends.get(descriptor)) is None:
                continue
            outgoing, incoming = ends
            outgoing.readable, outgoing.hung_up = True, bool(flags & _HUNG_UP)
            self._step(outgoing, time.monotonic())
            if not incoming.writable:
                incoming.writable = True
                self._step(incoming, time.monotonic())
        heap, now = self._heap, time.monotonic()
        while heap and heap[0][0] < now:
            due, _, line = heapq.heappop(heap)
            if self._due.get(line) == due:
                del self._due[line]
                self._step(line, time.monotonic())
        # Last, as a new connection may reuse the descriptor of one that has ended above.
        for descriptor, _ in events:
            if descriptor in self._listeners:
                self._listeners[descriptor]()
        self._set_timer()

    def _step(self, line: DelayLine, now: float) -> None:
        if (due := line.step(now)) < self._due.get(line, math.inf):
            self._due[line] = due
            heapq.heappush(self._heap, (due, next(self._order), line))

    def _set_timer(self) -> None:
        if self._heap and self._heap[0][0] != self._timer_at:
            self._timer_at = self._heap[0][0]
            os.timerfd_settime(self._timer, flags=os.TFD_TIMER_ABSTIME, initial=self._timer_at + 1e-6)


_current: Final = trio.lowlevel.RunVar[Switch | None]("switch", None)

"""Links between the nodes of a lab: TCP forwarding with the delay of a wide area network, and partitions.

Each ordered pair of nodes has a `Link` with a listener of its own on loopback. Bytes arrive in order, half the
round trip after they were sent; bandwidth is not limited, but what is on its way is bounded, so that a receiver
that stops reading stops the sender.

A link that is cut behaves like a partition: nothing passes in either direction, not even the end of a connection,
and what was on its way is lost. New connections are left in the listener's queue, where they hear nothing. `heal`
resets all of these, so that both ends notice and connect afresh.
"""

import contextlib
import socket
import struct
from collections.abc import Callable, Iterator
from functools import partial

import msgspec
import trio

from everwrite.server.tools.labs.delay_lines import DelayLine, Switch

__all__ = ["Link", "LinkStatistics"]

BACKLOG = 128


def _reset(sock: socket.socket) -> None:
    """Close with RST: the other end learns at once that the connection is gone."""
    with contextlib.suppress(OSError):
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    sock.close()


class LinkStatistics(msgspec.Struct, frozen=True):
    """Counters of a link, for people who debug a lab."""

    connections: int
    in_flight_bytes: int
    cut: bool
    carried_bytes: int


class Link:
    """The way on which `source` reaches the peer port of `target`. Names are of nodes."""

    def __init__(self, source: str, target: str, target_port: int, delay_seconds: float) -> None:
        self.source = source
        self.target = target
        self.delay_seconds = delay_seconds  # one way
        self.is_cut = False
        self._target_port = target_port
        self._listener = socket.socket()
        # The queue of connections belongs to the link: while it is cut, nobody accepts.
        self._listener.bind(("127.0.0.1", 0))
        self._listener.listen(BACKLOG)
        self._listener.setblocking(False)
        self.port: int = self._listener.getsockname()[1]
        self._connections: dict[socket.socket, dict[str, DelayLine]] = {}  # the lines by the node that sends on them
        self._muted: set[str] = set()
        self._carried_bytes = 0  # by connections that have ended

    def statistics(self) -> LinkStatistics:
        """What is going on at the moment."""
        lines = self._lines()
        carried = self._carried_bytes + sum(line.carried_bytes for line in lines)
        return LinkStatistics(len(self._connections), sum(line.in_flight_bytes for line in lines), self.is_cut, carried)

    def mute(self, sender: str) -> None:
        """Hold back what one of the two nodes sends until `heal`, as TCP does while one direction loses packets."""
        self._muted.add(sender)
        for lines in self._connections.values():
            lines[sender].held = True

    def cut(self) -> None:
        """From now on nothing passes. Idempotent."""
        self.is_cut = True
        for line in self._lines():
            line.held = True

    def heal(self) -> None:
        """Reset what was connected or tried to connect during the cut, and let new connections pass. Idempotent."""
        self._muted.clear()
        if self.is_cut:
            self.is_cut = False
            self._reset_all()
        for line in self._lines():
            if line.source.fileno() >= 0:  # the other direction may just have ended the connection
                Switch.current().release(line)

    async def run(self) -> None:
        """Serve until cancelled; then every connection is reset."""
        with self._listener:
            Switch.current().listen(self._listener, self._accept)
            try:
                await trio.sleep_forever()
            finally:
                Switch.current().stop_listening(self._listener)
                self._reset_all()

    def _lines(self) -> list[DelayLine]:
        return [line for lines in self._connections.values() for line in lines.values()]

    def _waiting(self) -> Iterator[socket.socket]:
        # Without a free descriptor, the rest waits until the node dials again.
        with contextlib.suppress(OSError):
            while True:
                yield self._listener.accept()[0]

    def _accept(self) -> None:
        for near in () if self.is_cut else self._waiting():
            try:
                far = socket.socket()
            except OSError:
                _reset(near)
                continue
            lines = self._connections[near] = {}
            for sender, source, sink in ((self.source, near, far), (self.target, far, near)):
                source.setblocking(False)
                source.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                lines[sender] = DelayLine(source, sink, self.delay_seconds, partial(self._check_end, near))
                lines[sender].held = sender in self._muted
            # A refusal shows when the socket is read, and reaches the source as a reset.
            far.connect_ex(("127.0.0.1", self._target_port))
            Switch.current().connect(*lines.values())

    def _check_end(self, near: socket.socket) -> None:
        lines = self._connections[near].values()
        if any(line.broken for line in lines):
            self._end(near, _reset)
        elif all(line.ended for line in lines):
            self._end(near, socket.socket.close)

    def _reset_all(self) -> None:
        for near in list(self._connections):
            self._end(near, _reset)
        for near in self._waiting():
            _reset(near)

    def _end(self, near: socket.socket, close: Callable[[socket.socket], None]) -> None:
        for line in self._connections.pop(near).values():
            self._carried_bytes += line.carried_bytes
            Switch.current().disconnect(line)
            close(line.source)

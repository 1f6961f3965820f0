"""Links between the nodes of a lab: TCP forwarding with the delay of a wide area network, and partitions.

Each ordered pair of nodes has a `Link` with a listener of its own on loopback. Bytes arrive in order, half the
round trip after they were sent; bandwidth is not limited, but what is on its way is bounded, so that a receiver
that stops reading stops the sender.

A link that is cut behaves like a partition: nothing passes in either direction, not even the end of a connection,
and what was on its way is lost. New connections are left in the listener's queue, where they hear nothing. `heal`
resets all of these, so that both ends notice and connect afresh.
"""

from __future__ import annotations

import contextlib
import errno
import socket
import struct

import msgspec
import trio

from everwrite.server.tools.labs.delay_lines import DelayLine, Switch

__all__ = ["Link", "LinkStatistics"]

BACKLOG = 128
# The caller gave up while it waited, or the machine is out of something for the moment.
_ACCEPT_AGAIN = {errno.ECONNABORTED, errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM}


def _reset(sock: socket.socket) -> None:
    """Close with RST: the other end learns at once that the connection is gone."""
    with contextlib.suppress(OSError):
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    sock.close()


class _Connection:
    """One connection through a link. `lines` are by the node that sends on them."""

    def __init__(self, near: socket.socket) -> None:
        self.sockets = [near]
        self.lines: dict[str, DelayLine] = {}
        self.scope = trio.CancelScope()
        self.healed: trio.Event | None = None  # set by a cut: the sockets stay open until then

    @property
    def ended_well(self) -> bool:
        return bool(self.lines) and all(line.ended for line in self.lines.values())

    def check_end(self) -> None:
        if self.ended_well or any(line.broken for line in self.lines.values()):
            self.scope.cancel()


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
        self._connections: set[_Connection] = set()
        self._muted: set[str] = set()
        self._carried_bytes = 0  # by connections that have ended
        self._healed = trio.Event()
        self._accepting = trio.CancelScope()

    def statistics(self) -> LinkStatistics:
        """What is going on at the moment."""
        lines = [line for connection in self._connections for line in connection.lines.values()]
        carried = self._carried_bytes + sum(line.carried_bytes for line in lines)
        return LinkStatistics(len(self._connections), sum(line.in_flight_bytes for line in lines), self.is_cut, carried)

    def mute(self, sender: str) -> None:
        """Hold back what one of the two nodes sends until `heal`, as TCP does while one direction loses packets."""
        self._muted.add(sender)
        for connection in self._connections:
            if sender in connection.lines:
                connection.lines[sender].held = True

    def cut(self) -> None:
        """From now on nothing passes. Idempotent."""
        if self.is_cut:
            return
        self.is_cut = True
        self._healed = trio.Event()
        self._accepting.cancel()
        for connection in self._connections:
            connection.healed = connection.healed or self._healed
            connection.scope.cancel()
            for line in connection.lines.values():
                line.held = True

    def heal(self) -> None:
        """Reset what was connected or tried to connect during the cut, and let new connections pass. Idempotent."""
        self._muted.clear()
        for connection in self._connections:
            for line in connection.lines.values() if connection.healed is None else ():
                Switch.current().release(line)
        if not self.is_cut:
            return
        self.is_cut = False
        while True:
            try:
                waiting, _ = self._listener.accept()
            except BlockingIOError:
                break
            except OSError:
                continue
            _reset(waiting)
        self._healed.set()

    async def run(self) -> None:
        """Serve until cancelled; then every connection is reset."""
        listener = trio.socket.from_stdlib_socket(self._listener)
        try:
            async with trio.open_nursery() as nursery:
                while True:
                    while self.is_cut:
                        await self._healed.wait()
                    with trio.CancelScope() as self._accepting:
                        nursery.start_soon(self._serve, self._admit(await self._accept(listener)))
        finally:
            listener.close()

    async def _accept(self, listener: trio.socket.SocketType) -> trio.socket.SocketType:
        while True:
            try:
                return (await listener.accept())[0]
            except OSError as error:
                if error.errno not in _ACCEPT_AGAIN:
                    raise
                await trio.sleep(0.1)

    def _admit(self, near: trio.socket.SocketType) -> _Connection:
        connection = _Connection(_detached(near))
        connection.healed = self._healed if self.is_cut else None
        self._connections.add(connection)
        return connection

    async def _serve(self, connection: _Connection) -> None:
        try:
            # If the target was never there, the source learns it by a reset.
            with connection.scope, contextlib.suppress(OSError):
                if connection.healed is None:
                    await self._carry(connection)
            if connection.healed is not None:
                await connection.healed.wait()
        finally:
            self._connections.discard(connection)
            self._carried_bytes += sum(line.carried_bytes for line in connection.lines.values())
            for sock in connection.sockets:
                sock.close() if connection.ended_well else _reset(sock)

    async def _carry(self, connection: _Connection) -> None:
        connection.sockets.append(_detached((await self._dial()).socket))
        near, far = connection.sockets
        for sender, source, sink in ((self.source, near, far), (self.target, far, near)):
            line = connection.lines[sender] = DelayLine(source, sink, self.delay_seconds, connection.check_end)
            line.held = sender in self._muted or connection.healed is not None
        with Switch.current().connected(*connection.lines.values()):
            await trio.sleep_forever()

    async def _dial(self) -> trio.SocketStream:
        try:
            return await trio.open_tcp_stream("127.0.0.1", self._target_port)
        except OSError:
            await trio.sleep(2 * self.delay_seconds)  # a refusal takes a round trip
            raise


def _detached(sock: trio.socket.SocketType) -> socket.socket:
    plain = socket.socket(fileno=sock.detach())
    plain.setblocking(False)
    plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return plain

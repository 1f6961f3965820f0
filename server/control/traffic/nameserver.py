"""A name server that sends clients to regions that are there: the shell of dns/zone.py."""

import errno
import logging
import socket
from contextlib import suppress
from random import Random
from typing import Final

import trio

from everwrite.errors import PortInUseError, StorageError
from everwrite.server.common.dns.cache import KeptReplies, client_address
from everwrite.server.common.dns.datagrams import Datagrams
from everwrite.server.common.dns.message import SERVFAIL, refusal
from everwrite.server.common.dns.zone import Zone
from everwrite.server.common.util import accepting
from everwrite.server.common.util.fair_shares import ConnectionLimit, OnOveruse, ignore_overuse

__all__ = ["NameServer"]

logger = logging.getLogger("everwrite.dns")

IDLE_SECONDS: Final = 10.0
PORTS_TRIED: Final = 20
CONNECTIONS_MAX: Final = 200
# What the queries that have come may take of a turn of the loop; some are answered between looks at the clock.
# A fixed number of them would be too few where others take long, as on a busy node: resolvers would give up.
TURN_SECONDS: Final = 0.005
# A turn of the loop takes as much of the processor as some answers: where nobody else needs it, the next query is
# waited for within the turn, for so long.
PAUSE_MICROSECONDS: Final = 50
# Here they wait for their turn. The system may give less; with much more, those who ask would have given up before.
RECEIVE_BYTES: Final = 1 << 20


class NameServer:
    """Answers for a zone over UDP and TCP.

    `alone`: hardly anything else is done in this process, so that nobody minds when its loop stands still for a moment.
    """

    def __init__(
        self, zone: Zone, random: Random | None = None, *, alone: bool = False, on_overuse: OnOveruse = ignore_overuse
    ) -> None:
        self.zone = zone
        self._alone = alone
        self._random = random or Random()
        self._kept = KeptReplies(zone, self._random)
        self._connections = ConnectionLimit("DNS connections", CONNECTIONS_MAX, on_overuse)
        self._sockets: tuple[socket.socket, trio.socket.SocketType] | None = None

    def listen(self, host: str, port: int) -> int:
        """Take a port, for UDP and TCP; 0 lets the system choose. Raises PortInUseError, StorageError."""
        self._sockets = _open(host, port)
        bound: int = self._sockets[0].getsockname()[1]
        return bound

    def close(self) -> None:
        """Give the port back."""
        for each in self._sockets or ():
            each.close()

    async def run(self) -> None:
        """Serve on the port that was taken, until cancelled."""
        assert self._sockets is not None, "listen comes first"
        packets, listener = self._sockets
        with packets, listener:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._serve_packets, packets)
                nursery.start_soon(accepting.serve, self._serve_stream, [trio.SocketListener(listener)])

    # -- queries ----------------------------------------------------------------------------------

    def _answer(self, query: bytes, host: str | bytes, *, udp: bool) -> bytes | None:
        try:
            return self.zone.answer(query, client_address(host), self._random, udp=udp)
        except Exception:
            # A defect: others are to get their answers all the same.
            logger.exception("a query can't be answered: %s [event=query_failed]", query.hex())
            return refusal(query, SERVFAIL)

    async def _serve_packets(self, sock: socket.socket) -> None:
        packets = Datagrams(sock)
        while True:
            await trio.lowlevel.wait_readable(sock)
            pause_at = trio.current_time() + TURN_SECONDS
            while self._answer_packets(packets) or (self._alone and packets.pause(PAUSE_MICROSECONDS)):
                if trio.current_time() >= pause_at:
                    break

    def _answer_packets(self, packets: Datagrams) -> bool:
        """Answer some queries that have come; whether there may be more."""
        more = packets.receive()
        for number in self._kept.answer_packets(packets):
            reply = self._answer(packets.query(number), packets.address(number), udp=True)
            if reply is not None:
                packets.answer(number, reply)
        packets.send()
        return more

    async def _serve_stream(self, stream: trio.SocketStream) -> None:
        held = b""
        with self._connections.hold(stream.socket), suppress(trio.BrokenResourceError, trio.TooSlowError, OSError):
            host = stream.socket.getpeername()[0]
            while True:
                with trio.fail_after(IDLE_SECONDS):
                    while len(held) < 2 or len(held) < 2 + int.from_bytes(held[:2]):
                        piece = await stream.receive_some(65536)
                        if not piece:
                            return
                        held += piece
                    end = 2 + int.from_bytes(held[:2])
                    reply = self._answer(held[2:end], host, udp=False)
                    held = held[end:]
                    if reply is None:
                        return
                    await stream.send_all(len(reply).to_bytes(2) + reply)


def _open(host: str, port: int) -> tuple[socket.socket, trio.socket.SocketType]:
    """Sockets for packets and connections on one port; 0 lets the system choose."""
    for _ in range(0 if port else PORTS_TRIED):
        # The system chooses one that is free for packets, and perhaps only for these.
        with suppress(PortInUseError):
            return _open_both(host, port)
    return _open_both(host, port)


def _open_both(host: str, port: int) -> tuple[socket.socket, trio.socket.SocketType]:
    opened: list[socket.socket] = []
    try:
        family, _, _, _, address = socket.getaddrinfo(host, port, type=socket.SOCK_DGRAM)[0]
        for kind in (socket.SOCK_DGRAM, socket.SOCK_STREAM):
            opened.append(sock := socket.socket(family, kind))
            if kind is socket.SOCK_STREAM:
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            else:
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, RECEIVE_BYTES)
            sock.bind((address[0], opened[0].getsockname()[1] if len(opened) > 1 else port))
            sock.setblocking(False)
        opened[1].listen(128)
    except OSError as error:
        for sock in opened:
            sock.close()
        if error.errno == errno.EADDRINUSE:
            raise PortInUseError(f"something listens on port {port} of {host} already: choose another one") from error
        raise StorageError(f"can't listen on {host}, port {port}: {error.strerror or error}") from error
    return opened[0], trio.socket.from_stdlib_socket(opened[1])

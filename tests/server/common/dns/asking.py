"""Queries through the reply cache, over loopback sockets."""

import socket
from collections.abc import Iterator
from contextlib import contextmanager
from random import Random

from everwrite.server.common.dns.cache import KeptReplies, client_address
from everwrite.server.common.dns.datagrams import Datagrams
from everwrite.server.common.dns.zone import Zone
from tests.support import has_ipv6

HOSTS = ["127.0.0.1", "127.0.0.2", *(["::1"] if has_ipv6() else [])]


class Asking:
    """Sends packets to a socket, and answers them."""

    def __init__(self, zone: Zone, server: socket.socket, clients: dict[str, socket.socket]) -> None:
        random = Random(1)
        self.kept = KeptReplies(zone, random)
        self.left = 0
        self._zone = zone
        self._random = random
        self._server = server
        self._packets = Datagrams(server)
        self._clients = clients

    def ask(self, query: bytes, host: str = HOSTS[0]) -> bytes | None:
        """The reply, None if there is none."""
        client, port = self._clients[host], self._server.getsockname()[1]
        client.sendto(query, ("::1" if ":" in host else "127.0.0.1", port))
        self._packets.receive()
        for number in self.kept.answer_packets(self._packets):
            self.left += 1
            sender = client_address(self._packets.address(number))
            reply = self._zone.answer(self._packets.query(number), sender, self._random)
            if reply is not None:
                self._packets.answer(number, reply)
        self._packets.send()
        try:
            return client.recv(4096)
        except BlockingIOError:
            return None


@contextmanager
def asking(zone: Zone) -> Iterator[Asking]:
    """By IPv4 and IPv6 on one socket, which sees the former as mapped addresses; only by IPv4 if there is no other."""
    with socket.socket(socket.AF_INET6 if "::1" in HOSTS else socket.AF_INET, socket.SOCK_DGRAM) as server:
        if server.family == socket.AF_INET6:
            server.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        server.bind(("", 0))
        clients = {}
        for host in HOSTS:
            clients[host] = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_DGRAM)
            clients[host].bind((host, 0))
            clients[host].setblocking(False)
        try:
            yield Asking(zone, server, clients)
        finally:
            for client in clients.values():
                client.close()

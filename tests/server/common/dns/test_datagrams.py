"""Many packets at a time: each gets its own answer, whatever others send, and nothing is waited for."""

from __future__ import annotations

import socket
import struct
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from everwrite.server.common.dns.datagrams import Datagrams
from tests.support import has_ipv6

Opened = Callable[..., socket.socket]
AT_ONCE = 16


@pytest.fixture
def opened() -> Iterator[Opened]:
    """Sockets for packets that have an address, and are closed in the end."""
    with ExitStack() as stack:

        def make(address: str = "127.0.0.1", family: int = socket.AF_INET) -> socket.socket:
            sock = stack.enter_context(socket.socket(family, socket.SOCK_DGRAM))
            sock.bind(address if family == socket.AF_UNIX else (address, 0))
            sock.settimeout(10)
            return sock

        yield make


def echo(packets: Datagrams) -> list[bytes]:
    """Answer each packet with itself; what they were."""
    queries = [packets.query(number) for number in range(packets.count)]
    for number, query in enumerate(queries):
        packets.answer(number, b"re: " + query)
    packets.send()
    return queries


def waiting(client: socket.socket) -> int:
    """How many packets a client has got; it takes them."""
    count = 0
    client.setblocking(False)
    with suppress(BlockingIOError):
        while client.recv(4096):
            count += 1
    client.settimeout(10)
    return count


@pytest.mark.parametrize(
    ("family", "host", "address"),
    [
        (socket.AF_INET, "127.0.0.1", b"\x7f\0\0\1"),
        pytest.param(
            socket.AF_INET6, "::1", bytes(15) + b"\1", marks=pytest.mark.skipif(not has_ipv6(), reason="needs IPv6")
        ),
    ],
)
def test_each_gets_its_own_answer(opened: Opened, family: int, host: str, address: bytes) -> None:
    server = opened(host, family)
    packets, clients = Datagrams(server), [opened(host, family) for _ in range(AT_ONCE + 3)]
    assert (packets.receive(), packets.count) == (False, 0)
    for number, client in enumerate(clients):
        client.sendto(b"%d" % number * number, server.getsockname())
    assert packets.receive()
    assert packets.address(0) == address
    assert echo(packets) == [b"%d" % number * number for number in range(AT_ONCE)]
    assert (packets.receive(), packets.count) == (False, 3)
    echo(packets)
    for number, client in enumerate(clients):
        assert client.recvfrom(4096) == (b"re: " + b"%d" % number * number, server.getsockname())


@pytest.mark.parametrize(
    "wildcard", ["0.0.0.0", pytest.param("::", marks=pytest.mark.skipif(not has_ipv6(), reason="needs IPv6"))]
)
def test_a_wildcard_socket_replies_from_the_queried_address(opened: Opened, wildcard: str) -> None:
    server, client = opened(wildcard, socket.AF_INET6 if wildcard == "::" else socket.AF_INET), opened()
    targets = [(f"127.0.0.{number}", server.getsockname()[1]) for number in range(1, 5)]
    # The first query is queued before the socket option is set.
    client.sendto(b"early", targets[2])
    packets = Datagrams(server)
    packets.receive()
    echo(packets)
    assert client.recvfrom(99) == (b"re: early", targets[2])
    for target in targets:
        client.sendto(b"query", target)
    packets.receive()
    for number in (3, 0, 1):
        packets.answer(number, b"%d" % number)
    packets.send()
    assert [client.recvfrom(99) for _ in range(3)] == [(b"%d" % number, targets[number]) for number in (3, 0, 1)]


def test_what_is_too_long_is_cut(opened: Opened) -> None:
    server, client = opened(), opened()
    packets = Datagrams(server)
    for query in (b"a" * 65000, b"", b"b"):
        client.sendto(query, server.getsockname())
    packets.receive()
    assert [packets.query(number) for number in range(packets.count)] == [b"a" * 4096, b"", b"b"]
    for wrong in (-1, 3):
        with pytest.raises(IndexError):
            packets.query(wrong)
    with pytest.raises(ValueError, match="no room"):
        packets.answer(0, bytes(4097))
    for _ in range(AT_ONCE):
        packets.answer(2, b"c")
    with pytest.raises(ValueError, match="no room"):
        packets.answer(2, b"c")


def test_who_has_gone_takes_no_answers_from_others(opened: Opened) -> None:
    server = opened()
    # Linux tells of it only who asks for that; elsewhere it is the next call that fails.
    server.setsockopt(socket.IPPROTO_IP, 11, 1)  # IP_RECVERR
    packets = Datagrams(server)
    for _ in range(3):
        clients = [opened() for _ in range(AT_ONCE)]
        for client in clients:
            client.sendto(b"query", server.getsockname())
        nowhere = clients[1].getsockname()
        for client in clients[1::2]:
            client.close()
        # The error of an earlier answer may come back at any call.
        server.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
        server.sendto(b"", nowhere)
        assert packets.receive()
        server.sendto(b"", nowhere)
        assert len(echo(packets)) == AT_ONCE
        assert [client.recv(99) for client in clients[::2]] == [b"re: query"] * (AT_ONCE // 2)


def test_answers_that_the_system_does_not_take_are_lost(opened: Opened, tmp_path: Path) -> None:
    """Unix sockets are full when nobody reads, and refuse at once who has gone."""
    server, client, gone = (opened(str(tmp_path / name), socket.AF_UNIX) for name in ("server", "client", "gone"))
    server.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1)  # the least that there is
    packets = Datagrams(server)
    for _ in range(2):
        for number in range(8):
            client.sendto(b"%d" % number * 3000, server.getsockname())
        packets.receive()
        assert len(echo(packets)) == 8
        assert client.recv(4096) == b"re: " + b"0" * 3000
        assert waiting(client) < 7
    gone.sendto(b"1", server.getsockname())
    client.sendto(b"2", server.getsockname())
    gone.close()
    packets.receive()
    assert echo(packets) == [b"1", b"2"]
    assert client.recv(4096) == b"re: 2"


def test_a_packet_without_a_port_has_nothing_to_be_answered(opened: Opened) -> None:
    server, client = opened(), opened()
    try:
        raw = socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_UDP)
    except PermissionError:
        pytest.skip("only root may send such packets")
    packets = Datagrams(server)
    with raw:
        raw.sendto(struct.pack(">HHHH", 0, server.getsockname()[1], 13, 0) + b"query", ("127.0.0.1", 0))
    client.sendto(b"query", server.getsockname())
    packets.receive()
    assert echo(packets) == [b"", b"query"]
    assert client.recv(99) == b"re: query"


def test_it_waits_for_a_moment_when_told_to(opened: Opened) -> None:
    server, client = opened(), opened()
    packets = Datagrams(server)
    assert not packets.pause(1)
    client.sendto(b"query", server.getsockname())
    assert packets.pause(900_000)


def test_a_closed_socket_gives_and_takes_nothing(opened: Opened) -> None:
    server, client = opened(), opened()
    packets = Datagrams(server)
    client.sendto(b"query", server.getsockname())
    packets.receive()
    packets.answer(0, b"answer")
    server.close()
    packets.send()
    assert (packets.receive(), packets.count) == (False, 0)

"""The clients that exhaust the buffer budget pay for it, and nobody else."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from everwrite.server.requests.pubsub.pushes import SUBSCRIPTION_BYTES
from tests.support import eventually
from tests.support.serving import Peer, Serving, request, served

MIB = 1 << 20
BUDGET = 32 * MIB
PAGE = b"p" * 500_000


@pytest.fixture
def host(tmp_path: Path) -> Iterator[Serving]:
    with served(tmp_path, buffer_bytes_max=BUDGET) as host:
        with host.connect() as peer:
            peer.ask("SET", "page", PAGE)
        yield host


def count(host: Serving, name: str) -> int:
    return host.frontend.statistics()[name]


def stall(host: Serving, stack: ExitStack, *first: tuple[str, ...]) -> Peer:
    """A client that asks for more than the sockets hold, and reads nothing."""
    peer = stack.enter_context(host.connect())
    peer.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 16)
    for command in first:
        assert peer.ask(*command) == b"+OK\r\n"
    received = count(host, "bytes_received")
    peer.send(request("MGET", *["page"] * 6) * 4)
    eventually(lambda: count(host, "bytes_received") > received)
    return peer


@pytest.mark.slow
def test_other_clients_work_beside_stalled_ones(host: Serving):
    with ExitStack() as stack, host.connect() as other:
        stalled = [stall(host, stack, ("CLIENT", "SETNAME", "frozen")) for _ in range(24)]
        addresses = {"{}:{}".format(*peer.sock.getsockname()) for peer in stalled}
        assert other.ask("SET", "medium", bytes(200_000)) == b"+OK\r\n"
        assert [other.ask(*each) for each in (["MULTI"], ["INCR", "n"], ["EXEC"])][-1] == b"*1\r\n:1\r\n"
        assert other.ask("MGET", *["page"] * 6).count(PAGE) == 6
        assert f"evicted_clients:{count(host, 'clients_evicted')}\r\n".encode() in other.ask("INFO", "stats")
        assert count(host, "buffer_bytes") <= BUDGET
        evicted = host.frontend.client_control.take_evicted()
        assert 0 < len(evicted) == count(host, "clients_evicted") < len(stalled)
        assert {each.address for each in evicted} <= addresses
        assert {each.name for each in evicted} == {"frozen"}
        assert host.frontend.client_control.take_evicted() == []


@pytest.mark.slow
def test_no_evict_spares_a_client(host: Serving):
    with ExitStack() as stack, host.connect() as other:
        spared = [stall(host, stack, ("CLIENT", "NO-EVICT", "on"))]
        for _ in range(24):
            stall(host, stack)
            if count(host, "clients_evicted") and len(spared) == 1:
                spared.append(stall(host, stack, ("CLIENT", "NO-EVICT", "on")))
        assert other.ask("CLIENT", "LIST").count(b" flags=e ") == 2
        assert [peer.reply().count(PAGE) for peer in spared] == [6, 6]


def test_spared_clients_get_no_large_replies_beyond_the_budget(host: Serving):
    with ExitStack() as stack:
        while count(host, "buffer_bytes") <= BUDGET:
            stall(host, stack, ("CLIENT", "NO-EVICT", "on"))
        assert stall(host, stack).reply().startswith(b"-ERR the reply is too large")


def test_reset_ends_no_evict(host: Serving):
    with host.connect() as peer:
        assert peer.ask("CLIENT", "NO-EVICT", "on") == b"+OK\r\n"
        peer.ask("RESET")
        assert b" flags=N " in peer.ask("CLIENT", "INFO")


@pytest.mark.slow
def test_an_oversized_request_fails_without_closing_smaller_holders(host: Serving):
    with ExitStack() as stack, host.connect() as large:
        stalled = stall(host, stack)
        large.send(request("SET", "k", bytes(40 * MIB)))
        assert large.reply().startswith(b"-ERR the node's memory for requests is used up")
        assert count(host, "clients_evicted") == 0
        assert stalled.reply().count(PAGE) == 6


@pytest.mark.slow
def test_a_long_pipeline_is_not_refused_for_stalled_clients(host: Serving):
    key = b"k" * 1000
    with ExitStack() as stack, host.connect() as other:
        other.ask("SET", key, b"v" * 20_000)
        while count(host, "buffer_bytes") <= BUDGET // 2:
            stall(host, stack)
        other.sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 16)
        other.sock.settimeout(30)
        other.send(request("GET", key) * 500 + request("STRLEN", key) * 7000)
        assert [other.reply() for _ in range(7500)][500:] == [b":20000\r\n"] * 7000


def subscribe(peer: Peer, command: str, number: int) -> bytes:
    """Ask for a subscription of 4 KiB, and return the reply."""
    return peer.ask(*command.split(), (b"%04d" % number).ljust(4096 - SUBSCRIPTION_BYTES))


@pytest.mark.parametrize("command", ["SUBSCRIBE", "SSUBSCRIBE", "CLIENT TRACKING ON BCAST PREFIX"])
def test_a_client_that_leaks_subscriptions_is_refused_and_then_gives_way(tmp_path: Path, command: str):
    with served(tmp_path, buffer_bytes_max=MIB) as host, host.connect() as leaking, host.connect() as other:
        replies = [subscribe(leaking, command, number) for number in range(300)]
        assert 200 < sum(not reply.startswith(b"-") for reply in replies) < 256
        assert replies[-1].startswith(b"-ERR the node's memory for subscriptions is used up")
        assert not any(subscribe(other, command, number).startswith(b"-") for number in range(100))
        assert [each.address for each in host.frontend.client_control.take_evicted()] == [
            "{}:{}".format(*leaking.sock.getsockname())
        ]
        assert other.ask("RESET") == b"+RESET\r\n"
        eventually(lambda: count(host, "buffer_bytes") < MIB // 4)


def test_a_cluster_without_memory_for_channels_takes_only_known_ones(tmp_path: Path, monkeypatch):
    with served(tmp_path) as host, host.connect() as first, host.connect() as second:
        first.ask("SUBSCRIBE", "known")
        monkeypatch.setattr(type(host.pubsub.router), "is_full", True)
        assert second.ask("SUBSCRIBE", "known", "new").startswith(b"-ERR the cluster's memory for channel names")
        assert second.ask("SUBSCRIBE", "known").endswith(b"known\r\n:1\r\n")


@pytest.mark.slow
def test_subscriptions_count_once_and_only_while_they_last(tmp_path: Path):
    with served(tmp_path, buffer_bytes_max=MIB) as host, host.connect() as peer:
        for number in range(300):
            for command in ("SUBSCRIBE", "SUBSCRIBE", "UNSUBSCRIBE", "UNSUBSCRIBE"):
                assert subscribe(peer, command, number).startswith(b"*3")
        eventually(lambda: count(host, "buffer_bytes") < MIB // 4)

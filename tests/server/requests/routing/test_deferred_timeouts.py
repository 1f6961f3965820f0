"""While a node of the region is busy, commands wait beyond the request timeout."""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from everwrite.server.common.settings.consistency import Level
from everwrite.server.replication.protocol.wire.request_flags import RELAY
from everwrite.server.replication.replicator.network.watchdog import Watchdog
from tests.support.doubles.leased import BITS, PARTITIONS, Leased
from tests.support.doubles.leveled import silent
from tests.support.serving import Peer, request, ticking

TIMEOUT_SECONDS = 0.02


def outwait(node: Leased) -> None:
    end = time.monotonic() + 2 * TIMEOUT_SECONDS
    node.tick(lambda: time.monotonic() > end)
    node.frontend.expire()
    node.tick()


def reply(node: Leased, peer: Peer) -> bytes:
    node.tick(lambda: not silent(peer))
    return peer.reply()


@pytest.fixture
def busy_seconds() -> float:
    return 3600.0


@pytest.fixture
def node(tmp_path: Path, busy_seconds: float) -> Iterator[Leased]:
    watchdog = Watchdog(busy_seconds, 3600.0)
    with ticking(tmp_path, watchdog=watchdog) as host:
        watchdog.note_stall()
        yield Leased(host, timeout_seconds=TIMEOUT_SECONDS)


@pytest.fixture
def peer(node: Leased) -> Iterator[Peer]:
    with node.host.connect() as peer:
        yield peer


def test_a_write_waits_for_its_quorum(node: Leased, peer: Peer) -> None:
    node.lead()
    peer.send(request("INCR", "n"))
    node.tick(lambda: node.count("clients_held"))
    outwait(node)
    assert silent(peer)
    node.acknowledge()
    assert peer.reply() == b":1\r\n"


def test_a_forwarded_write_waits_for_the_leader(node: Leased, peer: Peer) -> None:
    node.follow(1)
    peer.send(request("INCR", "n"))
    node.tick(lambda: node.sent)
    outwait(node)
    node.frontend.batches.forwarded(node.sent[0].number, b":7\r\n")
    assert reply(node, peer) == b":7\r\n"


def test_a_quorum_read_is_repeated(node: Leased, peer: Peer) -> None:
    node.lead()
    node.frontend.batches.serve_forward(7, Level.ALL, 2, 0, request("GET", "k"))
    node.tick(lambda: node.asked)
    outwait(node)
    assert (len(node.asked), node.served) == (2, [])
    node.answer_all()
    node.answer_all()
    node.tick(lambda: node.served)
    assert node.served[0][1] == b"$-1\r\n"


def test_a_late_write_goes_back_to_its_sender(node: Leased) -> None:
    node.lead()
    node.frontend.batches.serve_forward(7, Level.LOCAL_QUORUM, 2, 1, request("SET", "k", "v"), expires=True)
    node.tick(lambda: node.served)
    _, replies, _, refused, _ = node.served[0]
    assert (replies, bool(refused), b"k" in node.host.store) == (b"", True, False)


def test_a_relay_gives_up_before_its_sender(node: Leased) -> None:
    node.frontend.batches.serve_forward(
        7, Level.LOCAL_QUORUM, 2, 10**7, request("SET", "k", "v"), flags=RELAY, expires=True
    )
    node.tick(lambda: node.served)
    assert node.served[0][1].startswith(b"-UNAVAILABLE")


@pytest.mark.parametrize("leads", [True, False])
@pytest.mark.parametrize("busy_seconds", [TIMEOUT_SECONDS])
def test_the_wait_ends_at_the_busy_timeout(node: Leased, peer: Peer, leads: bool) -> None:
    if leads:
        node.lead()
    peer.send(request("SET", "k", "v"))
    assert reply(node, peer).startswith(b"-WRITETIMEOUT" if leads else b"-UNAVAILABLE")


def test_a_clients_own_deadline_is_kept(node: Leased, peer: Peer) -> None:
    node.lead()
    peer.send(request("EW.DEADLINE", 5))
    assert reply(node, peer) == b"+OK\r\n"
    peer.send(request("SET", "k", "v"))
    assert reply(node, peer).startswith(b"-WRITETIMEOUT")


def test_a_write_to_a_moving_partition_times_out(node: Leased, peer: Peer) -> None:
    everyone = [0b111] * PARTITIONS
    node.frontend.cluster.set_ring(2, BITS, b"\xff\xff", everyone, everyone, [0b011] * PARTITIONS)
    node.acknowledge(0)
    node.lead()
    outwait(node)
    peer.send(request("SET", "k", "v"))
    assert reply(node, peer).startswith(b"-WRITETIMEOUT")


def test_a_ring_change_ends_the_wait_of_an_overdue_write(node: Leased, peer: Peer) -> None:
    node.lead()
    peer.send(request("SET", "k", "v"))
    node.tick(lambda: node.count("clients_held"))
    outwait(node)
    everyone = [0b111] * PARTITIONS
    node.frontend.cluster.set_ring(2, BITS, b"\xff\xff", everyone, everyone, [0] * PARTITIONS)
    node.acknowledge()
    assert reply(node, peer).startswith(b"-WRITETIMEOUT")

"""Blocked clients of a follower and of the leader: order, departure, failover, replication and drains."""

from __future__ import annotations

import select
import struct
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from everwrite.crdt.tokens import encode_token
from everwrite.server.replication.protocol.wire.request_flags import BLOCKING
from tests.support.compiled import patch_compiled
from tests.support.doubles.leased import ALL, BITS, PARTITIONS
from tests.support.doubles.leveled import silent
from tests.support.doubles.wired import Wired, wired
from tests.support.serving import request


@pytest.fixture
def region(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Wired]:
    # A stall of the test must not end a turn.
    patch_compiled(monkeypatch, "everwrite.server.requests.routing.blocking.TURN_NS", 3600 * 10**9)
    with wired(tmp_path) as running:
        yield running


def test_waiters_of_all_nodes_are_served_in_order(region: Wired) -> None:
    nodes = [region.follower, region.leader, region.follower, region.follower, region.leader]
    peers = [region.block("blpop q 0", node) for node in nodes]
    region.run(region.connect(), "rpush q 0 1 2 3")
    assert [region.replies(peer, 1) for peer in peers[:4]] == [[[b"q", b"%d" % n]] for n in range(4)]
    assert silent(peers[4])


def test_waits_that_arrive_out_of_order_are_served_by_their_tickets(region: Wired) -> None:
    leader, tickets = region.leader, [5, 9, 1, 7, 3, 8, 2, 6, 4]
    for ticket in tickets:
        wait = struct.pack("<qB?", ticket, 0, False) + request("xread", "block", 0, "streams", "other", "s", 0, 0)
        leader.frontend.batches.serve_forward(ticket, 2, 2, 0, wait, flags=BLOCKING)
    leader.frontend.batches.cancel(6)
    assert leader.count("blocking_keys") == 2
    leader.frontend.batches.serve_forward(10, 1, 2, 10**10, request("xadd", "s", "1-1", "f", "v"))
    leader.tick(lambda: len(leader.served) > len(tickets))
    answered = [served[0] for served in leader.served if served[1] == b"+READY\r\n"]
    assert (answered, leader.count("blocking_keys")) == ([1, 2, 3, 4, 5, 7, 8, 9], 0)


def test_a_wait_sends_nothing_and_holds_up_nobody(region: Wired) -> None:
    peer = region.connect()
    peer.send(request("incr", "n") + request("blpop", "q", 0) + request("incr", "n"))
    assert region.replies(peer, 1) == [1]
    region.settle(lambda: region.leader.count("blocking_keys"))
    assert region.run(region.connect(), "get n / rpush other x") == [b"1", 1]
    assert [batch.flags for batch in region.carried] == [0, 0, BLOCKING, 0]
    for node in region.nodes:
        assert node.frontend.waiting == 0
    region.run(region.connect(), "rpush q x")
    assert region.replies(peer, 2) == [[b"q", b"x"], 2]


def test_a_client_that_leaves_while_it_is_woken_takes_nothing(region: Wired, monkeypatch: pytest.MonkeyPatch) -> None:
    patch_compiled(monkeypatch, "everwrite.server.requests.routing.blocking.TURN_NS", 10**6)
    leaving, staying = region.block("blpop q 0"), region.block("blpop q 0")
    pusher = region.connect(region.leader)
    pusher.send(request("rpush", "q", "x"))
    region.leader.tick(lambda: region.leader.served)
    leaving.sock.close()
    assert region.replies(staying, 1) == [[b"q", b"x"]]


def test_the_timeout_of_a_blocked_client_makes_the_frontend_readable(region: Wired) -> None:
    node, peer = region.leader, region.connect(region.leader)
    peer.send(request("blpop", "q", 0.05))
    while silent(peer):
        assert select.select([node.frontend.fileno(), peer.sock], [], [], 30)[0]
        node.frontend.serve()
    assert region.replies(peer, 1) == [None]


@pytest.mark.parametrize("seconds", [0.0001, 0.001, 0.0015, 0.033])
def test_no_timeout_ends_early(region: Wired, seconds: float) -> None:
    for node in region.leader, region.follower:
        peer, began = region.connect(node), time.monotonic()
        assert region.run(peer, f"blpop q q {seconds}") == [None]
        assert time.monotonic() - began >= seconds


def test_a_wait_ends_at_the_leader_with_its_client_or_its_timeout(region: Wired) -> None:
    region.block("blpop q 0").sock.close()
    assert region.run(region.connect(), "blpop q 0.01") == [None]
    region.settle(lambda: region.leader.count("blocking_keys") == region.follower.count("blocked_clients") == 0)
    assert region.run(region.connect(), "rpush q x / llen q") == [1, 1]


def test_a_waiter_that_was_overtaken_keeps_its_place(region: Wired) -> None:
    first, _second = region.block("blpop q 0"), region.block("blpop q 0")
    assert region.run(region.connect(region.leader), "rpush q x / lpop q") == [1, b"x"]
    region.run(region.connect(), "rpush q y")
    assert region.replies(first, 1) == [[b"q", b"y"]]


@pytest.mark.parametrize("killed", [False, True])
def test_waiters_follow_the_leader_in_their_order(region: Wired, killed: bool) -> None:
    peers = [region.block("bzpopmin q 0") for _ in range(3)]
    if killed:
        region.kill(1)
        region.settle()
    region.elect(2)
    region.settle(lambda: region.leader.count("blocking_keys"))
    region.run(region.connect(), "zadd q 0 a 1 b 2 c")
    assert [region.replies(peer, 1)[0][1] for peer in peers] == [b"a", b"b", b"c"]


def test_a_sharded_leader_that_is_catching_up_asks_its_replicas_once_for_a_waiter(region: Wired) -> None:
    sets = [0b011] + [0b111] * (PARTITIONS - 1)
    peer = region.block("blpop q 0")
    region.kill(1)
    successor = region.nodes[2]
    successor.frontend.cluster.set_ring(2, BITS, b"\xff\xff", sets, sets, [0] * PARTITIONS)
    successor.acknowledge()
    successor.lead(catching_up=ALL)
    region.follower.follow(2)
    region.settle(lambda: successor.asked)
    successor.answer_all()
    region.settle(lambda: successor.count("blocking_keys"))
    assert not successor.asked
    assert silent(peer)


def test_a_client_of_the_old_leader_waits_at_the_new_one(region: Wired) -> None:
    region.follower.lead()
    peer = region.block("blpop q 0")
    region.follower.follow(1)
    region.run(region.connect(region.leader), "rpush q x")
    assert region.replies(peer, 1) == [[b"q", b"x"]]


def test_a_timeout_ends_a_wait_without_a_leader(region: Wired) -> None:
    peer = region.block("blpop q 0")
    began = time.monotonic()
    timed = region.connect()
    timed.send(request("blpop", "q", 0.1))
    region.settle(lambda: region.follower.count("blocked_clients") == 2 or not silent(timed))
    region.kill(1)
    assert region.replies(timed, 1) == [None]
    assert time.monotonic() - began >= 0.1
    assert silent(peer)


def test_a_replicated_push_wakes_a_client(region: Wired) -> None:
    peers = [region.block("blpop q 0"), region.block("blpop q 0", region.leader)]
    region.nodes[2].lead()
    region.run(region.connect(region.nodes[2]), "rpush q x y")
    region.replicate(2, 1)
    assert [region.replies(peer, 1) for peer in peers] == [[[b"q", b"x"]], [[b"q", b"y"]]]


def test_a_session_blocks_through_a_follower(region: Wired) -> None:
    peer = region.connect()
    region.run(peer, f"ew.token {encode_token({}).decode()}")
    peer.send(request("blpop", "q", 0))
    region.settle(lambda: region.leader.count("blocking_keys"))
    region.run(region.connect(), "rpush q x")
    assert region.replies(peer, 1) == [[b"q", b"x"]]


def test_a_wait_makes_no_command_overdue(region: Wired) -> None:
    peer, shedding = region.connect(), region.follower.frontend.shedding
    shedding.client_seconds = 3600
    region.run(peer, "ping")
    peer.send(request("blpop", "q", 0) + request("llen", "q"))
    region.settle(lambda: region.leader.count("blocking_keys"))
    shedding.client_seconds = 1e-9
    region.run(region.connect(region.leader), "rpush q x y")
    assert region.replies(peer, 2) == [[b"q", b"x"], 1]


def test_a_drain_closes_blocked_clients(region: Wired) -> None:
    peer = region.block("blpop q 0")
    region.follower.frontend.drain()
    region.settle(lambda: region.follower.frontend.connected_clients == region.leader.count("blocking_keys") == 0)
    assert peer.ended()


@pytest.mark.parametrize(
    "text",
    [b"", bytes(10) + request("get", "k"), bytes(10) + request("blpop", "k"), bytes(8) + b"\x10\0blpop k 0\r\n"],
)
def test_a_malformed_wait_is_answered_with_an_error(region: Wired, text: bytes) -> None:
    region.leader.frontend.batches.serve_forward(1, 2, 2, 0, text, flags=BLOCKING)
    region.leader.tick(lambda: region.leader.served)
    assert region.leader.served[0][1].startswith(b"-ERR the request to wait")


def test_a_stream_reader_misses_no_entry_that_is_added_during_a_failover(region: Wired) -> None:
    region.run(region.connect(), "xadd s 1-1 f old / xgroup create s g $")
    peers = [region.block("xread block 0 streams s $"), region.block("xreadgroup group g a block 0 streams s >")]
    region.replicate(1, 2)
    region.kill(1)
    region.nodes[2].lead()
    region.run(region.connect(region.nodes[2]), "xadd s 2-1 f new")
    region.elect(2)
    for peer in peers:
        assert region.replies(peer, 1) == [[[b"s", [[b"2-1", [b"f", b"new"]]]]]]


def test_a_client_of_another_database_blocks_through_a_follower(region: Wired) -> None:
    peer = region.connect()
    region.run(peer, "select 2")
    peer.send(request("blpop", "q", 0))
    region.settle(lambda: region.leader.count("blocking_keys"))
    region.run(region.connect(), "rpush q 0 / multi / select 2 / rpush q 2 / exec")
    assert region.replies(peer, 1) == [[b"q", b"2"]]
    assert region.run(peer, "incr n / multi / incr n / exec / watch n / multi / get n / exec")[3::4] == [[2], [b"2"]]

"""Transactions through a follower, across a change of leader, and with keys in several places."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from everwrite.crdt.digest import partition_of
from everwrite.crdt.tokens import encode_token
from everwrite.server.commands.auth.rules import User, apply_rules
from tests.support.doubles.leased import BITS, PARTITIONS
from tests.support.doubles.leveled import silent
from tests.support.doubles.wired import Wired, wired
from tests.support.serving import request

QUEUED = b"QUEUED"
DEFAULT_USER = apply_rules(User(b""), [b"on", b"nopass", b"~*", b"&*", b"+@all"])


@pytest.fixture
def region(tmp_path: Path) -> Iterator[Wired]:
    with wired(tmp_path) as running:
        yield running


def test_pipelined_transactions_share_a_batch(region: Wired) -> None:
    replies = region.run(region.connect(), " / ".join(["multi / incr a / incr b / exec / get a"] * 20))
    assert replies == [each for n in range(1, 21) for each in (b"OK", QUEUED, QUEUED, [n, n], b"%d" % n)]
    assert [batch.count for batch in region.carried] == [40]


def test_a_pipeline_keeps_its_order_around_failed_and_replayed_transactions(region: Wired) -> None:
    script = "incr a / multi / incr a / get / exec / multi / incr a / client getname / incr a / exec / incr a"
    script += " / multi / incr a / discard / watch a / multi / incr a / exec / multi / incr a"
    peer = region.connect()
    replies = region.run(peer, script)
    assert replies[4].startswith(b"EXECABORT")
    assert [replies[at] for at in (0, 9, 10, 17)] == [1, [2, None, 3], 4, [5]]
    assert region.run(peer, "exec") == [[6]]


def test_exec_is_answered_once_a_majority_has_it(region: Wired) -> None:
    peer = region.connect(region.leader)
    for last in ("get a", "client getname"):
        region.run(peer, f"multi / set a 1 / {last}")
        peer.send(request("exec"))
        region.leader.tick(lambda: region.leader.count("clients_held"))
        assert silent(peer)
        assert region.replies(peer, 1)[0][0] == b"OK"


@pytest.mark.parametrize("changed", [False, True])
def test_a_watch_holds_across_a_change_of_leader(region: Wired, changed: bool) -> None:
    peer = region.connect()
    assert region.run(peer, "set a 1 / watch a b / multi / incr a") == [b"OK", b"OK", b"OK", QUEUED]
    if changed:
        region.run(region.connect(), "set b 1 / del b")
    region.replicate(1, 2)
    region.kill(1)
    peer.send(request("exec"))
    region.settle()
    region.elect(2)
    assert region.replies(peer, 1) == [None if changed else [2]]


def test_a_watch_sees_a_replicated_write(region: Wired) -> None:
    peer = region.connect()
    region.nodes[2].host.store[b"a"] = b"from afar"
    region.run(peer, "watch a")
    region.replicate(2, 1)
    assert region.run(peer, "multi / set a 1 / exec / get a")[2:] == [None, b"from afar"]


def test_a_lost_transaction_is_repeated_only_if_it_reads(region: Wired) -> None:
    reader, writer = region.connect(), region.connect()
    region.run(reader, "multi / get a")
    region.run(writer, "multi / incr a")
    for peer in (reader, writer):
        peer.send(request("exec"))
    region.follower.tick(lambda: region.follower.count("forwards_waiting") == 2)
    lost, region.follower.sent[:] = list(region.follower.sent), []
    region.elect(2)
    for batch in lost:
        region.follower.frontend.batches.forward_lost(batch.number, sent=True)
    assert region.replies(reader, 1) == [[None]]
    assert region.replies(writer, 1)[0].startswith(b"WRITETIMEOUT")


def test_a_session_does_not_conflict_with_its_own_watch(region: Wired) -> None:
    region.nodes[2].host.store[b"other"] = b"1"
    region.replicate(2, 1)
    peer = region.connect()
    token = encode_token(region.nodes[2].host.store.applied).decode()
    assert region.run(peer, f"set a 1 / ew.token {token}") == [b"OK", b"OK"]
    assert region.run(peer, "watch a / multi / incr a / exec")[-1] == [2]
    assert region.run(peer, "watch a / incr a / multi / incr a / exec")[-1] is None


def test_keys_of_different_replica_sets_are_refused(region: Wired) -> None:
    sets = [0b011 if partition == partition_of(b"a", BITS) else 0b111 for partition in range(PARTITIONS)]
    for node in region.nodes:
        node.frontend.cluster.set_ring(2, BITS, b"\xff\xff", sets, sets, [0] * PARTITIONS)
        node.acknowledge()
    peer = region.connect()
    replies = region.run(peer, "set b 0 / multi / set a 1 / set b 1 / exec / watch a b / multi / get b / exec")
    for reply in replies[4:6]:
        assert reply.startswith(b"CROSSSLOT ")
        assert b"{hash tag}" in reply
    assert replies[-1] == [b"0"]
    assert region.run(peer, "mget a b") == [[None, b"0"]]


def test_keys_with_different_home_regions_are_refused(region: Wired) -> None:
    region.follower.frontend.set_homes({b"here:": 1, b"there:": 2})
    replies = region.run(region.connect(), "multi / set here:a 1 / set there:a 1 / exec")
    assert replies[-1].startswith(b"CROSSSLOT Keys in request have different home regions")
    assert region.carried == []


def test_a_restricted_user_s_transaction_runs_again_at_the_next_leader(region: Wired) -> None:
    node = region.follower
    node.lead()
    peer, writer = region.connect(), region.connect()
    user = apply_rules(User(b""), [b"on", b"~a", b"+@read", b"+@transaction"])
    for each in region.nodes:
        each.frontend.policy.set_users({b"app": user, b"default": DEFAULT_USER}, requires_login=False)
    [number] = region.run(peer, "client id")
    next(client for client in node.frontend.clients() if client.id == number).user = b"app"
    region.run(peer, "multi / get a")
    writer.send(request("set", "a", 1))
    node.tick(lambda: node.count("clients_held") == 1)
    peer.send(request("exec"))
    node.tick(lambda: node.count("clients_held") == 2)
    node.follow(1)
    assert region.replies(peer, 1) == [[None]]

"""Listings at a node that holds every key."""

from __future__ import annotations

import socket
from dataclasses import dataclass
from types import SimpleNamespace
from unittest.mock import AsyncMock

import msgspec
import pytest
import trio
import trio.testing

from everwrite.errors import ProtocolError, Unavailable
from everwrite.server.replication.protocol.effects import LeadersChanged
from everwrite.server.replication.protocol.wire.request_flags import FLUSHING
from everwrite.server.replication.replicator.network.watchdog import Watchdog
from everwrite.server.requests.rpc.rpc import Outcome
from everwrite.server.requests.scatter.fresh_listings import CATCH_UP_SECONDS, NO_LEADER, PARTIAL, FreshListings
from everwrite.server.requests.scatter.listings import Listings
from tests.support.doubles.leased import ALL, PARTITIONS, Leased
from tests.support.doubles.leveled import Leveled, silent
from tests.support.serving import request, ticking


def test_only_a_leader_that_has_caught_up_starts_a_listing_by_itself(tmp_path) -> None:
    with ticking(tmp_path) as host, host.connect() as peer:
        node = Leased(host)
        host.scatter = lambda client, args: node.frontend.reply(client.id, b":7\r\n")

        def ask(*args):
            peer.send(request(*args))
            node.tick(lambda: not silent(peer))
            return peer.reply()

        def hands_up() -> list[bool]:
            return [ask(*words.split()) == b":7\r\n" for words in ("DBSIZE", "RANDOMKEY", "SCAN 0", "SCAN 00")]

        assert all(hands_up())
        node.lead(catching_up=1)
        assert all(hands_up())
        node.lead()
        host.store[b"a"] = host.store[b"b"] = b"1"
        node.acknowledge()
        assert not any(hands_up()[:3])
        cursor = ask("SCAN", 0, "COUNT", 1).split()[2]
        node.renew(-1)
        assert all(hands_up())
        node.follow(1)
        assert all(hands_up())
        assert ask("SCAN", cursor) == b":7\r\n"  # it has to wait for the commit of what it shows
        assert ask("SCAN", 5) == b":7\r\n"  # it may be a cursor of a scan at the leader
        ask("EW.CONSISTENCY", "ONE")
        assert not any(hands_up())
        assert ask("SCAN", cursor).endswith(b"\r\nb\r\n")


def test_a_flush_at_a_leader_that_is_catching_up_runs_in_steps(tmp_path) -> None:
    with ticking(tmp_path) as host, host.connect() as peer:
        node = Leased(host)
        host.deferred = lambda client, args: node.frontend.reply(client.id, b"+IN STEPS\r\n")
        node.lead(catching_up=ALL)
        peer.send(request("FLUSHDB"))
        node.tick(lambda: node.asked or not silent(peer))
        assert not node.asked
        assert peer.reply() == b"+IN STEPS\r\n"


@pytest.mark.parametrize(
    ("commands", "reply", "left"),
    [
        (["MULTI", "INCR runs", "DBSIZE", "EXEC"], b"*2\r\n:1\r\n:2\r\n", 2),
        (["MULTI", "KEYS *", "EXEC"], b"*1\r\n*1\r\n$6\r\nmissed\r\n", 1),
        (["MULTI", "FLUSHDB", "EXEC"], b"*1\r\n+OK\r\n", 0),
        (["EVAL return(redis.pcall('SCAN',0)[2][1]) 0"], b"$6\r\nmissed\r\n", 1),
        (["EVAL return(redis.call('RANDOMKEY')) 0"], b"$6\r\nmissed\r\n", 1),
        (["EVAL redis.call('FLUSHALL') 0"], b"$-1\r\n", 0),
        (["SWAPDB 0 1"], b"+OK\r\n", 1),
    ],
    ids=lambda value: " ".join(value) if isinstance(value, list) else "",
)
def test_an_enclosed_listing_waits_until_the_leader_has_caught_up(tmp_path, commands, reply, left) -> None:
    with ticking(tmp_path) as host, host.connect() as peer:
        node, replies = Leased(host), []

        def serve() -> int:
            while node.asked:
                node.answer_all()
            node.acknowledge()
            replies.extend(peer.arrived())
            return len(replies)

        node.lead(catching_up=ALL)
        peer.send(b"".join(request(*command.split()) for command in commands))
        node.tick(lambda: serve() == len(commands) or node.count("questions") > 1)
        assert len(replies) == len(commands) - 1
        host.store[b"missed"] = b"1"
        node.lead()
        node.tick(lambda: serve() == len(commands))
        assert (replies[-1], host.store.key_count()) == (reply, left)
        assert (b"missed" in host.store) == (left > 0 and commands != ["SWAPDB 0 1"])


def test_a_listing_at_the_leader_waits_for_the_writes_that_it_shows(tmp_path) -> None:
    with ticking(tmp_path) as host, host.connect() as peer:
        node = Leased(host)
        node.lead()
        host.store[b"a"] = b"1"
        peer.send(request("DBSIZE"))
        node.tick(lambda: node.frontend.statistics()["commands_processed"])
        assert silent(peer)
        node.acknowledge()
        node.tick(lambda: not silent(peer))
        assert peer.reply() == b":1\r\n"


def test_a_client_that_has_closed_its_half_gets_its_listing(tmp_path) -> None:
    with ticking(tmp_path) as host, host.connect() as peer:
        node, waiting = Leased(host), []
        host.scatter = lambda client, args: waiting.append(client.id)
        node.follow(1)
        peer.send(request("DBSIZE"))
        peer.sock.shutdown(socket.SHUT_WR)
        node.tick(lambda: waiting)
        assert node.frontend.reply(waiting[0], b":7\r\n")
        assert peer.reply() == b":7\r\n"


FOLLOWER = LeadersChanged(True, leaders=(("b", ALL),))
RELAYED = LeadersChanged(True, relays=(("c", ALL),))
EXPIRED = LeadersChanged(True, ALL, ALL, ALL, until=0.0)
VOID = {1: 7}


@dataclass
class Resync:
    """The `WholeReads` of a node that has all transactions from `ends_at` on."""

    ends_at: float
    is_supplied: bool = True

    def is_checking(self):
        return self.ends_at > 0

    async def settle_all(self, seconds):
        await trio.sleep_until(min(self.ends_at, trio.current_time() + seconds))
        return trio.current_time() >= self.ends_at


def fresh_listings(shown, positions=None, lag=0.0, resync=None) -> FreshListings:
    async def run_here(*_, **__):
        return "here"

    async def committed(awaited, _):
        return awaited.positions != VOID

    def upto(positions, _):
        return SimpleNamespace(positions=positions, rollbacks=0)

    async def ask(*_):
        return Outcome(positions and msgspec.msgpack.encode(positions))

    async def quorum_positions():
        return positions

    async def reach(wanted):
        assert wanted == positions
        await trio.sleep(lag)

    return FreshListings(
        SimpleNamespace(shown=shown),
        SimpleNamespace(partitions=PARTITIONS, recovering=False, holds_all_keys=False),
        SimpleNamespace(
            ask=ask, run_here=run_here, commits=SimpleNamespace(upto=upto, committed=committed), watchdog=Watchdog()
        ),
        applied=lambda: positions,
        missed=SimpleNamespace(incomplete=int),
        arrivals=SimpleNamespace(reach=reach, reach_writes=reach),
        quorum_positions=quorum_positions,
        whole_reads=resync or Resync(0.0),
        stand_ins=lambda _database: [] if resync else ["far/a"],
    )


@pytest.mark.trio
async def test_a_follower_lists_for_another_region_unless_it_lacks_that_ones_writes(autojump_clock):
    request = msgspec.msgpack.encode([1, b"", b"DBSIZE", 2, 0, 0, {1: 5}])
    assert await fresh_listings(FOLLOWER, {1: 5}, 0.1).serve(request, 2.0) == "here"
    with pytest.raises(Unavailable):
        await fresh_listings(FOLLOWER, {1: 5}, 60.0).serve(request, 2.0)


def list_at(fresh, *args, flags=0, limit_seconds=0.0):
    """The reply to a client of a node that holds every key, and its time."""
    replies = []
    frontend = SimpleNamespace(
        reply=lambda _, data: replies.append((data, trio.current_time())), quorums=SimpleNamespace(sharded=False),
        level_of_keys=lambda _: 2, counts_by_scan=bool, has_cursor=bool,
    )  # fmt: skip
    listings = Listings(
        frontend, fresh._coordination, fresh._remote, fresh,
        cursors=None, counts=None, scope=lambda _: None, timeout_seconds=2.0,
    )  # fmt: skip
    listings._count = listings._scan = AsyncMock(return_value="at the leader")
    client = SimpleNamespace(
        id=1, protocol=2, database=0, level=0, closed=False, flags=flags,
        is_patient=not limit_seconds, take_patience=lambda its: limit_seconds or its,
    )  # fmt: skip
    trio.run(listings._answer, client, list(args), clock=trio.testing.MockClock(autojump_threshold=0))
    return replies


@pytest.mark.parametrize(
    ("shown", "positions", "lag", "expected"),
    [
        (FOLLOWER, {1: 5}, 0.1, ("here", 0.1)),
        (RELAYED, {1: 5}, 0.1, ("here", 0.1)),
        (FOLLOWER, {1: 5}, 60.0, ("at the leader", CATCH_UP_SECONDS)),
        (FOLLOWER, VOID, 0.1, ("at the leader", 0.1)),
        (FOLLOWER, None, 0.0, (NO_LEADER, 2.0)),
        (RELAYED, None, 0.0, (NO_LEADER, 2.0)),
        (EXPIRED, {1: 5}, 0.0, (NO_LEADER, 2.0)),
    ],
)
def test_a_node_lists_its_own_keys_only_once_it_has_caught_up(shown, positions, lag, expected) -> None:
    assert list_at(fresh_listings(shown, positions, lag), b"DBSIZE") == [expected]


@pytest.mark.parametrize(("positions", "reply"), [({1: 5}, "here"), (VOID, "at the leader")])
def test_a_later_page_needs_no_catching_up_but_shows_only_committed_writes(positions, reply) -> None:
    assert list_at(fresh_listings(FOLLOWER, positions, 60.0), b"SCAN", b"7") == [(reply, 0.0)]


@pytest.mark.parametrize(
    ("resync", "options", "reply", "at"),
    [
        (Resync(60.0), {}, "here", 60),
        (Resync(60.0), {"limit_seconds": 5.0}, PARTIAL, 5),
        (Resync(60.0), {"flags": FLUSHING}, "here", 0),
        (Resync(60.0, is_supplied=False), {}, "here", 0),
    ],
    ids=["patient", "deadline", "flush", "silent region"],
)
def test_a_listing_without_a_stand_in_waits_for_the_resync(resync, options, reply, at) -> None:
    fresh = fresh_listings(FOLLOWER, {1: 5}, resync=resync)
    assert list_at(fresh, b"SCAN", b"0", **options) == [(reply, pytest.approx(at, abs=0.3))]


def test_an_enclosed_flush_does_not_wait_for_a_resync(tmp_path) -> None:
    with ticking(tmp_path) as host, host.connect() as peer:
        node, host.store[b"a"] = Leveled(host), b"1"
        host.frontend.client_control.set_partial(True, False, True)
        peer.send(request("EVAL", "return redis.call('FLUSHDB')", 0))
        node.tick(lambda: not silent(peer))
        assert (peer.reply(), host.store.key_count()) == (b"+OK\r\n", 0)


def test_a_node_refuses_partitions_that_it_does_not_lead() -> None:
    def serve(shown: LeadersChanged, *fields: object) -> bytes:
        clock = trio.testing.MockClock(autojump_threshold=0)
        return trio.run(fresh_listings(shown).serve, msgspec.msgpack.encode(fields), 2.0, clock=clock)

    listing = 1, b"\x03\x00", request("SCAN", 0), 2, 0
    assert serve(EXPIRED, *listing) == NO_LEADER
    assert serve(FOLLOWER, *listing) == b"-UNSERVED this node does not lead the partitions 0300\r\n"
    assert serve(FOLLOWER, 2) == b""
    with pytest.raises(ProtocolError, match="malformed"):
        serve(FOLLOWER, 1, "text")

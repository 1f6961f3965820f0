"""Pub/sub on one node: compared with Redis, its limits, and its order with held and forwarded replies."""

from __future__ import annotations

import socket
from pathlib import Path

import pytest

from everwrite.server.requests.pubsub.pushes import OutputLimit
from tests.support import eventually
from tests.support.differential import Both, decode
from tests.support.doubles.leased import BITS, PARTITIONS, Leased
from tests.support.doubles.leveled import HELD, silent
from tests.support.serving import Peer, request, served, ticking


def expect(pair: Both, count: int, *words: str, unordered: bool = False) -> None:
    """Send a command, if any, and compare the next `count` replies and pushes."""
    if words:
        pair.send(*words)
    ours, theirs = ([peer.reply() for _ in range(count)] for peer in (pair.ours, pair.theirs))
    assert (sorted(ours) == sorted(theirs)) if unordered else (ours == theirs)


def test_subscriptions_and_messages(both: Both) -> None:
    one, two = both.another(), both.another()
    for name in ("unsubscribe", "punsubscribe", "sunsubscribe"):
        one.compare(name)
        one.compare(name, "never")
    expect(one, 3, "subscribe", "news", "sport", "news")
    expect(one, 2, "psubscribe", "n*", "[ab]?")
    expect(one, 1, "ssubscribe", "news")
    expect(two, 2, "subscribe", "news", "")
    expect(two, 1, "psubscribe", "n*")
    both.run("""
        ~ pubsub channels / pubsub channels s* / pubsub channels a b / pubsub numsub / pubsub numsub news x sport
        pubsub numpat / pubsub shardchannels / pubsub shardchannels x* / pubsub shardnumsub news sport / pubsub what
        publish news "a\\r\\nb" / spublish news "" / publish ax 1 / publish nobody 2 / publish "" 3 / spublish sport 4
    """)
    expect(one, 5)
    expect(two, 4)
    expect(one, 2, "unsubscribe", "sport", "other")
    expect(one, 2, "punsubscribe", "n*", "[ab]?")
    one.compare("sunsubscribe")
    one.compare("unsubscribe")
    one.compare("get", "k")
    two.compare("reset")
    both.run("publish news 1 / pubsub channels / pubsub numpat / pubsub shardchannels")
    two.compare("ping")


def test_commands_of_a_subscriber(both: Both) -> None:
    both.compare("subscribe", "a")
    both.run("""
        ping / ping x / ping x y / get k / get / set k v / nothing / pubsub numpat / echo x / client getname
        subscribe / publish b 1 / unsubscribe a / ping / get k
    """)
    both.compare("ssubscribe", "a")
    both.compare("quit")
    assert both.ours.ended()


def test_a_subscriber_gets_its_own_message_after_the_reply(both: Both) -> None:
    both.run("! hello 3 / subscribe a")
    expect(both, 2, "publish", "a", "x")


def test_arity(both: Both) -> None:
    both.compare_arity("publish spublish pubsub|numpat pubsub|channels pubsub|numsub")
    both.run("subscribe / psubscribe / ssubscribe / pubsub")


def test_long_names_are_refused(both: Both) -> None:
    assert both.ours.ask("psubscribe", "a", "*" * 1025) == b"-ERR a pattern may have at most 1024 bytes\r\n"
    assert both.ours.ask("pubsub", "channels", "*" * 1025).startswith(b"-ERR a pattern")
    assert both.ours.ask("publish", "c" * 70000, "x").startswith(b"-ERR a channel name")
    assert both.ours.ask("pubsub", "numpat") == b":0\r\n"


@pytest.mark.parametrize("limit", [OutputLimit(1 << 20, 0, 0), OutputLimit(0, 1 << 20, 0)], ids=["hard", "soft"])
def test_a_slow_subscriber_is_disconnected(tmp_path: Path, limit: OutputLimit) -> None:
    with served(tmp_path) as host, host.connect() as slow, host.connect() as fast, host.connect() as publisher:
        host.pubsub.pushes.limit = limit
        for peer in (slow, fast):
            peer.ask("subscribe", "c")
        for _ in range(200):
            receivers = decode(publisher.ask("publish", "c", "x" * 200_000))
            assert len(fast.reply()) > 200_000
            if receivers == 1:
                break
        assert receivers == 1
        assert host.pubsub.statistics()["client_output_buffer_limit_disconnections"] == 1


def test_a_slow_subscriber_does_not_hold_up_a_drain(tmp_path: Path) -> None:
    with served(tmp_path) as host, host.connect() as slow, host.connect() as publisher:
        slow.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        slow.ask("subscribe", "c")
        publisher.ask("publish", "c", b"x" * (16 << 20))
        host.call(host.frontend.drain)
        eventually(lambda: host.frontend.connected_clients == 0)


def subscriber(node: Leased, *channels: str) -> Peer:
    peer = node.host.connect()
    peer.send(request("hello", 3) + request("subscribe", *channels))
    node.tick(lambda: node.host.pubsub.subscribers(channels[-1].encode()))
    for _ in range(1 + len(channels)):
        peer.reply()
    return peer


def test_events_and_later_messages_wait_for_the_acknowledgement(tmp_path: Path) -> None:
    with ticking(tmp_path) as host:
        leader = Leased(host)
        leader.lead()
        host.pubsub.keyspace_events = "E$"
        with subscriber(leader, "__keyevent@0__:set", "c") as peer, host.connect() as writer, host.connect() as other:
            writer.send(request("set", "k", "v") + request("publish", "c", "second"))
            leader.tick(lambda: host.frontend.events.waiting == 2)
            other.send(request("publish", "c", "unrelated"))
            leader.tick(lambda: not silent(other))
            assert [decode(each)[2] for each in peer.arrived()] == [b"unrelated"]
            leader.acknowledge()
            assert [decode(peer.reply())[2] for _ in range(2)] == [b"k", b"second"]


def test_events_wait_for_the_replica_sets_of_all_keys(tmp_path: Path) -> None:
    with ticking(tmp_path) as host:
        leader, sets = Leased(host), [0b011] * PARTITIONS
        sets[host.store.placement.partition_of(b"b", BITS)] = 0b101
        host.frontend.cluster.set_ring(2, BITS, b"\xff\xff", sets, sets, [0] * PARTITIONS)
        leader.acknowledge()
        leader.lead()
        host.pubsub.keyspace_events = "E$"
        with subscriber(leader, "__keyevent@0__:set") as peer, host.connect() as writer:
            writer.send(request("mset", "a", "1", "b", "2"))
            leader.tick(lambda: host.frontend.events.waiting)
            leader.acknowledge()
            leader.tick()
            assert silent(peer)
            host.frontend.cluster.set_members(0b111, [HELD] * 3)
            assert [decode(peer.reply())[2] for _ in range(2)] == [b"a", b"b"]


def test_events_of_an_unacknowledged_write_are_dropped(tmp_path: Path) -> None:
    with ticking(tmp_path) as host:
        leader = Leased(host, timeout_seconds=0.01)
        leader.lead()
        host.pubsub.keyspace_events = "E$"
        with subscriber(leader, "__keyevent@0__:set") as peer, host.connect() as writer:
            writer.send(request("set", "k", "v"))
            leader.tick(lambda: host.frontend.expire() or host.pubsub.statistics()["pubsub_unacknowledged"])
            leader.acknowledge()
            assert silent(peer)
            assert host.frontend.waiting == 0


@pytest.mark.parametrize("leads", [True, False], ids=["held", "forwarded"])
def test_a_message_follows_the_replies_under_way(tmp_path: Path, leads: bool) -> None:
    with ticking(tmp_path) as host:
        node = Leased(host)
        node.lead() if leads else node.follow(1)
        with subscriber(node, "c") as peer, host.connect() as publisher:
            peer.send(request("set", "k", "v"))
            node.tick(lambda: host.frontend.waiting)
            publisher.send(request("publish", "c", "x"))
            node.tick(lambda: not silent(publisher))
            assert silent(peer)
            node.acknowledge() if leads else host.frontend.batches.forwarded(node.sent[0].number, b"+OK\r\n")
            assert [decode(peer.reply()) for _ in range(2)] == [b"OK", [b"message", b"c", b"x"]]


def test_the_buffer_limit_is_a_parameter(both: Both) -> None:
    name = "client-output-buffer-limit"
    for value in ("pubsub 1mb 1kb 5", "pubsub 1", "master 1 1 1", "pubsub x 1 1", "replica 256mb 64mb 60 normal 0 0 0"):
        both.run([("config", "set", name, value), ("config", "get", name)])
    assert both.host.pubsub.pushes.limit == (1 << 20, 1 << 10, 5)
    both.compare("config", "set", name, "pubsub 32mb 8mb 60")

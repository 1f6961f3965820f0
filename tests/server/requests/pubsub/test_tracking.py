"""CLIENT TRACKING on one node, compared with Redis."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock

import pytest

from everwrite.replica.space.shredding import drop_keys
from everwrite.server.replication.protocol.effects import LeadersChanged, PubSubReceived
from everwrite.server.requests.pubsub.topics import TRACKING
from tests.support import eventually
from tests.support.differential import Both, decode
from tests.support.doubles.leased import Leased
from tests.support.doubles.leveled import silent
from tests.support.serving import Peer, request, served, ticking


def invalidated(peer: Peer, last: bytes = b"end") -> list[bytes]:
    """The keys of the next invalidations, before the one that names `last`."""
    keys: list[bytes] = []
    while last not in keys:
        keys += decode(peer.reply())[-1]
    return sorted(key for key in keys if key != last)


def test_options_and_errors(both: Both) -> None:
    both.run("""
        client trackinginfo / client getredir / client caching yes / client tracking / client tracking maybe
        client tracking on what / client tracking on prefix / client tracking on prefix a / client tracking off bcast
        client tracking on redirect x / client tracking on redirect 99999999 / client tracking on bcast optin
        client tracking on optin optout / client tracking on bcast prefix a prefix ab
        client tracking on / client trackinginfo / client getredir / client caching yes / client caching no
        client caching what / client tracking on bcast / client tracking on optin noloop / client trackinginfo
        client tracking on optout / client caching yes / client trackinginfo / ping / client trackinginfo
        client tracking off / client tracking on optout / client caching no / client trackinginfo / client tracking off
        client tracking on bcast prefix b prefix a / client tracking on bcast prefix bc / client tracking on
        client tracking on bcast prefix c / client trackinginfo / client tracking off
        client tracking on bcast / client trackinginfo / reset / client getredir
    """)


@pytest.mark.parametrize(
    ("options", "reads", "expected"),
    [
        ("", "get a / mget b c / exists d / ping", "a b c d"),
        ("", "get a / client tracking off / client tracking on / get b / get a", "a b"),
        ("optin", "get a / client caching yes / get b / get c", "b"),
        ("optout", "get a / client caching no / get b / get c", "a c"),
        ("bcast prefix a prefix e", "get b", "a ab"),
        ("bcast", "ping", "a ab b c d"),
        ("bcast noloop", "set own 1 / mset own 2 too 3 / incr own / del nothing", "a ab b c d"),
    ],
)
def test_invalidations(both: Both, options: str, reads: str, expected: str) -> None:
    reader = both.another()
    marker = "client caching yes / get end" if options == "optin" else "get end"
    reader.run(f"! hello 3 / client tracking on {options}")
    if options.startswith("bcast"):
        # While another client tracks, a new one may also hear of changes from just before it began.
        both.run("set end 0")
        invalidated(reader.ours)
        invalidated(reader.theirs)
    reader.run(f"{reads} / {marker}")
    both.run("set a 1 / mset b 1 c 1 ab 1 / sadd d 1 / set end 1")
    assert invalidated(reader.ours) == invalidated(reader.theirs) == expected.encode().split()


def test_a_key_is_invalidated_once_until_it_is_read_again(both: Both) -> None:
    reader = both.another()
    reader.run("! hello 3 / client tracking on / get k / get end")
    both.run("set k 1 / set k 2 / set end 1")
    assert invalidated(reader.ours) == invalidated(reader.theirs) == [b"k"]
    reader.run("get k")
    reader.send("set", "k", "3")
    assert reader.ours.reply() == b"+OK\r\n"
    assert [decode(each) for each in reader.ours.arrived()] == [[b"invalidate", [b"k"]]], "it comes with the reply"


def test_noloop_hears_an_equal_write_of_another_client(both: Both) -> None:
    reader = both.another()
    reader.run("! hello 3 / client tracking on noloop / get n / incr n / get n")
    both.run("incr n")
    reader.compare_next()


def test_expiry_invalidates(both: Both) -> None:
    reader = both.another()
    reader.run("! hello 3 / set k v px 150 / client tracking on / ! get k")
    assert decode(reader.ours.reply()) == [b"invalidate", [b"k"]]
    assert both.ours.ask("get", "k") in (b"$-1\r\n", b"_\r\n")


@pytest.mark.slow
def test_the_removal_of_an_expired_key_is_not_reported_again(tmp_path: Path) -> None:
    with served(tmp_path) as host, host.connect() as reader, host.connect() as writer:
        reader.ask("hello", 3)
        reader.ask("client", "tracking", "on", "bcast", "noloop")
        for key in (b"reaped", b"rewritten"):
            writer.ask("set", key, "v", "px", 200)
            assert [decode(reader.reply())[-1] for _ in range(2)] == [[key], [key]]
        writer.ask("set", "rewritten", "v")
        host.call(host.store.reap_expired)
        writer.ask("set", "end", 1)
        assert invalidated(reader) == [b"rewritten"]


@pytest.mark.parametrize("call", ["eval {script} 0", "evalsha {sha} 0", "multi / eval_ro {script} 0 / exec"])
def test_the_undeclared_keys_that_a_script_reads_are_tracked(both: Both, call: str) -> None:
    script = "return{redis.call([[mget]],[[a]],[[b]]),redis.call([[exists]],[[c]])}"
    sha = decode(both.compare("script", "load", script)).decode()
    reader, bystander = both.another(), both.another()
    for client in (reader, bystander):
        client.run("! hello 3 / select 3 / client tracking on / get end")
    reader.run(call.format(script=script, sha=sha.upper()))
    both.run("select 3 / mset a 1 c 1 d 1 / set end 1")
    assert invalidated(reader.ours) == invalidated(reader.theirs) == [b"a", b"c"]
    assert invalidated(bystander.ours) == []
    both.run("script flush")


def test_a_reply_whose_reads_cannot_be_tracked_is_withheld(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    script = "eval", "return redis.call('get', 'a')", "0"
    with served(tmp_path) as host, host.connect() as peer:
        for command in (("set", "a", "1"), ("hello", "3"), ("client", "tracking", "on")):
            peer.ask(*command)
        with monkeypatch.context() as patch:
            patch.setattr(host.pubsub, "script_read", Mock(side_effect=MemoryError))
            assert peer.ask(*script).startswith(b"-ERR the script has run, but its reply is withheld")
        assert decode(peer.ask(*script)) == b"1"
        with host.connect() as writer:
            writer.ask("set", "a", "2")
        assert decode(peer.reply()) == [b"invalidate", [b"a"]]


def test_the_keys_of_a_blocked_read_are_tracked_after_its_reply(tmp_path: Path) -> None:
    with ticking(tmp_path) as host, host.connect() as peer:
        node = Leased(host)
        node.follow(1)
        setup = ("hello 3", "client tracking on optin", "client caching yes", "xread block 0 streams s 0")
        peer.send(b"".join(request(*words.split()) for words in setup))
        for reply in (b"-BLOCKS 1 0 \r\n", b"+READY\r\n", b"+entries\r\n"):
            node.tick(lambda: node.sent)
            if reply == b"+READY\r\n":
                host.pubsub.received(PubSubReceived([(TRACKING, b"s", b"")]))
            host.frontend.batches.forwarded(node.sent.pop().number, reply)
        node.tick()
        host.pubsub.received(PubSubReceived([(TRACKING, b"s", b"")]))
        invalidation = [b"invalidate", [b"s"]]
        assert [decode(peer.reply()) for _ in range(6)][3:] == [invalidation, b"entries", invalidation]


def test_a_blocked_pop_invalidates_its_key_only_with_its_reply(both: Both) -> None:
    reader = both.another()
    reader.run("! hello 3 / client tracking on / llen empty / llen l")
    reader.ours.send(request("blpop", "empty", "l", 0))
    eventually(lambda: b"blocked_clients:1" in both.ours.ask("info", "clients"))
    assert silent(reader.ours)
    both.ours.ask("rpush", "l", "x")
    assert decode(reader.ours.reply()) == [b"l", b"x"]
    assert b"l" in {key for _ in range(2) for key in decode(reader.ours.reply())[1]}


def test_redirection(both: Both) -> None:
    target, reader = both.another(), both.another()
    ids = target.ask("client", "id")
    target.compare("subscribe", "__redis__:invalidate")
    reader.run("! hello 3")
    for peer, number in zip((reader.ours, reader.theirs), ids, strict=True):
        with both.redis.varying():
            assert peer.ask("client", "tracking", "on", "redirect", number) == b"+OK\r\n"
        assert decode(peer.ask("client", "getredir")) == number
    reader.run("get a / get b")
    both.run("set a 1")
    target.compare_next()
    target.compare("quit")
    target.ours.sock.close()
    eventually(lambda: not both.host.pubsub.channels)
    both.run("set b 1")
    assert decode(reader.ours.reply()) == [b"tracking-redir-broken", ids[0]]
    assert b"broken_redirect" in reader.ours.ask("client", "trackinginfo")


def test_the_table_is_bounded(tmp_path: Path) -> None:
    with served(tmp_path) as host, host.connect() as peer:
        host.pubsub.tracking.keys_max = 2
        for words in ("hello 3", "client tracking on", "get a", "get b", "get c"):
            peer.ask(*words.split())
        assert decode(peer.reply()) == [b"invalidate", [b"a"]]
        assert host.pubsub.statistics()["tracking_total_keys"] == 2
        peer.sock.close()
        eventually(lambda: host.pubsub.statistics()["tracking_total_keys"] == 0)


def test_a_follower_reads_at_the_leader_and_flushes_after_the_reply(tmp_path: Path) -> None:
    with ticking(tmp_path) as host, host.connect() as peer:
        node = Leased(host)
        node.follow(1)
        setup = ("hello 3", "ew.consistency one", "client tracking on", "get k")
        peer.send(b"".join(request(*words.split()) for words in setup))
        node.tick(lambda: node.sent)
        assert len(peer.arrived()) == 3
        host.pubsub.leaders_changed(LeadersChanged(leased=True, leaders=(("other", 1),)))
        node.tick()
        assert silent(peer)
        host.frontend.batches.forwarded(node.sent[0].number, b"$3\r\nold\r\n")
        assert [decode(peer.reply()) for _ in range(2)] == [b"old", [b"invalidate", None]]


def test_a_flush_invalidates_everything(both: Both) -> None:
    reader = both.another()
    reader.run("! hello 3 / set k v / client tracking on / get other")
    both.run("flushall")
    assert decode(reader.compare_next()) == [b"invalidate", None]


def test_reads_of_a_transaction_are_tracked_from_its_end(both: Both) -> None:
    reader = both.another()
    reader.run("! hello 3 / client tracking on optin / client caching yes / multi / get a / get end")
    both.run("set a 1")
    reader.run("exec")
    both.run("set a 2 / set end 1")
    assert set(invalidated(reader.ours)) == set(invalidated(reader.theirs)) == {b"a"}


@pytest.mark.parametrize("durability", ["os", "always"])
@pytest.mark.parametrize("mode", [(), ("bcast",)])
def test_an_invalidation_precedes_the_replies_after_the_write(tmp_path: Path, durability: str, mode: tuple) -> None:
    with served(tmp_path, durability) as host, host.connect() as reader, host.connect() as other:
        # The report at the end of a tick is too late for the commands of its later rounds.
        host.peers.replicate = lambda _members: None
        reader.ask("hello", 3)
        reader.ask("client", "tracking", "on", *mode)
        for writer in (other, reader) * 5:
            reader.ask("get", "k")
            assert writer.ask("eval", "return redis.call('set', KEYS[1], 1)", 1, "k") == b"+OK\r\n"
            assert decode(reader.ask("ping")) == [b"invalidate", [b"k"]]
            assert reader.reply() == b"+PONG\r\n"


def test_a_purged_key_is_invalidated(tmp_path: Path) -> None:
    with served(tmp_path) as host, Peer(host.port) as peer:
        for command in ("set k v", "hello 3", "client tracking on", "get k"):
            peer.ask(*command.split())
        drop_keys(host.store, [b"k"])
        assert decode(peer.reply()) == [b"invalidate", [b"k"]]


def test_the_client_that_fills_the_table_loses_its_oldest_keys(tmp_path: Path) -> None:
    keys = [b"%01000d" % number for number in range(200)]
    with served(tmp_path) as host:
        tracking = host.pubsub.tracking
        tracking.bytes_max = 100_000
        with Peer(host.port) as modest, Peer(host.port) as greedy:
            for peer in (modest, greedy):
                peer.ask("hello", 3)
                peer.ask("client", "tracking", "on")
                peer.ask("get", keys[0])
            greedy.ask("mget", *keys)
            assert invalidated(greedy, keys[100]) == keys[:100]
            assert modest.ask("ping") == b"+PONG\r\n"
            assert 80_000 < tracking.table_bytes <= 100_000
        eventually(lambda: tracking.table_bytes == 0)

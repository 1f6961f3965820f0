"""Keyspace notifications, compared with Redis event by event."""

from __future__ import annotations

import math
import time
from collections.abc import Iterator
from types import SimpleNamespace

import pytest

from everwrite.api.database import open_database
from everwrite.errors import ConfigError
from everwrite.server.common.settings.config import load
from everwrite.server.replication.protocol.effects import LeadersChanged
from everwrite.server.requests.pubsub.topics import EXPIRED
from tests.support import native
from tests.support.differential import Both, commands_of, decode
from tests.support.serving import Peer, served, ticking

SCRIPTS = {
    "strings": """
        set s 1 / set s 2 nx / set s 2 ex 100 / set s 3 keepttl / setnx s 1 / setnx t 1 / setex t 100 1
        psetex t 9999 1
        getset s 1 / mset a 1 b 2 / msetnx a 1 c 2 / msetnx c 1 d 2 / incr n / decr n / incrby n 2 / decrby n 2
        incrbyfloat f 1.5 / append s x / setrange s 1 y / incr s / getex s / getex s ex 100 / getex s persist
        getex s exat 1 / getdel a / getdel a / get nothing / mget b nothing / setbit bits 1 1 / bitfield bits set u8 0 7
        bitfield bits get u8 0 / bitop not other bits / pfadd h a / pfadd h a / pfmerge g h
    """,
    "keys": """
        mset a 1 b 2 c 3 d 4 / del a nothing a / unlink b / del nothing / expire c 100 / pexpire c 9999 / persist c
        persist c / expire nothing 1 / expire c -1 / rename d e / set f 1 / renamenx e f / renamenx e g / rename g f
        copy f g / copy f g / copy f g replace / copy f h db 1 / move f 2 / select 2 / set k v / del f / select 0
        rpush l 2 1 / sort l store m / sort l / lpush g x / multi / move l 3 / copy m c db 4 / exec
    """,
    "lists": """
        lpush l a b / rpush l c d e f g h / lpushx l a / rpushx no a / linsert l before c x / linsert l before no x
        lset l 0 y / lpop l / rpop l / lrem l 1 x / lrem l 1 no / ltrim l 0 4 / lmove l m left right / rpoplpush m l
        lmove l l left right / lmpop 2 no l right / blpop no l 1 / brpop l 1 / blmove l m right left 1
        brpoplpush m l 1 / blmpop 1 1 l left count 9 / rpush l a / ltrim l 1 0
    """,
    "sets": """
        sadd s a b c / sadd s a / srem s a / srem s a / smove s t b / sunionstore u s t / sinterstore u s t
        sinterstore u s t / sdiffstore u s t / spop s / srem t b
    """,
    "hashes": """
        hset h a 1 / hsetnx h a 1 / hsetnx h b 1 / hmset h c 1 / hincrby h a 1 / hincrbyfloat h f 1.5
        hexpire h 100 fields 1 a / hexpire h 100 fields 1 no / hpersist h fields 1 a / hdel h no / hdel h a b c f
    """,
    "sorted sets": """
        zadd z 1 a 2 b 3 c 4 d 5 e 6 f 7 g 8 h 9 i 10 j / zadd z incr 1 a / zadd z nx 1 a / zincrby z 1 a / zrem z a
        zrem z a / zunionstore u 1 z / zinterstore u 2 z u / zdiffstore u 2 z u / zrangestore u z 0 0 / zpopmin u
        zpopmax z / zremrangebyscore z 2 2 / zremrangebyrank z 0 0 / zmpop 1 z min / bzpopmin z 1 / bzpopmax z 1
        bzmpop 1 1 z max / zadd y 0 a / zremrangebylex y - + / geoadd g 1 1 a / georadius g 1 1 1 km store r
        geosearchstore r g frommember a byradius 1 km
    """,
    "streams": """
        xadd x 1-1 a 1 / xadd x 2-1 a 1 / xadd x 3-1 a 1 / xgroup create x g 0 / xgroup createconsumer x g c
        xreadgroup group g c streams x > / xack x g 1-1 / xgroup setid x g 0 / xgroup delconsumer x g c
        xgroup destroy x g / xdel x 1-1 / xdel x 1-1 / xtrim x maxlen 1 / xtrim x maxlen 1 / xsetid x 9-1
        xadd y maxlen 1 1-1 a 1 / xadd y maxlen 1 2-1 a 1 / xadd y minid 3 3-1 a 1 / xadd y maxlen 9 4-1 a 1
        xgroup create y g 0 / xreadgroup group g c streams y > / xreadgroup group g c streams y >
        xclaim y g d 0 3-1 / xautoclaim y g e 0 0 / xautoclaim y g e 0 0 / xadd z maxlen 0 1-1 a 1
    """,
    "groups": """
        multi / set a 1 / publish __key:between x / rpush l a / incr l / exec / multi / set b 1 / discard
        eval "redis.call('set', 'a', 2) redis.call('publish', '__key:script', 'x') redis.call('lpop', 'l')" 0
        eval "redis.call('set', 'a', 3) redis.call('publish', '__key:script', 'x') return redis.call('incr', 'no', 1)" 0
    """,
}


@pytest.fixture
def listener(both: Both) -> Iterator[Both]:
    """A subscriber to all events."""
    subscriber = both.another()
    subscriber.compare("psubscribe", "__key*")
    yield subscriber
    both.compare("config", "set", "notify-keyspace-events", "")


def events(peer: Peer) -> list[list[bytes]]:
    """The messages before the next end mark."""
    found = []
    while (message := decode(peer.reply())[2:])[0] != b"__key:end":
        found.append(message)
    return found


@pytest.mark.parametrize("family", SCRIPTS)
def test_events_of_commands(both: Both, listener: Both, family: str) -> None:
    both.compare("config", "set", "notify-keyspace-events", "KEAn")
    marker, found = both.another(), []
    for words in commands_of(SCRIPTS[family]):
        both.ask(*words)
        marker.ask("publish", "__key:end", "")
        if (ours := events(listener.ours)) != (theirs := events(listener.theirs)):
            found.append((b" ".join(words), ours[::2], theirs[::2]))
    assert not found, "\n".join(map(str, found))


def test_writes_at_serial_have_their_events(both: Both, listener: Both, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(both.host.intake, "_timeout_seconds", 30.0)
    monkeypatch.setattr(both.host.intake._stages.serial, "_patience", 30.0)
    both.compare("config", "set", "notify-keyspace-events", "KEAn")
    writer = both.another()
    assert writer.ours.ask("ew.consistency", "serial") == b"+OK\r\n"
    writer.run("""
        set s 1 / set s 2 nx / set s x ex 100 / incr s / persist s / get s / getdel s / del s / incr n / expire n 0
        select 1 / set s 1 / del s
    """)
    both.ask("publish", "__key:end", "")
    assert events(listener.ours) == events(listener.theirs) != []


@pytest.mark.parametrize("flags", ["", "A", "K", "Kg", "E$", "Elg", "Em", "Kn"])
def test_flags_select_events(both: Both, listener: Both, flags: str) -> None:
    both.compare("config", "set", "notify-keyspace-events", flags)
    both.run("set a 1 / rpush l a / lpop l / get a / get b / mget a b c / lrange l 0 1 / del a / publish __key:end 1")
    assert events(listener.ours) == events(listener.theirs)


def test_flags_are_checked_and_normalized(both: Both, listener: Both) -> None:
    for flags in ("KEA", "xE", "g$lshzxetdKE", "mAK", "nEh", "Q"):
        both.run(f"config set notify-keyspace-events {flags} / config get notify-keyspace-events")
    assert load(flags={"notify_keyspace_events": "KEA"}).config.notify_keyspace_events == "AKE"
    with pytest.raises(ConfigError, match="letters out of"):
        load(flags={"notify_keyspace_events": "yes"})


def test_expired_keys_are_announced_once_and_unread(both: Both, listener: Both) -> None:
    both.run("""
        config set notify-keyspace-events Ex / multi / set deleted 1 px 20 / del deleted / set kept 1 px 20
        persist kept / set k 1 px 30 / rpush l 1 / pexpire l 40 / exec
    """)
    assert [decode(listener.ours.reply())[2:] for _ in range(2)] == [
        [b"__keyevent@0__:expired", k] for k in (b"k", b"l")
    ]
    both.ours.ask("set", "k", "2")
    both.ours.ask("publish", "__key:end", "")
    assert events(listener.ours) == []


def test_more_keys_expire_than_one_pass_reports(both: Both, listener: Both) -> None:
    both.compare("config", "set", "notify-keyspace-events", "Ex")
    script = "for i = 1, 1200 do redis.call('set', i, 1, 'px', 10) end"
    both.ours.ask("eval", script, 0)
    assert sorted(int(decode(listener.ours.reply())[3]) for _ in range(1200)) == list(range(1, 1201))


def test_a_ttl_that_arrives_after_its_end_is_announced(tmp_path) -> None:
    with open_database(tmp_path / "remote", background=False, now_ms=int(time.time() * 1000) - 60_000) as remote:
        remote[b"k"] = b"v"
        native.expire_at(remote, b"k", remote.wall_ms() + 1000)
        with served(tmp_path / "local") as host, Peer(host.port) as peer:
            peer.ask("config", "set", "notify-keyspace-events", "Ex")
            peer.ask("subscribe", "__keyevent@0__:expired")
            for batch in remote.changes({}):
                host.store.apply(batch)
            assert decode(peer.reply())[-1] == b"k"


def test_a_node_drops_an_expired_event_that_it_has_had_before_the_subscription(tmp_path):
    channel = b"__keyevent@0__:expired"
    first, second = ((EXPIRED, channel, expiry_ms.to_bytes(8) + key) for expiry_ms, key in ((1, b"a"), (2, b"b")))
    with served(tmp_path) as host, host.connect() as peer:
        host.call(host.pubsub._deliver_here, [first])
        peer.ask("subscribe", channel)
        host.call(host.pubsub._deliver_here, [first, second])
        assert decode(peer.reply()) == [b"message", channel, b"b"]


@pytest.mark.parametrize(("sharded", "lag_ms"), [(False, 60_000), (True, 10_000)])
def test_a_replica_set_without_a_leader_delays_the_reaping_of_the_others_by_a_bounded_time(tmp_path, sharded, lag_ms):
    with ticking(tmp_path) as host:
        pubsub, now_ms = host.pubsub, host.store.wall_ms()
        pubsub._store = SimpleNamespace(wall_ms=lambda: now_ms)
        pubsub._frontend = SimpleNamespace(quorums=SimpleNamespace(sharded=sharded))
        pubsub._events, pubsub._watches_expiry = SimpleNamespace(expired_until_ms=math.inf), True
        pubsub.leaders_changed(LeadersChanged(True, leaders=(("b", 0b01), ("c", 0b10))))
        pubsub.leaders_changed(LeadersChanged(True, leaders=(("b", 0b01),)))
        now_ms += 60_000
        pubsub._note_announced()
        assert now_ms - pubsub.reported_expiry_ms() == pytest.approx(lag_ms, abs=300)

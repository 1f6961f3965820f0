"""The commands of Redis 8, against stated replies of Redis 8.8. A reference server that has them is checked too."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from everwrite.bindings.overrides import override_page
from tests.support import eventually
from tests.support.differential import Both, Error, commands_of, decode, random_commands
from tests.support.sampling import seeds
from tests.support.serving import Peer, request, served
from tests.support.stores import exchange

FAR = 4_000_000_000
SINCE = (8, 8)

# Each line: commands, the reply to the last one as JSON, and optionally its keyspace events.
TRANSCRIPTS = {
    "hash": f"""
        hsetex h fxx fields 1 a 1 => 0 =>
        hsetex h exat {FAR} fields 3 a 0 a 1 b 2 => 1 => new:h hset:h hexpire:h
        hsetex h fnx fields 2 c 3 a 4 => 0 =>
        hsetex h fields 2 a 5 c 6 keepttl => 1 => hset:h
        hsetex h fxx fields 1 b 7 / hexpiretime h fields 3 a b c => [{FAR}, -1, -1]
        hgetex h fields 2 a no => ["5", null] =>
        hgetex h fields 1 b exat {FAR + 1} => ["7"] => hexpire:h
        hgetex h persist fields 1 a => ["5"] => hpersist:h
        hgetex h persist fields 1 a => ["5"] =>
        hexpiretime h fields 2 a b => [-1, {FAR + 1}]
        hgetex h px 0 fields 2 a a => ["5", null] => hdel:h
        hsetex h pxat 1 fields 1 b 8 => 1 => hset:h hdel:h
        hgetdel h fields 3 b c c => [null, "6", null] => hdel:h del:h
        hgetex h ex 1 fields 1 a => [null] =>
    """,
    "hash errors": """
        set s v / hgetdel s fields 1 a => "WRONGTYPE Operation against a key holding the wrong kind of value"
        hsetex s fields 1 a 1 => "WRONGTYPE Operation against a key holding the wrong kind of value"
        hgetdel h fields 2 a => "ERR The `numfields` parameter must match the number of arguments"
        hgetex h ex -1 fields 1 a => "ERR invalid expire time, must be >= 0"
        hgetex h px 70368744177664 fields 1 a => "ERR invalid expire time in 'hgetex' command"
        hgetex h ex 1 persist => "ERR Only one of EX, PX, EXAT, PXAT or PERSIST arguments can be specified"
        hgetex h keepttl fields 1 a => "ERR unknown argument: keepttl"
        hgetex h fields 1 a ex => "ERR missing expire time"
        hsetex h fields 0 a 1 => "ERR invalid number of fields"
        hsetex h fields 2 a 1 b => "ERR wrong number of arguments"
        hsetex h fnx fxx fields 1 a 1 => "ERR Only one of FXX or FNX arguments can be specified"
        exists h => 0
    """,
    "string": f"""
        msetex 2 a 1 b 2 nx exat {FAR} => 1 => new:a expire:a set:a new:b expire:b set:b
        msetex 2 c 1 a 3 nx => 0 =>
        msetex 2 a 3 c 1 xx => 0 =>
        msetex 2 a 4 ex 5 keepttl => 1 => set:a new:ex set:ex
        msetex 1 b 6 xx / mget a b c ex => ["4", "6", null, "5"]
        expiretime a => {FAR}
        expiretime b => -1
        command getkeys msetex 2 a 1 b 2 ex 3 => ["a", "b"]
        msetex 2 a 1 b => "ERR wrong number of key-value pairs"
        msetex 0 a 1 => "ERR invalid numkeys value"
        msetex 1 a 1 get => "ERR syntax error"
        msetex 1 a 1 ex 0 => "ERR invalid expire time in 'msetex' command"
        delex a ifeq 5 => 0 =>
        delex a ifne 4 => 0 =>
        delex a ifeq 4 => 1 => del:a
        delex b ifne 4 => 1 => del:b
        set s v / digest s => "f7042be43fb80714"
        delex s ifdne f7042be43fb80714 => 0
        delex s ifdeq f7 => "ERR must be exactly 16 hexadecimal characters"
        delex s if v => "ERR Invalid condition. Use IFEQ, IFNE, IFDEQ, or IFDNE"
        delex s ifdeq F7042BE43fb80714 => 1
        digest s => null
        sadd t a / delex t ifeq a => "ERR Key should be of string type if conditions are specified"
        delex t => 1 => del:t
    """,
    "stream": """
        xdelex x ids 2 1 2 => [-1, -1]
        xadd x 1 a b / xadd x 2 a b / xadd x 3 a b / xadd x 4 a b / xadd x 5 a b / xackdel x g ids 1 1 => [-1]
        xgroup create x g 0 / xreadgroup group g c count 4 streams x > / xgroup create x h 0 => "OK"
        xreadgroup group h c count 3 streams x > / xdelex x acked ids 2 1 5 => [2, 2] =>
        xackdel x g acked ids 4 1 4 5 1 => [2, 2, -1, -1] =>
        xackdel x h ids 1 1 acked => [1] => xdel:x
        xdelex x ids 2 2 2 => [1, -1] => xdel:x
        xackdel x g keepref ids 1 2 => [1] =>
        xackdel x g delref ids 1 3 => [1] => xdel:x
        xpending x h => [1, "2-0", "2-0", [["c", "1"]]]
        xdelex x delref ids 1 2 => [-1] =>
        xpending x h => [0, null, null, null]
        xdelex x ids 2 4 z => "ERR Invalid stream ID specified as stream command argument"
        xdelex x ids 2 4 => "ERR The `numids` parameter must match the number of arguments"
        xdelex x ids 0 4 => "ERR Number of IDs must be a positive integer"
        xdelex x acked delref ids 1 4 => "ERR syntax error"
        xrange x - + => [["4-0", ["a", "b"]], ["5-0", ["a", "b"]]]
    """,
    "set": """
        set k a ifdeq f7042be43fb80714 => null =>
        set k a ifne b => "OK" => new:k set:k
        set k b ifne a get => "a" =>
        set k v ifne a ifne b get => "a" => set:k
        set k w ifdne f7042be43fb80714 => null
        set k w ifdeq f7042be43fb80714 / get k => "w"
        set k v ifdeq f7 => "ERR must be exactly 16 hexadecimal characters"
        set k v ifne a ifeq w => "ERR syntax error"
        sadd s a / set s v ifne a => "WRONGTYPE Operation against a key holding the wrong kind of value"
    """,
    "bitop": """
        mset x g0 y a z b0! / bitop diff r x y z => 3 => new:r set:r
        bitfield r get u24 0 => [262144]
        bitop diff1 r x y z / bitfield r get u24 0 => [33]
        bitop andor r x y z / bitfield r get u24 0 => [6500352]
        bitop one r x y z / bitfield r get u24 0 => [262177]
        bitop andor r x => "ERR BITOP ANDOR must be called with at least two source keys."
    """,
    "trim": """
        xadd x 1 a b / xadd x 2 a b / xadd x 3 a b / xadd x 4 a b / xadd x 5 a b / xgroup create x g 0 => "OK"
        xreadgroup group g c count 4 streams x > / xtrim x maxlen 0 acked => 0 =>
        xack x g 1 3 / xtrim x maxlen ~ 0 acked => 2 => xtrim:x
        xadd x keepref maxlen 3 6 a b / xpending x g => [2, "2-0", "4-0", [["c", "2"]]]
        xadd x minid 6 delref 7 a b => "7-0" => xadd:x xtrim:x
        xpending x g => [1, "2-0", "2-0", [["c", "1"]]]
        xadd x acked maxlen 0 8 a b => "8-0" => xadd:x
        xtrim x acked delref maxlen 0 => "ERR syntax error"
        eval "for n = 9, 400 do redis.call('xadd', 'x', n, 'a', 'b') end" 0 / xlen x => 395
        xreadgroup group g c count 150 streams x > / xreadgroup group g c noack streams x > / xlen x => 395
        xtrim x maxlen 160 acked => 235
        xtrim x maxlen 11 delref / xpending x g => [2, "2-0", "155-0", [["c", "2"]]]
    """,
    "idempotent": """
        xadd x 9000000000000 a b / xadd x idmp p one * a b => "9000000000000-1" => xadd:x
        xadd x idmp p one maxlen 0 * a c => "9000000000000-1" =>
        xadd x idmp q one * a b => "9000000000000-2"
        xadd x idmpauto p * a b c d / xtrim x maxlen 0 / xadd x idmpauto p * c d a b => "9000000000000-3"
        xadd x idmpauto p * a d c b => "9000000000000-4"
        del x / xadd x 9000000000001 a b / xadd x idmp p one * a b => "9000000000001-1"
        del x / xadd x 9000000000001 a b / xadd x * other message / xadd x idmp p one * a b => "9000000000001-2"
        xadd x idmp p two 5 a b => "ERR syntax error, IDMP/IDMPAUTO can be used only with auto-generated IDs"
        xadd x idmp p "" * a b => "ERR syntax error, IDMP requires a non-empty idempotent ID"
        keys * => ["x"]
    """,
    "claim": """
        xgroup create x g 0 mkstream / xadd x 1 a b / xreadgroup group g c streams x > / xadd x 2 a b => "2-0"
        xreadgroup group g d claim 900000 streams x > / xpending x g => [2, "1-0", "2-0", [["c", "1"], ["d", "1"]]]
        xreadgroup group g d claim -1 streams x > => "ERR min-idle-time must be a positive integer"
        xread claim 1 streams x 0 => "ERR The CLAIM option is only supported by XREADGROUP. You called XREAD instead."
    """,
    "increx": f"""
        increx a => [1, 1] => new:a incrby:a
        increx a byint 5 lbound 10 exat {FAR} => [1, 0] =>
        increx a byint 5 lbound 10 saturate exat {FAR} => [10, 9] => incrby:a expire:a
        increx a exat {FAR + 1} enx => [11, 1] => incrby:a
        expiretime a => {FAR}
        increx a byint -1 ubound 5 saturate persist => [5, -6] => incrby:a persist:a
        increx a persist => [6, 1] => incrby:a
        increx a pxat 1 => [7, 1] => del:a
        increx a ubound 0 / exists a => 0
        increx a byint 0 / get a => "0"
        set m 9223372036854775807 / increx m => [9223372036854775807, 0]
        increx m ubound -9223372036854775808 saturate => "ERR applied increment would overflow"
        increx f byfloat 1.5 => ["1.5", "1.5"] => new:f incrbyfloat:f
        increx f byfloat 0.1 ubound 1.55 => ["1.5", "0"] =>
        increx f byfloat 0.1 ubound 1.55 saturate => ["1.55", "0.05"]
        set g 1e30 exat {FAR} / increx g byfloat 1 ubound 5 saturate / get g => "5"
        expiretime g => {FAR}
        increx f => "ERR value is not an integer or out of range"
        increx f byfloat inf => "ERR BYFLOAT increment cannot be Infinity"
        increx a lbound 5 ubound 4 => "ERR LBOUND can't be greater than UBOUND"
        increx a enx => "ERR ENX flag requires an expiration"
        increx a ex 0 => "ERR invalid expire time in 'increx' command"
        increx a byint 1 byint 2 => "ERR syntax error"
    """,
    "release": """
        xadd x 1 a b / xadd x 2 a b / xadd x 3 a b / xadd x 4 a b / xgroup create x g 0 => "OK"
        xreadgroup group g c count 3 streams x > / xnack x g fail ids 2 1 4 => 1 =>
        xpending x g => [3, "1-0", "3-0", [["c", "2"]]]
        xnack x g silent ids 2 2 2 => 2
        xnack x g fatal force ids 2 4 9 / xnack x g fail retrycount 7 ids 1 3 => 1
        xpending x g - 3 9 => [["1-0", "", -1, 1], ["2-0", "", -1, 0], ["3-0", "", -1, 7]]
        xpending x g idle 9 4 4 1 => [["4-0", "", -1, 9223372036854775807]]
        copy x y / xpending y g => [4, "1-0", "4-0", []]
        xclaim x g d 99999999999999 2 justid => ["2-0"]
        xautoclaim x g d 900000 0 justid => ["0-0", ["1-0", "3-0", "4-0"], []]
        xnack x g no ids 1 1 => "ERR mode must be SILENT, FAIL, or FATAL"
        xnack x g fail ids 2 1 => "ERR number of IDs doesn't match numids"
        xnack x g fail ids 2 1 z => "ERR Invalid stream ID specified as stream command argument"
        xnack x h fail ids 1 1 => "NOGROUP No such key 'x' or consumer group 'h'"
    """,
    "count": """
        zadd y 5 m / zadd z 7 m 1 n / zunionstore r 2 y z aggregate count / zmscore r m n => ["2", "1"]
        zinterstore r 2 y z weights 2 3 aggregate count / zscore r m => "5"
    """,
    "nested": """
        select 2 / multi / msetex 2 a 1 b 2 / hsetex h ex 100 fields 1 f v / delex a ifeq 1 / exec => [1, 1, 1]
        eval "redis.call('msetex', 1, 'b', 3, 'xx') return redis.call('hgetdel', 'h', 'fields', 1, 'f')" 0 => ["v"]
        mget a b => [null, "3"]
        select 0 / dbsize => 0
    """,
}
# By the length of a value whose bytes count up modulo 251. XXH3 has a formula for each range of lengths.
DIGESTS = {
    0: "2d06800538d394c2", 1: "c44bdff4074eecdb", 3: "5f4299fc161c9cbb", 4: "60dab036a58211f2",
    8: "3a1c2d7c85af88f8", 9: "e9612598145bb9dc", 16: "8355e3a6f61770db", 17: "9ef341a99de37328",
    96: "278a3e12ea046dfb", 128: "85c6174c7ff4c46b", 129: "ec7642b431ba3e5a", 240: "375a384d957fe865",
    241: "02e8cd95421c6d02", 1024: "e5d78bafa45b2aa5", 1025: "e95c42288f28186e", 5000: "b418500fc42320ee",
}  # fmt: skip


def as_json(reply: Any) -> Any:
    if isinstance(reply, list):
        return [as_json(each) for each in reply]
    if isinstance(reply, float):
        return f"{reply:g}"
    return reply.decode() if isinstance(reply, bytes) else reply


@pytest.fixture
def servers(both: Both) -> Iterator[list[tuple[Peer, Peer]]]:
    """A connection and a subscriber to keyspace events: of this server, and of Redis if it has the commands."""
    listener = both.another()
    both.run("config set notify-keyspace-events EAn")
    listener.run("! hello 3 / psubscribe __keyevent@*")
    yield [(both.ours, listener.ours), (both.theirs, listener.theirs)][: 1 + (both.redis.version >= SINCE)]
    both.compare("config", "set", "notify-keyspace-events", "")


def run_with_events(peer: Peer, listener: Peer, words: list[bytes]) -> tuple[Any, list[str]]:
    reply = as_json(decode(peer.ask(*words)))
    if reply == "QUEUED" or words == [b"multi"]:
        return reply, []
    peer.ask("publish", "__keyevent@:end", "")
    messages = iter(lambda: decode(listener.reply())[2:], [b"__keyevent@:end", b""])
    return reply, [(channel.partition(b":")[2] + b":" + key).decode() for channel, key in messages]


@pytest.mark.parametrize("name", TRANSCRIPTS)
def test_replies_and_events(servers: list[tuple[Peer, Peer]], name: str) -> None:
    for peer, listener in servers:
        for line in TRANSCRIPTS[name].strip().splitlines():
            commands, expected, *expected_events = line.split(" =>")
            reply, events = [run_with_events(peer, listener, words) for words in commands_of(commands)][-1]
            assert reply == json.loads(expected), line
            assert not expected_events or events == expected_events[0].split(), line


def test_digests(servers: list[tuple[Peer, Peer]]) -> None:
    for peer, _ in servers:
        for size, digest in DIGESTS.items():
            peer.ask("set", "k", bytes(at % 251 for at in range(size)))
            assert decode(peer.ask("digest", "k")) == digest.encode(), size


def entries_of(reply: bytes) -> list[list[Any]]:
    return dict(decode(reply))[b"x"]


def test_claim_delivers_the_longest_idle_entries_before_new_ones(servers: list[tuple[Peer, Peer]]) -> None:
    script = """
        xadd x 1 a b / xadd x 2 a b / xadd x 3 a b / xadd x 4 a b / xgroup create x g 0
        xreadgroup group g c streams x > / xclaim x g c 0 1 2 idle 700000 / xclaim x g c 0 3 idle 900000 justid
        xdel x 1 / xadd x 5 a b / xadd x 6 a b
    """
    for peer, _ in servers:
        for words in commands_of(script):
            peer.ask(*words)
        for count, expected in (1, [(b"3-0", 9, 1)]), (2, [(b"2-0", 7, 2), (b"5-0", 0, 0)]):
            reply = peer.ask(*f"xreadgroup group g d count {count} claim 500000 streams x >".split())
            assert [(name, idle // 100_000, times) for name, _, idle, times in entries_of(reply)] == expected
        owned = decode(peer.ask("xpending", "x", "g", "-", "+", 9, "d"))
        assert [(row[0], row[3]) for row in owned] == [(b"2-0", 3), (b"3-0", 2), (b"5-0", 1)]


def test_a_blocked_claim_wakes_when_an_entry_becomes_idle(tmp_path: Path) -> None:
    with served(tmp_path) as host, ExitStack() as stack:
        peer, *readers = (stack.enter_context(host.connect()) for _ in range(5))
        peer.ask("xgroup", "create", "x", "g", 0, "mkstream")
        commands = [
            request(*f"xreadgroup group g c block 0 {option} streams x >".split())
            for option in ("", "", "claim 9223372036854775807", "claim 50")
        ]
        for count, (reader, command) in enumerate(zip(readers, commands, strict=True), 1):
            reader.send(command)
            eventually(lambda count=count: b"blocked_clients:%d" % count in peer.ask("info", "clients"))
        peer.ask("xadd", "x", 1, "a", "b")
        assert entries_of(readers[0].reply()) == [[b"1-0", [b"a", b"b"]]]
        for deliveries in (1, 2):
            [[name, _, idle, times]] = entries_of(readers[-1].reply())
            assert (name, idle >= 50, times) == (b"1-0", True, deliveries)
            readers[-1].send(commands[-1])
        assert readers[1].arrived() == readers[2].arrived() == []


def test_a_release_wakes_a_blocked_claim_and_survives_a_dump(tmp_path: Path) -> None:
    with served(tmp_path) as host, host.connect() as peer, host.connect() as reader:
        for words in commands_of(
            "xadd x 1 a b / xadd x 2 a b / xgroup create x g 0 / xreadgroup group g c streams x >"
        ):
            peer.ask(*words)
        reader.send(b"xreadgroup group g d block 0 count 1 claim 900000 streams x >\r\n")
        eventually(lambda: b"blocked_clients:1" in peer.ask("info", "clients"))
        peer.ask("xnack", "x", "g", "fail", "ids", 2, 1, 2)
        assert [entry[0] for entry in entries_of(reader.reply())] == [b"1-0"]
        peer.ask("restore", "y", 0, decode(peer.ask("dump", "x")))
        assert decode(peer.ask("xpending", "y", "g", 2, 2, 1)) == [[b"2-0", b"", -1, 1]]


def test_a_replica_knows_the_messages_of_an_idempotent_producer(tmp_path: Path) -> None:
    words = "xadd", "x", "idmp", "producer", "message", "*", "f", "v"
    with served(tmp_path / "a") as here, served(tmp_path / "b") as there, here.connect() as a, there.connect() as b:
        first = a.ask(*words)
        exchange(here.store, there.store)
        assert (b.ask(*words), b.ask("xlen", "x")) == (first, b":1\r\n")


@pytest.mark.parametrize("rewrite", ["rename", "restore", "override"])
def test_an_idempotent_message_outlasts_a_rewrite_of_its_stream(tmp_path: Path, rewrite: str) -> None:
    words = "xadd", "x", "idmp", "producer", "message", "*", "f", "v"
    with served(tmp_path) as host, host.connect() as peer:
        first = peer.ask(*words)
        if rewrite == "rename":
            assert (peer.ask("rename", "x", "y"), peer.ask("rename", "y", "x")) == (b"+OK\r\n",) * 2
        elif rewrite == "restore":
            assert peer.ask("restore", "x", 0, decode(peer.ask("dump", "x")), "replace") == b"+OK\r\n"
        else:
            assert not override_page(host.store, b"x", {7 << 16: host.store.last_timestamp}, None, 1 << 20)
        assert (peer.ask(*words), peer.ask("xlen", "x")) == (first, b":1\r\n")


def test_hsetex_takes_the_key_conditions_of_valkey_and_checks_sizes_first(both: Both) -> None:
    ask = both.ours.ask
    replies = [decode(ask("hsetex", "h", option, "fields", 1, at, "v")) for at, option in enumerate(["xx", "nx"] * 2)]
    assert replies == [0, 1, 1, 0]
    assert isinstance(decode(ask("hsetex", "h", "fields", 2, "a", "v", "f" * 70_000, "v")), Error)
    assert sorted(decode(ask("hkeys", "h"))) == [b"1", b"2"]


def test_acked_keeps_an_entry_that_arrived_below_the_last_delivered_id(tmp_path: Path) -> None:
    with served(tmp_path / "a") as here, served(tmp_path / "b") as there, here.connect() as a, there.connect() as b:
        b.ask("xadd", "x", 1, "late", 1)
        for words in commands_of("xadd x 2 f v / xgroup create x g 0 / xreadgroup group g c streams x >"):
            a.ask(*words)
        exchange(here.store, there.store)
        assert decode(a.ask("xdelex", "x", "acked", "ids", 1, 1)) == [2]
        assert b"late" in a.ask("xreadgroup", "group", "g", "c", "streams", "x", ">")
        assert decode(a.ask("xackdel", "x", "g", "acked", "ids", 2, 1, 2)) == [1, 1]
        exchange(here.store, there.store)
        assert decode(b.ask("xlen", "x")) == decode(b.ask("xpending", "x", "g"))[0] == 0


@pytest.mark.parametrize("seed", seeds(3, quick=0))
def test_random_commands(both: Both, seed: int) -> None:
    if both.redis.version < SINCE:
        pytest.skip("set EVERWRITE_TEST_REDIS to a redis-server 8.8 or later")
    templates = """
        hsetex H IF? exat|pxat TIME fields 2 F N F N / hsetex H IF? KEEP? fields 1 F N / hgetdel H fields 2 F F
        hgetex H exat TIME fields 2 F F / hgetex H persist fields 1 F / hexpiretime H fields 2 F F / hgetall H
        hincrby H F 1 / hgetex H WORD... WORD... / hsetex H WORD... WORD... WORD... / hgetdel H WORD... WORD...
        msetex 2 S N S N WHEN? KEEP? / msetex N S N WHEN? exat 4000000000 / delex S ifeq|ifne N / delex S
        digest S / expiretime S / get S / set S N ifeq|ifne N / append S WORD / bitop diff|diff1|andor|one S S...
        xtrim x maxlen|minid ID REF? / xadd x REF? maxlen|minid ID ID f v / xack x G ID ID / xrange x - +
        xadd x ID f v / xadd x ID f v / xgroup create x G 0 / xreadgroup group G c count N streams x > / xlen x
        xdelex x REF? ids 2 ID ID / xackdel x G REF? ids 3 ID ID ID / xpending x G / xdelex x WORD... WORD...
        xnack x G silent|fail|fatal FORCE? ids 2 ID ID / xclaim x G d 900000 ID justid / hget H F
        increx S byint N BOUND N CAP? / increx S byfloat 0.25 BOUND N CAP? exat TIME / increx S WORD... WORD...
    """
    pools: dict[str, list[Any]] = {
        "H": ["h", "i"], "S": ["s", "t", "i"], "F": list("abc"), "N": [1, 2, 3], "G": ["g", "h"],
        "IF": ["fnx", "fxx"], "WHEN": ["nx", "xx"], "KEEP": ["keepttl"], "TIME": [1, FAR, FAR + 1],
        "REF": ["keepref", "delref", "acked", "acked"], "ID": list(range(1, 9)),
        "FORCE": ["force"], "BOUND": ["lbound", "ubound"], "CAP": ["saturate"],
        "WORD": ["fields", "ids", 1, 1, "exat", "fnx", "keepttl", "persist", "acked"],
    }  # fmt: skip
    for run in range(10):
        both.clear()
        both.run(f"xadd x {number} f v".split() for number in range(1, 6))
        both.run(random_commands(10 * seed + run, templates, pools, 400))

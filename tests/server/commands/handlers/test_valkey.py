"""Valkey's additions to the commands, against stated replies of Valkey 9.1; and what both servers have."""

import json
import math
import random

import pytest

from tests.server.commands.handlers.test_redis_8 import as_json
from tests.support import eventually
from tests.support.differential import commands_of, decode
from tests.support.serving import served

SHA = "e0e1f9fabfc9d4800c877a703b823ac0578ff8db"
LONG = "a" * 2000

# Each line: commands, and the reply to the last one as JSON.
TRANSCRIPTS = {
    "options": """
        zadd z 1 m / zscan z 0 noscores => ["0", ["m"]]
        hset h a b / hscan h 0 noscores => "ERR NOSCORES option can only be used in ZSCAN"
        set s ab / bitcount s 1 => 3
        bitcount s -2 => 6
        bitcount s 5 => 0
    """,
    "polygon": """
        geoadd g 1 1 in 9 9 out 1.9 0.5 edge => 3
        geosearch g bypolygon 4 0 0 2 0 2 2 0 2 withdist asc => [["in", "16.9996"], ["edge", "114514.8274"]]
        geosearchstore d g bypolygon 3 0 0 2.2 0 0 2.2 / zrange d 0 -1 => ["in"]
        geosearch g bypolygon 4 0 0 2 0 1 1 => "ERR GEOSEARCH BYPOLYGON must have at least 3 vertices"
        geosearch g bypolygon 3 0 0 2 0 1 100 => "ERR invalid longitude,latitude pair 1.000000,100.000000"
        geosearch g fromlonlat 0 0 bypolygon 3 0 0 3 0 0 3 => "ERR syntax error"
        geosearch g bypolygon 3 0 0 3 0 0 3 byradius 1 m => "ERR syntax error"
    """,
    "scripts": f"""
        script show {SHA[::-1]} => "NOSCRIPT No matching script."
        script load "return 1" / script show {SHA.upper()} => "return 1"
        eval "return redis.call('wait', 1, 0)" 0 => 0
        eval "return redis.pcall('wait', 1, -1)" 0 => "ERR timeout is negative"
    """,
    "long patterns": f"""
        set {LONG}b 1 / keys {LONG}* => ["{LONG}b"]
        scan 0 match ?{LONG[1:]}* => ["0", ["{LONG}b"]]
        sadd s {LONG}b / sscan s 0 match {LONG}*b => ["0", ["{LONG}b"]]
        select 3 / set a 1 / keys {"a" * 65536} => []
        sadd s a / sscan s 0 match {"a" * 65536} => ["0", []]
    """,
    "server": """
        client capa redirect => "OK"
        config set min-replicas-to-write 0 min-slaves-max-lag 10 => "OK"
        commandlog reset slow / commandlog len slow => 0
        commandlog get 1 fast => "ERR type should be one of the following: slow, large-request, large-reply"
    """,
}


@pytest.fixture
def peer(tmp_path):
    with served(tmp_path) as host, host.connect() as connection:
        yield connection


@pytest.mark.parametrize("name", TRANSCRIPTS)
def test_replies(peer, name):
    for line in TRANSCRIPTS[name].strip().splitlines():
        commands, expected = line.split(" =>")
        replies = [as_json(decode(peer.ask(*words))) for words in commands_of(commands)]
        assert replies[-1] == json.loads(expected), line[:200]


@pytest.mark.parametrize(("longitude", "latitude", "radius"), [(0, 0, 80), (170, 75, 9), (-60, -40, 0.01)])
def test_a_polygon_holds_the_members_of_its_inner_circle_and_none_beyond_its_outer(peer, longitude, latitude, radius):
    def at(distance, angle):
        return longitude + distance * radius * math.cos(angle), latitude + distance * radius * math.sin(angle)

    turn = random.Random(1)
    for number in range(100):
        peer.ask("geoadd", "g", *at(0.95 if number % 2 else 1.01, turn.uniform(0, math.tau)), number)
    vertices = [each for corner in range(12) for each in at(1, corner * math.tau / 12)]
    found = decode(peer.ask("geosearch", "g", "bypolygon", 12, *vertices))
    assert sorted(map(int, found)) == [*range(1, 100, 2)]


@pytest.mark.parametrize("protocol", [2, 3])
def test_a_subscription_keeps_its_place_in_a_transaction(peer, protocol):
    for words in commands_of(f"hello {protocol} / multi / echo a / unsubscribe c / subscribe d / echo b"):
        peer.ask(*words)
    assert decode(peer.ask("exec")) == [b"a", [b"unsubscribe", b"c", 0], [b"subscribe", b"d", 1], b"b"]


def test_reset_is_the_next_thing_that_a_monitor_reads(peer):
    assert (peer.ask("monitor"), peer.ask("reset")) == (b"+OK\r\n", b"+RESET\r\n")


def test_waiting_clients_in_info(tmp_path):
    with served(tmp_path) as host, host.connect() as peer, host.connect() as popper, host.connect() as reader:

        def shows(*fields):
            return all(each.encode() in peer.ask("info", "all") for each in fields)

        peer.ask("xgroup", "create", "x", "g", 0, "mkstream")
        popper.send(b"blpop l 0\r\n")
        reader.send(b"xreadgroup group g c block 0 streams x >\r\n")
        eventually(lambda: shows("total_blocking_keys:2", "total_blocking_keys_on_nokey:1"))
        peer.ask("rpush", "l", 1)
        popper.reply()
        assert shows("cmdstat_blpop:calls=1,", "blocked_clients:1")
        peer.ask("client", "pause", 60_000, "write")
        popper.send(b"set k 1\r\n")
        eventually(lambda: shows("blocked_clients:2"))
        peer.ask("client", "unpause")
        assert (popper.reply(), shows("blocked_clients:1")) == (b"+OK\r\n", True)

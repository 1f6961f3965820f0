"""The tracked rows. Rows share nodes, so each has its own keys. A pattern must leave its data at the same size."""

from __future__ import annotations

import hashlib
import random
from collections.abc import Callable
from functools import partial

import hiredis
import pytest

from bench.tracking.clients import RedisConnection, exchange
from bench.tracking.comparison import overlap
from bench.tracking.workloads import Load, embedded, forwarding, idling, importing, serving, starting

Track = Callable[..., None]

KEYS = 2000
RANKED_MEMBERS = 200_000
VALUE = "x" * 100
SCRIPT = "redis.call('set', KEYS[1], ARGV[1]) return redis.call('get', KEYS[1])"
SET, GET = f"set key:{{i}} {VALUE}", "get key:{i}"
# For each type: the commands that add element `{i}` to a key, and a pattern of writes and reads of that element.
TYPES = {
    "counter": ("incr counter:{i}", "incrby counter:{i} 5 / get counter:{i}"),
    "bitmap": ("setbit bits {i} 1", "setbit bits {i} 0 / setbit bits {i} 1 / getbit bits {i}"),
    "hash": ("hset hash f{i} 1", "hdel hash f{i} / hset hash f{i} 2 / hget hash f{i}"),
    "set": ("sadd set m{i}", "srem set m{i} / sadd set m{i} / sismember set m{i}"),
    "list": ("rpush list e{i}", "rpush list e{i} / lpop list / lrange list 0 9"),
    "sorted_set": (
        "zadd zset {i} m{i}",
        "zrem zset m{i} / zadd zset {i} m{i} / zrange zset {i} +inf byscore limit 0 9",
    ),
    "geo": ("geoadd geo 1.{i} 2.{i} m{i}", "zrem geo m{i} / geoadd geo 1.{i} 2.{i} m{i} / geodist geo m{i} m{i}"),
    "hyperloglog": ("pfadd sketch m{i}", "pfadd sketch n{i} / pfcount sketch"),
    "stream": ("xadd stream * f {i}", f"xadd stream maxlen {KEYS} * f {{i}} / xrevrange stream + - count 5"),
    "json": ('json.set doc:{i} $ {{"n":0,"tags":["a"]}}', "json.numincrby doc:{i} $.n 1 / json.get doc:{i} $.tags"),
}
EXPIRING = {
    "cache": f"set cached:{{i}} {VALUE} ex 3600 / get cached:{{i}}",
    "limiter": "incr limit:{i} / expire limit:{i} 3600",
    "login": "hset login:{i} seen 1 / expire login:{i} 3600 / hget login:{i} seen",
    "new_key": "sadd new:{i} m / expire new:{i} 3600 / del new:{i}",
}


def commands(pattern: str, count: int = KEYS) -> list[bytes]:
    """The commands of a pattern, which " / " separates, for `count` values of `{i}` in a scattered order."""
    return [
        hiredis.pack_command(tuple(command.format(i=number * 7919 % KEYS).split()))
        for number in range(count)
        for command in pattern.split(" / ")
    ]


def test_import(track: Track) -> None:
    track(importing)


def test_start(track: Track) -> None:
    track(starting, overlap)


# Before the rows that give the shared nodes data to maintain.
def test_idle(track: Track) -> None:
    track(idling, partial(overlap, rounds=5))


@pytest.mark.parametrize("operation", ["put", "get"])
def test_embedded(track: Track, operation: str) -> None:
    track(partial(embedded, operation))


def test_remote_batch(track: Track) -> None:
    track(partial(embedded, "apply"))


@pytest.mark.parametrize("pattern", [SET, GET], ids=["SET", "GET"])
def test_one_node(track: Track, pattern: str) -> None:
    track(partial(serving, Load(commands(pattern), commands(SET))))


@pytest.mark.parametrize("pattern", [SET, GET], ids=["SET", "GET"])
def test_pipelined(track: Track, pattern: str) -> None:
    track(partial(serving, Load(commands(pattern), commands(SET), depth=16)))


@pytest.mark.parametrize("pattern", [SET, GET], ids=["SET", "GET"])
def test_three_nodes(track: Track, pattern: str) -> None:
    track(partial(serving, Load(commands(pattern), commands(SET), nodes=3)))


def test_forwarded_write(track: Track) -> None:
    track(partial(forwarding, "key:", Load(commands(SET))))


@pytest.mark.parametrize("pattern", [SET, GET], ids=["SET", "GET"])
def test_two_regions(track: Track, pattern: str) -> None:
    track(partial(forwarding, "unused:", Load(commands(pattern), commands(SET), depth=16)))


def test_info(track: Track) -> None:
    track(partial(serving, Load(commands("info", 1), commands(SET), connections=6)))


@pytest.mark.parametrize(("method", "body"), [("GET", ""), ("PUT", VALUE)], ids=["GET", "PUT"])
def test_http(track: Track, method: str, body: str) -> None:
    length = f"Content-Length: {len(body)}\r\n" if body else ""
    requests = [f"{method} /v1/keys/key:{i} HTTP/1.1\r\nHost: localhost\r\n{length}\r\n{body}" for i in range(KEYS)]
    track(partial(serving, Load([each.encode() for each in requests], commands(SET), http=True)))


@pytest.mark.parametrize("name", TYPES)
def test_type(track: Track, name: str) -> None:
    setup, pattern = TYPES[name]
    # 6 is a multiple of each pattern's length, so that one connection runs all commands for an element.
    track(partial(serving, Load(commands(pattern), commands(setup), depth=6, connections=24)))


@pytest.mark.parametrize("name", EXPIRING)
def test_ttl(track: Track, name: str) -> None:
    requests = commands(EXPIRING[name])
    track(partial(serving, Load(requests, requests, depth=6, connections=24)))


def test_script(track: Track) -> None:
    pattern = f"evalsha {hashlib.sha1(SCRIPT.encode()).hexdigest()} 1 key:{{i}} {VALUE}"
    track(partial(serving, Load(commands(pattern), [hiredis.pack_command(("script", "load", SCRIPT))], depth=4)))


def test_search(track: Track) -> None:
    words = random.Random(1)
    setup = commands("ft.create index prefix 1 article: schema text text tag tag n numeric sortable", 1)
    for number in range(KEYS):
        text = " ".join(f"w{words.randrange(500)}" for _ in range(20))
        setup.append(hiredis.pack_command(("hset", f"article:{number}", "text", text, "tag", number % 20, "n", number)))
    queries = []
    for number in range(60):
        queries += [(f"w{number}|w{number + 100}",), (f"@tag:{{{number % 20}}} @n:[{number} 1500]", "sortby", "n")]
    requests = [hiredis.pack_command(("ft.search", "index", *query)) for query in queries]

    def is_indexed(connection: RedisConnection) -> bool:
        [reply] = exchange([connection], commands("ft.search index * limit 0 0", 1))
        return reply == [KEYS]

    track(partial(serving, Load(requests, setup, connections=6, is_ready=is_indexed)))


# Last, because it leaves the shared nodes with much data.
@pytest.mark.parametrize("pattern", ["zrank ranked m{0}", "zrevrange ranked {0} {0}"], ids=["ZRANK", "ZREVRANGE"])
def test_rank(track: Track, pattern: str) -> None:
    setup = []
    for first in range(0, RANKED_MEMBERS, 1000):
        pairs = (word for number in range(first, first + 1000) for word in (number, f"m{number}"))
        setup.append(hiredis.pack_command(("zadd", "ranked", *pairs)))
    ranks = random.Random(1).sample(range(RANKED_MEMBERS), KEYS)
    requests = [hiredis.pack_command(tuple(pattern.format(rank).split())) for rank in ranks]
    # The first query builds the rank index, and a node has background work for a moment after so many writes.
    track(partial(serving, Load(requests, [*setup, requests[0]], settle_seconds=2)))

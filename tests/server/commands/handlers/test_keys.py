"""The commands on keys of any type, compared with Redis, and how their writes merge."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest

from everwrite.types.hyperloglog import sketch_access
from everwrite.types.registers import register_access
from tests.support import eventually
from tests.support.differential import Both, Error, random_commands
from tests.support.regions import Region, regions
from tests.support.serving import served
from tests.support.stores import exchange

FILL = """
set string text / incrby counter 7 / rpush list b a c a / sadd set 3 1 2 / hset hash f v n 1 / hincrby hash n 4
zadd zset 1.5 x -inf y / zincrby zset 2 x / set lasting v pxat 9000000000000
"""
KEYS = ("string", "counter", "list", "set", "hash", "zset", "lasting")


@pytest.fixture(scope="module")
def two(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Region]]:
    with regions(tmp_path_factory.mktemp("regions"), 2) as found:
        yield found


@pytest.fixture
def pair(two: list[Region]) -> list[Region]:
    """Two empty regions."""
    exchange(*(region.store for region in two))
    two[0]("flushall")
    exchange(*(region.store for region in two))
    return two


def test_arity(both: Both) -> None:
    both.compare_arity(
        "unlink touch keys randomkey rename renamenx copy move sort sort_ro dump restore flushdb flushall dbsize "
        "swapdb object object|encoding object|freq object|idletime object|refcount memory|usage memory|doctor "
        "memory|stats memory|purge memory|malloc-stats"
    )


def test_listing_counting_and_deleting(both: Both) -> None:
    both.run("randomkey / keys * / set only 1 / randomkey / unlink only" + FILL)
    for key in KEYS:
        kind = both.compare("type", key)[1:-2]
        ours, theirs = both.ask("scan", 0, "count", 100, "type", kind.upper())
        assert sorted(ours[1]) == sorted(theirs[1])
    both.run(r"""
        keys * / keys s* / keys *s?t / keys [hl]a* / keys [^hl]* / keys nothing / keys "" / keys \set / dbsize
        touch set set nothing / unlink set list nothing / unlink set / dbsize / scan 0 type nothing count 100
        rpush list a / scan 0 type sequence count 100 / scan 0 type "sorted set" count 100 / del list
        memory nothing key / memory / command getkeys memory usage key
        flushdb now / flushdb sync async / flushall now / dbsize / flushdb async / dbsize / keys *
        set a 1 / flushall sync / exists a / flushdb
    """)


@pytest.mark.parametrize("command", ["rename", "renamenx", "copy"])
def test_every_type_keeps_its_value_and_ttl(both: Both, command: str) -> None:
    both.run(FILL + "pexpireat hash 8000000000000")
    for key in KEYS:
        both.compare(command, key, f"new:{key}")
        both.compare_keys(key, f"new:{key}")
    both.run("""
        incr new:counter / hincrby new:hash n 1 / lpush new:list z / linsert new:list after a y / rpush new:list q
        zincrby new:zset 1 x / zrank new:zset x / lindex new:list 3
    """)
    both.compare_keys(*KEYS, *(f"new:{key}" for key in KEYS))


def test_fields_keep_their_ttls(both: Both) -> None:
    both.run("""
        hset h a 1 b 2 / hexpireat h 9000000000 fields 1 a / copy h c / hexpiretime c fields 2 a b
        hset e b 1 / hexpireat e 9000000000 fields 1 b / rename c e / hexpiretime e fields 2 a b
        hpexpire h 1 fields 1 b
    """)
    both.redis.eventually(lambda: both.ask("hexists", "h", "b") == (0, 0))
    both.run("rename h i / hgetall i / hlen i")


@pytest.mark.slow
def test_random_transfers(both: Both) -> None:
    templates = """
        set KEY VAL / incr KEY / rpush KEY VAL... / sadd KEY VAL... / hset KEY VAL VAL / zadd KEY 1 VAL
        pexpireat KEY 9000000000000 / unlink KEY... / touch KEY... / rename KEY KEY / renamenx KEY KEY / dbsize / keys *
        copy KEY KEY REPLACE? / copy KEY KEY db DB REPLACE? / move KEY DB / select DB / swapdb DB DB / pexpiretime KEY
        sort KEY alpha store KEY
    """
    pools = {"KEY": ["a", "b", "c", ""], "VAL": ["1", "2", "x"], "DB": [0, 1, 15], "REPLACE": ["replace"]}
    for seed in range(3):
        both.run(random_commands(seed, templates, pools, 250))
        for database in pools["DB"]:
            both.compare("select", database)
            both.compare_keys(*pools["KEY"])
        both.run("flushdb / select 1 / dbsize")


def test_invalid_transfers(both: Both) -> None:
    both.run("""
        set a 1 / rename a a / renamenx a a / rename b b / renamenx b a / copy a a / copy b b / copy a a db 0
        copy a b db / copy a b db x / copy a b db 16 / copy a b db -1 / copy a b db 99999999999 / copy a b now
        copy a b db 1 db 2 / move a 0 / move b 0 / move a x / move a 16 / move a -1 / move a 99999999999 / move b 1
        select 16 / select -1 / select x / select 99999999999 / swapdb 0 16 / swapdb x 1 / swapdb 1 x / swapdb 0 0
        swapdb 99999999999 0 / keys * / select 1 / keys * / select 2 / keys * / reset / keys *
    """)


def test_sort(both: Both) -> None:
    both.run("""
        rpush l 3 10 2 2.5 -1 2 / sadd s 3 1 2 / zadd z 3 a 1 c 2 b / rpush words pear fig Apple / set text x
        mset w1 30 w2 20 w3 x n1 one n3 three wa 2 wb 2 wc 1 / hset h1 f 2 / hset h2 f 1 / hset h3 g 0 / rpush n2 x
        sort l / sort l desc / sort l alpha / sort l desc asc / sort words / sort words alpha desc / sort none
        sort l limit 1 2 / sort l limit -5 2 / sort l limit 2 -1 / sort l limit 99 1 / sort l limit 0 0 / sort text
        sort l limit 1 / sort l limit x 1 / sort l by / sort l get / sort l store / sort l now / sort_ro l store d
        sort s by w* / sort s by w* alpha / sort s by h*->f / sort s by h*->f desc / sort s by h*->f alpha
        sort z by w* / sort z by w* desc / sort z by nosort / sort z by nosort desc limit 0 2 / sort z alpha
        sort l by nosort / sort l by nosort desc limit 1 3 / sort s get # get n* get h*->f get h*-> get constant
        sort_ro s by h*->f get n* limit 0 2 / sort s by nosort store d / lrange d 0 -1 / pexpire d 100000
        sort s get n* store d / lrange d 0 -1 / ttl d / sort none store d / exists d / sort l store l / lrange l 0 -1
        sort s store text / type text / sort s store x store y / exists x y / sort s by store store e / lrange e 0 -1
        select 3 / rpush l 2 1 / mset n1 a n2 b / sort l get n* store d / lrange d 0 -1 / sort l get store alpha
    """)


@pytest.mark.parametrize("database", [0, 3])
def test_a_sort_pattern_that_names_an_overlong_key_finds_nothing(tmp_path: Path, database: int) -> None:
    with served(tmp_path) as host, host.connect() as peer:
        peer.ask("select", database)
        assert peer.ask("rpush", "l", "x" * 65535) == b":1\r\n"
        for pattern in ("n*", "nn*", "nn*->f"):
            assert peer.ask("sort", "l", "by", "nosort", "get", pattern) == b"*1\r\n$-1\r\n"


def test_object(both: Both) -> None:
    both.run(FILL + "sadd words a b / set number -12 / set padded 012")
    for name, command, width in (("l", "rpush", 1), ("s", "sadd", 1), ("h", "hset", 2), ("z", "zadd", 2)):
        both.compare(command, f"many:{name}", *range(3000 * width))
        both.compare(command, f"long:{name}", *[1] * (width - 1), "x" * 9000)
    both.compare("set", "long:string", "x" * 45)
    for key in (*KEYS, *sorted(both.ask("keys", "*:*")[1]), "words", "number", "padded", "none"):
        both.compare("object", "encoding", key)
    both.run("""
        object refcount list / object refcount none / object freq list / object freq none / object idletime none
        object now list / memory usage none / memory usage list samples -1 / memory usage list now / memory purge
    """)
    assert all(0 <= both.ask("object", "idletime", key)[0] < 600 for key in KEYS)
    assert all(both.ask("memory", "usage", key)[0] > 48 for key in KEYS)
    assert b"client buffers" in both.ask("memory", "doctor")[0]
    statistics = both.ask("memory", "stats")[0]
    for field in (b"total.allocated", b"overhead.total", b"dataset.bytes", b"dataset.percentage", b"fragmentation"):
        assert field in statistics


def test_waitaof(both: Both, tmp_path: Path) -> None:
    both.run("waitaof 0 0 0 / waitaof 2 0 0 / waitaof 0 -1 0 / waitaof x 0 0 / waitaof 0 x 0 / waitaof 0 0")
    assert b"durability is not" in both.ask("waitaof", 1, 0, 0)[0]
    with served(tmp_path, "always") as host, host.connect() as peer:
        assert peer.ask("set", "k", 1) + peer.ask("waitaof", 1, 0, 0) == b"+OK\r\n*2\r\n:1\r\n:0\r\n"


def test_randomkey_reaches_all_keys_of_its_database_and_no_others(pair: list[Region]) -> None:
    region = pair[0]
    names = {b"%d" % number for number in range(70)}
    region.run("select 1 / set other 1 / select 0")
    region("mset", *(word for name in names for word in (b"\0" + name, 1)))
    drawn = Counter(key[1:] for key in region.pipeline([["randomkey"]] * 150))
    assert drawn.keys() <= names
    assert len(drawn) > 20


@pytest.mark.parametrize("database", [0, 2])
def test_randomkey_descends_to_every_key_of_a_large_database(pair: list[Region], database: int) -> None:
    region = pair[0]
    names = {b"", b"\xff", b"\xff\xff", b"user:", *(b"user:%x" % number for number in range(16, 80))}
    region.run(f"select 1 / set other 1 / select 3 / set other 1 / select {database}")
    region("mset", *(word for name in (*names, b"user:20gone") for word in (name, 1)))
    region("del", "user:20gone")
    drawn: set[bytes] = set()
    for _ in range(200):
        drawn.update(region.pipeline([["randomkey"]] * 500))
        if drawn >= names:
            break
    region("select", 0)
    assert drawn == names


def test_the_types_of_the_engine_are_copied(pair: list[Region]) -> None:
    region = pair[0]
    store = region.store
    register_access.flag_enable(store, b"flag")
    register_access.extreme_update(store, b"max", "max", 9)
    sketch_access.sketch_add(store, b"sketch", [b"%d" % number for number in range(500)])
    region.run("ew.bcounter stock min -2 add 10 / decrby stock 3")
    count = sketch_access.sketch_count(store, [b"sketch"])
    region.run("rename flag f / rename max m / rename sketch s / rename stock b")
    assert register_access.flag_enabled(store, b"f")
    assert register_access.extreme_value(store, b"m", "max") == 9
    assert sketch_access.sketch_count(store, [b"s"]) == count
    assert region("ew.bcounter", "b") == [5, -2, 7]
    assert region("keys", "*") == [b"b", b"f", b"m", b"s"]
    assert isinstance(region("dump", "f"), Error)


def test_a_flush_removes_exactly_what_it_has_seen(pair: list[Region]) -> None:
    east, west = pair
    east.run("set old 1 / sadd s seen / incrby n 5 / select 2 / set old 1 / select 0")
    exchange(east.store, west.store)
    east("flushall")
    west.run("set new 1 / sadd s unseen / incr n")
    exchange(east.store, west.store)
    for region in pair:
        assert region.run("keys * / smembers s / get n") == [[b"n", b"new", b"s"], [b"unseen"], b"1"]
        assert region.run("select 2 / dbsize / select 0")[1] == 0


def test_concurrent_writes_survive_a_rename_under_the_name_that_they_used(pair: list[Region]) -> None:
    east, west = pair
    east.run("sadd from a / sadd to replaced")
    exchange(east.store, west.store)
    east("rename", "from", "to")
    west.run("sadd from b / sadd to c")
    exchange(east.store, west.store)
    for region in pair:
        assert region.run("smembers from / smembers to") == [[b"b"], [b"a", b"c"]]


def test_a_flush_also_removes_expired_keys(pair: list[Region]) -> None:
    region = pair[0]
    region("set", "brief", 1, "px", 1)
    eventually(lambda: region("keys", "*") == [])
    assert (region("dbsize"), region.host.store.key_count()) == (0, 1)
    assert b"db0" not in region("info", "keyspace")
    assert region.run("flushdb / dbsize") == [b"OK", 0]
    assert region.host.store.key_count() == 0


def test_large_databases_are_listed_and_flushed_in_steps(pair: list[Region]) -> None:
    region = pair[0]
    names = [b"%05d" % number for number in range(10_500)]
    region.run("set kept 1 / select 4")
    region("mset", *(word for name in names for word in (name, 1)))
    assert region("keys", "*") == names
    assert region("keys", "*999") == [name for name in names if name.endswith(b"999")]
    assert b"at most 10000 keys" in region("swapdb", 4, 5)
    assert region("flushdb", "now") == b"ERR syntax error"
    before = region.host.frontend.statistics()["commands_processed"]
    assert region.run("flushdb / dbsize / select 0 / keys *") == [b"OK", 0, b"OK", [b"kept"]]
    assert region.host.frontend.statistics()["commands_processed"] - before > 10


def test_expired_keys_are_counted_once_when_removed_or_replaced(both: Both) -> None:
    both.run("config resetstat / set a 1 px 1 / set b 1 px 1 / set c 1 px 1 / set d 1 ex 900 / persist d")
    both.run("set e 1 ex 900 / del e / set f 1 ex 900 / set f 2")
    both.redis.eventually(lambda: both.ask("exists", "a", "b", "c") == (0, 0))
    both.run("sadd a new / set b new ex 900")
    both.host.store.reap_expired()
    assert all(b"\nexpired_keys:3\r" in info for info in both.ask("info", "stats"))

"""Writes that are forwarded to another region while the log of the client's region is hours behind."""

from __future__ import annotations

import random
import re
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import hiredis
import pytest
import redis

from tests.cluster.failover.test_homes import configure, reply_of
from tests.cluster.processes import HOST, Node, Region, http_get
from tests.support import eventually

pytestmark = pytest.mark.slow

OPTIONS = ("--bucket=orders:=@home", "--durability=os", "--request-timeout-ms=10000")
LIBRARY = "#!lua name=lib\nredis.register_function('version', function() return %d end)"
COPY = "redis.call('INCR', KEYS[1]) return redis.call('GET', redis.call('GET', ARGV[1]) or '')"


def behind_backlog(folder: Path, *, regional_prefix: bool) -> Iterator[Node]:
    home = Region(folder, 1, *OPTIONS, name="home")
    region = Region(folder, 1, *OPTIONS, "--link-bytes-per-second=5000", name="away", beside=[home])
    try:
        for each in (home, region):
            each.nodes[0].launch()
        for each in (home, region):
            each.nodes[0].wait_ready()
        with region.nodes[0].client() as client, home.nodes[0].client() as there:
            for one in (client, there):
                eventually(lambda one=one: one.set("linked", 1) and one.wait(1, 100))
            node = region.nodes[0]
            assert configure(node, {"databases.2.home": "home"}) == ""
            eventually(lambda: reply_of(node, "SET", "homed", 1, database=2) and round_trips(node))
            if regional_prefix:
                kept = {"buckets.kept:.scope": "regional", "buckets.kept:.keeper": "away"}
                assert configure(node, {"buckets.jobs:.scope": "regional", **kept}) == ""
                # Until both regions have the setting, the key is the same.
                eventually(lambda: there.set("jobs:0", 1) and there.wait(1, 100) and not client.exists("jobs:0"))
            client.function_load(LIBRARY % 1)
            eventually(there.function_list)
            for number in range(200):
                client.set(f"ballast:{number}", random.Random(number).randbytes(100_000))
            yield node
            assert not there.exists("ballast:199")
    finally:
        home.end()
        region.end()


def round_trips(node: Node) -> float:
    counts = re.findall(rb'home_round_trips_total\{.*"home".*\} (\S+)', http_get(node.http_port, "/metrics")[1])
    return sum(map(float, counts))


@pytest.fixture(scope="module")
def away(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    yield from behind_backlog(tmp_path_factory.mktemp("backlog"), regional_prefix=True)


@pytest.fixture(scope="module")
def unscoped(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    """Without a regional prefix, the home writes every key of database 2."""
    yield from behind_backlog(tmp_path_factory.mktemp("backlog"), regional_prefix=False)


@pytest.fixture
def client(away: Node) -> Iterator[redis.Redis]:
    with away.client() as client:
        yield client


@pytest.mark.parametrize("how", ["alone", "pipeline", "transaction"])
def test_a_script_sees_undeclared_keys_and_takes_effect_once(client: redis.Redis, how: str) -> None:
    pipeline, names = client.pipeline(transaction=how == "transaction"), ["a"] if how == "alone" else ["a", "b"]
    for name in names:
        client.set(f"pointer:{how}:{name}", f"cart:{name}")
        client.set(f"cart:{name}", how + name)
        pipeline.eval(COPY, 1, f"orders:{how}", f"pointer:{how}:{name}")
    assert pipeline.execute() == [(how + name).encode() for name in names]
    assert int(client.get(f"orders:{how}")) == len(names)


def test_a_script_in_a_group_sees_undeclared_keys(client):
    client.set("grouped", "grouped")
    commands = hiredis.pack_command(("EVAL", COPY, 1, "orders:group", "grouped"))
    assert client.execute_command("EW.GROUP", commands, "orders:group") == [b"grouped"]


def test_sort_sees_the_keys_of_its_patterns(client: redis.Redis) -> None:
    client.rpush("orders:list", 1, 2, 3)
    for number in (1, 2, 3):
        client.set(f"weight:{number}", -number)
    assert client.sort("orders:list", by="weight:*", store="orders:sorted") == 3
    assert client.lrange("orders:sorted", 0, -1) == [b"3", b"2", b"1"]


@pytest.mark.parametrize("depth", [1, 2])
def test_a_script_reads_its_clients_regional_keys_and_cannot_write_them(client: redis.Redis, depth: int) -> None:
    client.set("jobs:0", 7)
    for command, expected in (("GET", "b'7'"), ("INCR", "cannot write a regional key")):
        pipeline = client.pipeline(transaction=False)
        for _ in range(depth):
            pipeline.eval("return redis.call(ARGV[1], 'jobs:0')", 1, "orders:regional", command)
        assert [expected in str(reply) for reply in pipeline.execute(raise_on_error=False)] == [True] * depth
    assert client.get("jobs:0") == b"7"


def test_a_script_reads_a_keepers_regional_keys_in_a_homed_database(away):
    with away.client(db=2) as homed:
        homed.set("kept:pointer", "kept:value")
        homed.set("kept:value", 7)
        assert homed.eval(COPY, 1, "runs", "kept:pointer") == b"7"


def test_code_that_is_in_the_backlog_is_waited_for(client: redis.Redis) -> None:
    assert client.fcall("version", 1, "orders:code") == 1
    client.function_load(LIBRARY % 2, replace=True)
    transaction = client.pipeline().incr("orders:code").evalsha(client.script_load("return 3"), 1, "orders:code")
    client.execute_command("EW.DEADLINE", 400, "EACH")
    for run in (lambda: client.fcall("version", 1, "orders:code"), transaction.execute):
        with pytest.raises(redis.ResponseError, match=r"UNAVAILABLE|WRITETIMEOUT|OVERLOADED"):
            run()
    client.connection_pool.disconnect()
    assert client.incr("orders:code") == 1


def test_a_script_that_lists_keys_needs_the_whole_log(client: redis.Redis) -> None:
    client.execute_command("EW.DEADLINE", 1500)
    with pytest.raises(redis.ResponseError, match=r"^(UNAVAILABLE earlier writes|WRITETIMEOUT)"):
        client.eval("redis.call('INCR', KEYS[1]) return redis.call('DBSIZE')", 1, "orders:listing")
    assert client.incr("orders:listing") == 1


def test_a_pipeline_of_a_drained_region_sees_its_writes_and_stays_one_batch(away: Node, client: redis.Redis) -> None:
    pipeline = client.pipeline(transaction=False)
    for number in range(50):
        client.set(f"count:{number}", number)
        pipeline.incr(f"count:{number}")
    url, body = f"http://{HOST}:{away.http_port}/v1/regions/drain", b'{"region": "away", "to": "home"}'
    urllib.request.urlopen(urllib.request.Request(url, body, {"Content-Type": "application/json"})).close()
    eventually(
        lambda: (
            client.set("orders:probe", 1)
            and (sent := round_trips(away))
            and client.set("probe", 1)
            and round_trips(away) > sent
        )
    )
    before = round_trips(away)
    assert pipeline.execute() == list(range(1, 51))
    assert round_trips(away) == before + 1
    client.set("jobs:1", 1)
    assert client.eval("return redis.call('INCR', 'jobs:1')", 0) == 2
    assert client.eval("return redis.call('INCR', 'jobs:1')", 1, "global") == 3
    assert client.get("jobs:1") == b"3"


@pytest.mark.parametrize("depth", [1, 2])
def test_a_script_that_leaves_a_homed_database_sees_its_clients_writes(unscoped, depth):
    script = "redis.call('INCR', KEYS[1]) redis.call('SELECT', 0) return redis.call('GET', ARGV[1])"
    with unscoped.client() as client, unscoped.client(db=2) as homed:
        pipeline = homed.pipeline(transaction=False)
        for number in range(depth):
            client.set(f"outside:{depth}:{number}", number)
            pipeline.eval(script, 1, f"runs:{depth}", f"outside:{depth}:{number}")
        assert pipeline.execute() == [b"0", b"1"][:depth]
        assert int(homed.get(f"runs:{depth}")) == depth


def test_a_listing_of_a_homed_database_does_not_need_the_log(unscoped):
    with unscoped.client(db=2) as homed:
        script = "redis.call('SET', KEYS[1], 1) return redis.call('KEYS', 'listed*')"
        assert homed.eval(script, 1, "listed") == [b"listed"]
        assert homed.pipeline().incr("listed").keys("listed*").execute() == [2, [b"listed"]]


@pytest.mark.parametrize("calls", [[("SELECT", 0), ("DBSIZE",)], [("FLUSHALL",)], [("SWAPDB", 4, 5)]], ids=str)
@pytest.mark.parametrize("how", ["script", "transaction"])
def test_a_listing_beyond_a_homed_database_needs_the_log(unscoped, calls, how):
    calls = [("INCR", key := f"beyond:{how}:{calls[0][0]}"), *calls]
    with unscoped.client(db=2) as homed:
        homed.execute_command("EW.DEADLINE", 400, "EACH")
        pipeline = homed.pipeline(transaction=how == "transaction")
        if how == "script":
            pipeline.eval(" ".join(f"redis.call({', '.join(map(repr, words))})" for words in calls), 1, key)
        for words in calls if how == "transaction" else []:
            pipeline.execute_command(*words)
        with pytest.raises(redis.ResponseError, match=r"UNAVAILABLE|WRITETIMEOUT|OVERLOADED"):
            pipeline.execute()
    with unscoped.client(db=2) as homed:
        assert homed.incr(key) == 1


def test_a_homed_database_does_not_run_a_replaced_function(unscoped):
    with unscoped.client(db=2) as homed:
        assert homed.fcall("version", 1, "code") == 1
        homed.function_load(LIBRARY % 2, replace=True)
        homed.execute_command("EW.DEADLINE", 400, "EACH")
        with pytest.raises(redis.ResponseError, match=r"UNAVAILABLE|WRITETIMEOUT|OVERLOADED"):
            homed.fcall("version", 1, "code")

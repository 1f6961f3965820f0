"""Writes that are forwarded to another region while a log between the two lags."""

import random
import re
import socket
import time
import urllib.request
from contextlib import contextmanager

import hiredis
import pytest
import redis

from everwrite.server.requests.homes.forwarding.forwarder import KEEPING_UP_SECONDS
from tests.cluster.failover.test_homes import configure, reply_of
from tests.cluster.processes import HOST, Region, http_get
from tests.support import eventually

pytestmark = pytest.mark.slow

RATE = 500_000
OPTIONS = ("--bucket=orders:=@home", "--durability=os", f"--link-bytes-per-second={RATE}")
LIBRARY = "#!lua name=lib\nredis.register_function('version', function() return %d end)"
COPY = "redis.call('INCR', KEYS[1]) return redis.call('GET', redis.call('GET', ARGV[1]) or '')"
BALLAST = random.Random(0)


@contextmanager
def two_regions(folder, scopes, database):
    """The nodes of `away` and `home`, once the `scopes` have made `jobs:0` of a database regional."""
    home = Region(folder, 1, *OPTIONS, name="home")
    region = Region(folder, 1, *OPTIONS, name="away", beside=[home])
    try:
        for each in (home, region):
            each.nodes[0].launch()
        for each in (home, region):
            each.nodes[0].wait_ready()
        with region.nodes[0].client(db=database) as client, home.nodes[0].client(db=database) as there:
            for one in (client, there):
                eventually(lambda one=one: one.set("linked", 1) and one.delete("linked") and one.wait(1, 100))
            node = region.nodes[0]
            assert configure(node, {"databases.2.home": "home"}) == ""
            eventually(lambda: reply_of(node, "SET", "homed", 1, database=2) and round_trips(node))
            assert configure(node, scopes) == ""
            # Until both regions have the setting, the key is the same.
            eventually(lambda: there.set("jobs:0", 1) and there.wait(1, 100) and not client.exists("jobs:0"))
        yield node, home.nodes[0]
    finally:
        home.end()
        region.end()


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    scopes = {"buckets.jobs:.scope": "regional", "buckets.kept:.scope": "regional", "buckets.kept:.keeper": "away"}
    with two_regions(tmp_path_factory.mktemp("backlog"), scopes, 0) as nodes:
        yield nodes


@pytest.fixture
def client(nodes):
    with nodes[0].client() as client:
        yield client


@pytest.fixture
def there(nodes):
    with nodes[1].client() as client:
        yield client


def round_trips(node):
    counts = re.findall(rb'home_round_trips_total\{.*"home".*\} (\S+)', http_get(node.http_port, "/metrics")[1])
    return sum(map(float, counts))


def lag(client, seconds=0.4):
    """Put so much of a backlog in front of the next writes of the client's region."""
    pipeline = client.pipeline(transaction=False)
    for number in range(int(seconds * RATE / 20_000)):
        pipeline.set(f"ballast:{number}", BALLAST.randbytes(20_000))
    pipeline.execute()


@pytest.mark.parametrize("how", ["alone", "pipeline", "transaction"])
def test_a_script_sees_undeclared_keys_and_takes_effect_once(client, how):
    pipeline, names = client.pipeline(transaction=how == "transaction"), ["a"] if how == "alone" else ["a", "b"]
    lag(client)
    for name in names:
        pipeline.set(f"pointer:{how}:{name}", f"cart:{name}").set(f"cart:{name}", how + name)
        pipeline.eval(COPY, 1, f"orders:{how}", f"pointer:{how}:{name}")
    assert pipeline.execute()[2::3] == [(how + name).encode() for name in names]
    assert int(client.get(f"orders:{how}")) == len(names)


def test_a_group_and_a_sort_see_the_keys_that_they_do_not_name(client):
    client.rpush("orders:list", 1, 2, 3)
    lag(client)
    client.mset({"grouped": "grouped", **{f"weight:{number}": -number for number in (1, 2, 3)}})
    commands = hiredis.pack_command(("EVAL", COPY, 1, "orders:group", "grouped"))
    assert client.execute_command("EW.GROUP", commands, "orders:group") == [b"grouped"]
    assert client.sort("orders:list", by="weight:*", store="orders:sorted") == 3
    assert client.lrange("orders:sorted", 0, -1) == [b"3", b"2", b"1"]


@pytest.mark.parametrize("depth", [1, 2])
def test_a_script_reads_its_clients_regional_keys_and_cannot_write_them(client, depth):
    lag(client)
    client.set("jobs:0", 7)
    for command, expected in (("GET", "b'7'"), ("INCR", "cannot write a regional key")):
        pipeline = client.pipeline(transaction=False)
        for _ in range(depth):
            pipeline.eval("return redis.call(ARGV[1], 'jobs:0')", 1, "orders:regional", command)
        assert [expected in str(reply) for reply in pipeline.execute(raise_on_error=False)] == [True] * depth
    assert client.get("jobs:0") == b"7"


def test_a_script_in_a_homed_database_sees_regional_keys_and_other_databases(nodes, client):
    script = "redis.call('INCR', KEYS[1]) redis.call('SELECT', 0) return redis.call('GET', 'outside')"
    with nodes[0].client(db=2) as homed:
        lag(client)
        homed.set("kept:pointer", "kept:value")
        homed.set("kept:value", 7)
        client.set("outside", 1)
        assert homed.eval(COPY, 1, "runs", "kept:pointer") == b"7"
        assert homed.eval(script, 1, "runs") == b"1"
        assert homed.get("runs") == b"2"


def test_a_forwarded_flushall_spares_the_regional_databases_of_the_home(tmp_path):
    with two_regions(tmp_path, {"databases.3.scope": "regional"}, 3) as (away, home), away.client() as client:
        with pytest.raises(redis.ResponseError, match="cannot write a regional key"):
            client.eval("return redis.call('FLUSHALL')", 1, "orders:flushing")
        assert reply_of(home, "EXISTS", "jobs:0", database=3) == 1


def test_code_that_is_in_the_backlog_is_waited_for(client):
    for version in (1, 2):
        lag(client)
        client.function_load(LIBRARY % version, replace=True)
        assert client.fcall("version", 1, "orders:code") == version
    lag(client)
    transaction = client.pipeline().incr("orders:code").evalsha(client.script_load("return 3"), 1, "orders:code")
    assert transaction.execute() == [1, 3]


def test_a_lock_brings_the_data_of_its_last_holder_in_both_directions(nodes, client, there):
    for holder, successor, node in ((there, client, nodes[0]), (client, there, nodes[1])):
        assert holder.set("orders:lock", 1, nx=True)
        lag(holder, 1.5)
        holder.set("guarded", node.name)
        assert holder.delete("orders:lock") == 1
        assert successor.set("orders:lock", 1, nx=True)
        with node.client() as pooled:
            assert pooled.get("guarded") == node.name.encode()
        successor.delete("orders:lock")


@pytest.mark.parametrize("behind", ["home", "client"])
def test_a_write_that_cannot_wait_for_the_backlog_has_no_effect(client, there, behind):
    lag(client if behind == "home" else there, 4)
    time.sleep(2 * KEEPING_UP_SECONDS)  # a region that has just caught up is trusted for so long, and its writes run
    client.execute_command("EW.DEADLINE", 1000)
    with pytest.raises(redis.BusyLoadingError, match=r"have yet to reach .* nothing was done"):
        client.incr(f"orders:{behind}")
    assert client.incr(f"orders:{behind}") == 1


@pytest.mark.parametrize("behind", ["home", "client"])
def test_a_worker_that_leaves_during_a_backlog_takes_no_job(nodes, client, there, behind):
    key = f"orders:queue:{behind}"
    client.rpush(key, "job")
    lag(client if behind == "home" else there, 1.5)
    sent = round_trips(nodes[0])
    with socket.create_connection((HOST, nodes[0].redis_port)) as worker:
        worker.sendall(hiredis.pack_command(("BLPOP", key, 0)))
        eventually(lambda: round_trips(nodes[0]) > sent)
    assert client.rpush(key, "next") == 2
    assert client.blpop(key, 0) == (key.encode(), b"job")


def test_a_pipeline_of_a_drained_region_sees_its_writes_and_stays_one_batch(nodes, client):
    away, pipeline = nodes[0], client.pipeline(transaction=False)
    lag(client, 1)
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


def test_a_script_that_writes_an_undeclared_regional_key_runs_in_its_region(tmp_path):
    with two_regions(tmp_path, {"buckets.jobs:.scope": "regional"}, 0) as nodes:
        for number, node in enumerate(nodes):
            with node.client() as client:
                assert client.eval("return redis.call('RPUSH', 'jobs:queue', ARGV[1])", 0, number) == 1
        for number, node in enumerate(nodes):
            with node.client() as client:
                assert client.lrange("jobs:queue", 0, -1) == [b"%d" % number]

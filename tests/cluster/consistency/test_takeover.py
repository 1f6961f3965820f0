"""Takeover and hand-back of regional databases, with real processes."""

from __future__ import annotations

import itertools
import json
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from http.client import HTTPConnection
from typing import Any

import pytest
import redis

from tests.cluster.configuration.test_configuration import post_to
from tests.cluster.consistency.test_regional_databases import make_regional, set_scope, stored_keys
from tests.cluster.processes import HOST, REGIONS, Lab, Node, Region, client, everwrite, http_get, running_lab
from tests.support import eventually

pytestmark = pytest.mark.soak


def order(lab: Lab, at: str, action: str, **body: Any) -> tuple[int, Any]:
    """The status, and the result or the error's message, of an order about database 1 of apac."""
    status = 202
    while status == 202:
        with closing(HTTPConnection(HOST, lab.port(at, "http"), timeout=60)) as connection:
            connection.request("POST", f"/v1/databases/{action}", json.dumps({"database": 1, "region": "apac"} | body))
            response = connection.getresponse()
            status, answer = response.status, json.loads(response.read())
    return status, answer if status == 200 else answer["error"]["message"]


def done(lab: Lab, at: str, action: str, **body: Any) -> Any:
    """The result of an order, which is repeated while links come up or go down."""
    last: list[Any] = []

    def succeeds() -> bool:
        last[:] = order(lab, at, action, **body)
        print(action, last)
        return bool(last[0] == 200)

    eventually(succeeds, seconds=60)
    return last[1]


def refusal(lab: Lab, at: str, action: str, **body: Any) -> str:
    status, message = order(lab, at, action, **body)
    assert status in (400, 503), message
    return str(message)


def run(lab: Lab, at: str, *words: str) -> str:
    return everwrite(*words, f"--node={HOST}:{lab.port(at, 'http')}", cwd=lab.folder).stdout


def isolate(lab: Lab, region: str) -> None:
    for other in {*lab.regions} - {region}:
        lab.control("cut", region, other)


def start(lab: Lab, region: str) -> None:
    lab.control("start", region)
    eventually(lambda: http_get(lab.port(region, "http"), "/readyz")[0] == 200)


def content(connection: redis.Redis) -> dict[bytes, tuple[Any, int]]:
    """The value and expiry time of each key."""
    readers = {
        b"string": connection.get,
        b"list": lambda key: connection.lrange(key, 0, -1),
        b"hash": connection.hgetall,
        b"set": connection.smembers,
        b"zset": lambda key: connection.zrange(key, 0, -1, withscores=True),
        b"ReJSON-RL": lambda key: connection.json().get(key),
        b"stream": lambda key: (connection.xrange(key), connection.xpending(key, "group")),
    }
    return {key: (readers[connection.type(key)](key), connection.pexpiretime(key)) for key in connection.scan_iter()}


def fill(connection: redis.Redis) -> None:
    connection.rpush("jobs", "first", "second", "third")
    connection.rpush("large", *range(5000))
    connection.incrby("id", 3)
    connection.set("lock", "worker", ex=3600)
    connection.hset("job:1", mapping={"name": "first", "tries": 0})
    connection.json().set("state", "$", {"runs": 0, "log": ["first"]})
    connection.json().numincrby("state", "$.runs", 2)
    connection.sadd("queues", "jobs")
    connection.zadd("delayed", {"later": 1.5})
    connection.xadd("events", {"added": "first"})
    connection.xgroup_create("events", "group", "0")
    connection.xreadgroup("group", "reader", {"events": ">"})


@pytest.fixture
def opened() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


def test_a_lost_region_is_drained_elsewhere_and_its_late_writes_stay_apart(lab: Lab, opened: ExitStack) -> None:
    def connect(region: str, database: int) -> redis.Redis:
        return opened.enter_context(client(lab.port(region), db=database))

    make_regional(lab.port("us-east", "http"))
    east, west, apac = (connect(region, 1) for region in REGIONS)
    east.rpush("jobs", "of us-east")
    fill(apac)
    replicated = content(apac)
    eventually(lambda: stored_keys(east) == stored_keys(west) == len(replicated) + 1)
    apac.execute_command("WAIT", 2, 20_000)
    assert "apac is reachable" in refusal(lab, "us-east", "take-over", alias=9)
    isolate(lab, "apac")
    apac.rpush("jobs", "late")
    apac.lpop("jobs")
    apac.incr("id")
    apac.json().arrappend("state", "$.log", "late")
    apac.hset("job:1", "tries", 1)
    lab.control("kill", "apac")
    lab.heal()

    connect("us-east", 8).set("used", 1)
    for cause, body in {
        "database 2 is not regional": {"database": 2, "alias": 9},
        "there is no region mars": {"region": "mars", "alias": 9},
        "cannot take over its own": {"to": "apac", "alias": 9},
        "other than 1": {"alias": 1},
        "database 8 is not empty in us-east": {"alias": 8},
        "the body must be like": {"alias": 0},
    }.items():
        eventually(lambda cause=cause, body=body: cause in refusal(lab, "us-east", "take-over", **body))
    version = json.loads(http_get(lab.port("us-east", "http"), "/v1/config")[1])["version"]
    result = done(lab, "eu-west", "take-over", alias=9, to="us-east")
    assert (result["served_by"], result["served_as"], result["keys"]) == ("us-east", 9, len(replicated))
    holder = connect("us-east", 9)
    assert content(holder) == replicated
    assert (holder.client_info()["db"], holder.info("keyspace")["db9"]["keys"]) == (9, len(replicated))
    assert (east.lrange("jobs", 0, -1), connect("eu-west", 9).keys()) == ([b"of us-east"], [])
    assert (holder.blpop(["jobs"], 1), holder.lpop("jobs"), holder.incr("id")) == ((b"jobs", b"first"), b"second", 4)

    east.execute_command("ACL", "SETUSER", "worker", "on", ">secret", "~job*", "+@all")
    with client(lab.port("us-east"), db=9, username="worker", password="secret") as worker:
        assert worker.hget("job:1", "name") == b"first"
        with pytest.raises(redis.exceptions.NoPermissionError):
            worker.get("id")
    feed = http_get(lab.port("us-east", "http"), "/v1/changes?database=9&snapshot=initial&follow=false&prefix=job:")[1]
    assert {event["key"] for event in map(json.loads, feed.splitlines()) if event.get("key")} == {"job:1"}
    east.config_set("notify-keyspace-events", "Eg")
    with holder.pubsub() as subscriber:
        subscriber.psubscribe("__keyevent@*")
        assert subscriber.get_message(timeout=20)["type"] == "psubscribe"
        holder.delete("large")
        assert subscriber.get_message(timeout=20)["channel"] == b"__keyevent@9__:del"
    east.config_set("notify-keyspace-events", "")
    problems = json.loads(http_get(lab.port("eu-west", "http"), "/v1/cluster")[1])["problems"]
    assert [each for each in problems if each.startswith("us-east serves database 1 of apac as database 9")]

    # No other way of changing the configuration may undo it.
    port = lab.port("us-east", "http")
    assert post_to(port, {"version": version})[1]["settings"]["instances"]["1/apac"]["holder"] == "us-east"
    assert "read-only" in json.dumps(post_to(port, {"changes": {"instances.1/apac.holder": None}})[1])
    assert "is taken over" in set_scope(port, 1, "global")[1] + set_scope(port, 9, "regional")[1]
    assert "more of its writes may arrive" in refusal(lab, "us-east", "discard")
    assert "no data node of apac answers" in refusal(lab, "us-east", "hand-back")

    # The region returns with its old queue. Its clients share the holder's instead.
    apac = connect("apac", 1)
    with ThreadPoolExecutor(1) as pool:
        starting = pool.submit(start, lab, "apac")
        while not starting.done():
            with suppress(redis.RedisError):
                assert apac.lpop("large") is None
            time.sleep(0.001)
        starting.result()
    assert eventually(lambda: forwarded(apac, "RPUSH", "jobs", "fourth")) == 2
    assert (apac.lpop("jobs"), holder.lrange("jobs", 0, -1), holder.get("id")) == (b"third", [b"fourth"], b"4")

    def late() -> dict[str, Any]:
        page = json.loads(http_get(port, "/v1/databases/unreplicated?database=1&region=apac")[1])
        return {each["key"]["text"]: each["elements"] for each in page["writes"]}

    eventually(lambda: "job:1" in late())
    assert late() == {
        "id": [{"value": {"text": "4"}}],
        "job:1": [{"name": {"text": "tries"}, "value": {"text": "1"}}],
        "jobs": [{"value": {"text": "late"}}],
        "state": [{"name": {"text": '$["log"][1]'}, "value": {"text": '"late"'}}],
    }
    assert '"jobs" (list): "late"\n' in run(lab, "apac", "conflicts", "list", "--unreplicated")

    assert "still use database 1 of apac as database 9" in refusal(lab, "apac", "hand-back")
    drained = content(holder)
    holder.connection_pool.disconnect()
    with client(lab.port("apac"), db=1, single_connection_client=True) as idle:
        connection = idle.client_id()
        assert len(done(lab, "us-east", "hand-back")["sealed"]) == 1
        assert (idle.get("id"), idle.client_id()) == (b"4", connection)
    assert (content(connect("apac", 1)), holder.keys()) == (drained, [])
    isolate(lab, "apac")
    assert connect("apac", 1).lpop("jobs") == b"fourth"
    lab.heal()
    assert done(lab, "eu-west", "discard")["keys"] == 4
    eventually(lambda: stored_keys(east) == len(drained) and not late())


def forwarded(connection: redis.Redis, *words: str) -> Any:
    """The reply, or None while the link to the holder is not up."""
    try:
        return connection.execute_command(*words)
    except (redis.ResponseError, redis.BusyLoadingError) as error:
        if "nothing was done" not in str(error):
            raise
        return None


def test_a_takeover_has_what_any_survivor_had_and_can_move_on(tmp_path, opened: ExitStack) -> None:
    lab = opened.enter_context(running_lab(tmp_path))
    make_regional(lab.port("apac", "http"))
    run(lab, "apac", "config", "lead", "apac")
    apac, west = (opened.enter_context(client(lab.port(region), db=1)) for region in ("apac", "eu-west"))
    lab.control("cut", "apac", "us-east")
    apac.rpush("jobs", "seen by eu-west", "also")
    eventually(lambda: stored_keys(west) == 1)
    lab.control("kill", "apac")
    assert done(lab, "us-east", "take-over", alias=9)["keys"] == 1
    with client(lab.port("us-east"), db=9) as holder:
        assert holder.lpop("jobs") == b"seen by eu-west"
        holder.execute_command("WAIT", 1, 20_000)
    run(lab, "eu-west", "backup", "backups")
    assert "home us-east, as database 9" in run(lab, "eu-west", "ownership")

    # The holder is lost too, and with it the majority.
    lab.control("kill", "us-east")
    eventually(lambda: "config lead eu-west --force" in refusal(lab, "eu-west", "take-over", alias=5))
    run(lab, "eu-west", "config", "lead", "eu-west", "--force")
    assert "eu-west serves database 1 of apac as database 5" in run(
        lab, "eu-west", "database", "take-over", "1", "apac", "--as=5"
    )
    with client(lab.port("eu-west"), db=5) as holder:
        assert holder.lrange("jobs", 0, -1) == [b"also"]
    with pytest.raises(AssertionError, match="hand it back first"):
        run(lab, "eu-west", "restore", "backups", "--existing=replace")
    run(lab, "eu-west", "restore", "backups", "--database=1", "--from-region=apac", "--allow-inexact")
    assert west.lrange("jobs", 0, -1) == [b"also"]

    # A region that is gone for good gives its number free.
    run(lab, "eu-west", "region", "expel", "apac", "--force")
    eventually(lambda: "flush it" in refusal(lab, "eu-west", "hand-back"))
    with client(lab.port("eu-west"), db=5) as holder:
        holder.flushdb()
    assert done(lab, "eu-west", "hand-back")["served_by"] == "apac"


def test_a_planned_move_loses_no_write_in_regions_of_three_nodes(tmp_path, opened: ExitStack) -> None:
    lab = opened.enter_context(running_lab(tmp_path, nodes=3, regions=2))
    region = lab.regions[1]
    make_regional(lab.port("us-east", "http"))
    writer = opened.enter_context(client(lab.port(region, node=1), db=1))
    fill(writer)
    acknowledged: list[bytes] = []

    def push(stop: threading.Event) -> None:
        for number in itertools.takewhile(lambda _: not stop.is_set(), itertools.count()):
            with suppress(redis.ResponseError, redis.BusyLoadingError):
                writer.rpush("numbers", number)
                acknowledged.append(b"%d" % number)

    def pushes_go_on() -> None:
        goal = len(acknowledged) + 20
        eventually(lambda: len(acknowledged) >= goal)

    with ThreadPoolExecutor(1) as pool:
        pushing = pool.submit(push, stop := threading.Event())
        try:
            pushes_go_on()
            assert done(lab, "us-east", "take-over", region=region, alias=9, force=True)["sealed"] == []
            pushes_go_on()
            assert done(lab, "us-east", "hand-back", region=region)["sealed"] == []
            pushes_go_on()
        finally:
            stop.set()
        pushing.result()
    numbers = writer.lrange("numbers", 0, -1)
    assert [each for each in numbers if each in {*acknowledged}] == acknowledged
    eventually(lambda: stored_keys(writer) == writer.dbsize() == 10)


def test_a_sharded_region_takes_over_and_pages_through_late_writes(tmp_path, opened: ExitStack) -> None:
    far = Region(tmp_path, 1, "--partitions=16", name="apac")
    near = Region(tmp_path, 3, "--partitions=16", "--replication-factor=2", api=1, beside=[far])
    opened.callback(far.end)
    opened.callback(near.end)
    (apac,), (api,), nodes = far.nodes, near.api, [*near.nodes, *near.api]

    def command(*words: str, check: bool = True) -> Any:
        return everwrite(*words, f"--node={HOST}:{api.http_port}", cwd=tmp_path, check=check)

    def restart(*starting: Node) -> None:
        for node in starting:
            node.launch()
        for node in starting:
            node.wait_ready()

    restart(apac, *nodes)
    make_regional(apac.http_port)
    with apac.client(db=1) as writer:
        fill(writer)
        replicated = content(writer)
        writer.mset({f"key:{number}": number for number in range(6000)})
        everwrite("region", "converged", f"--node={HOST}:{apac.http_port}", cwd=tmp_path)
        for node in nodes:
            node.end()
        late = {f"key:{number}": "late" for number in range(0, 6000, 7)}
        writer.mset(late)
    apac.end()
    restart(*nodes)
    eventually(lambda: command("config", "lead", "local", "--force", check=False).returncode == 0)
    eventually(lambda: command("database", "take-over", "1", "apac", "--as=9", check=False).returncode == 0)
    restart(apac)

    def listed() -> list[tuple[str, str]]:
        lines = command("conflicts", "list", "--unreplicated", "--output=json").stdout.splitlines()
        writes = [each for each in map(json.loads, lines) if each["kind"] == "set_aside"]
        return [(each["key"]["text"], each["elements"][0]["value"]["text"]) for each in writes]

    eventually(lambda: listed() == sorted(late.items()))
    with api.client(db=9) as holder:
        keys = [f"key:{number}" for number in range(6000)]
        assert holder.mget(keys) == [b"%d" % number for number in range(6000)]
        assert holder.delete(*keys) == len(keys)
        assert content(holder) == replicated
    assert f"deleted {len(late)} sealed keys" in command("database", "discard", "1", "apac").stdout
    command("database", "hand-back", "1", "apac")
    with apac.client(db=1) as reader:
        assert content(reader) == replicated

"""Regional databases with real processes: each region has its own keys under the same number and names."""

from __future__ import annotations

import json
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from typing import Any

import pytest
import redis

from tests.cluster.configuration.test_configuration import post_to
from tests.cluster.processes import HOST, REGIONS, Lab, Region, client, everwrite, http_get, running_node
from tests.support import eventually

pytestmark = pytest.mark.soak

Connect = Callable[..., redis.Redis]


def set_scope(http_port: int, number: int, scope: str) -> tuple[int, str]:
    status, answer = post_to(http_port, {"changes": {f"databases.{number}.scope": scope}})
    return status, json.dumps(answer)


def make_regional(http_port: int, number: int = 1) -> None:
    """Retries while a new cluster's links come up, and while deletes replicate."""
    eventually(lambda: set_scope(http_port, number, "regional")[0] == 200)


def stored_keys(connection: redis.Redis, number: int = 1) -> int:
    """The keys of all instances at a node."""
    info = connection.info("everything")
    own = info.get(f"db{number}", {"keys": 0})["keys"]
    return int((info["regional_stored_keys"] or {}).get(f"db{number}", own))


@pytest.fixture
def connect(lab: Lab) -> Iterator[Connect]:
    """Opens a client of a region and database, in a lab that is empty and whose database 1 is regional."""
    make_regional(lab.port("us-east", "http"))
    with ExitStack() as opened:

        def open_client(region: str, database: int = 1, **options: Any) -> redis.Redis:
            return opened.enter_context(client(lab.port(region), db=database, **options))

        clients = [open_client(region) for region in REGIONS]
        eventually(
            lambda: (
                all(each.flushall() for each in clients)
                and not any(each.info("keyspace") or stored_keys(each) for each in clients)
            )
        )
        yield open_client


def test_each_region_has_its_own_keys_also_in_a_partition(lab: Lab, connect: Connect) -> None:
    clients = {region: connect(region) for region in REGIONS}
    for region, each in clients.items():
        assert (each.incr("id"), each.set("lock", region, nx=True), each.rpush("jobs", region)) == (1, True, 1)
    eventually(lambda: [stored_keys(each) for each in clients.values()] == [9, 9, 9], what="the standby copies")
    lab.cut_all()
    for region, each in clients.items():
        assert (each.incr("id"), each.blpop(["jobs"], 1)) == (2, (b"jobs", region.encode()))
    lab.heal()
    eventually(lambda: [stored_keys(each) for each in clients.values()] == [6, 6, 6])
    lab.control("kill", "apac")
    lab.control("start", "apac")
    eventually(lambda: http_get(lab.port("apac", "http"), "/readyz")[0] == 200)
    for region in REGIONS:
        each = connect(region)
        assert each.mget("id", "lock") == [b"2", region.encode()]
        assert (each.dbsize(), sorted(each.keys()), sorted(each.scan_iter(count=1))) == (2, *[[b"id", b"lock"]] * 2)
        assert each.info("keyspace")["db1"]["keys"] == 2
        assert each.randomkey() in (b"id", b"lock")
        assert (each.client_info()["db"], each.info("everything")["regional_databases"]) == (1, 1)
        shared = connect(region, 0)
        assert (shared.dbsize(), shared.keys(), shared.scan(), shared.randomkey()) == (0, [], (0, []), None)


def test_commands_that_name_a_database_use_the_local_instance(connect: Connect) -> None:
    east, west, shared = connect("us-east"), connect("eu-west"), connect("us-east", 0)
    west.set("theirs", 1)
    shared.mset({"moved": 1, "copied": 2})
    assert shared.move("moved", 1)
    assert shared.copy("copied", "copy", destination_db=1)
    shared.eval("redis.call('select', 1); redis.call('set', 'script', 3); redis.call('copy', 'script', 'again')", 0)
    with shared.pipeline() as transaction:
        transaction.select(1).set("queued", 4).select(0).execute()
    names = [b"again", b"copy", b"moved", b"queued", b"script"]
    assert east.mget(names) == [b"3", b"2", b"1", b"4", b"3"]
    eventually(lambda: stored_keys(east) == stored_keys(west) == 6)
    assert west.keys() == [b"theirs"]

    assert east.swapdb(1, 2)
    assert (east.keys(), sorted(connect("us-east", 2).keys())) == ([], names)
    for flush in (east.flushdb, shared.flushall):
        east.set("mine", 1)
        assert flush()
        eventually(lambda: stored_keys(west) == 1)
        assert (east.keys(), west.keys()) == ([], [b"theirs"])


def test_large_instances_are_counted_and_flushed_in_steps(connect: Connect) -> None:
    east, west = connect("us-east"), connect("eu-west")
    west.set("theirs", 1)
    east.mset({f"key:{number}": "" for number in range(10_050)})
    eventually(lambda: stored_keys(east) == stored_keys(west) == 10_051)
    assert (east.dbsize(), west.dbsize(), west.keys()) == (10_050, 1, [b"theirs"])
    assert east.flushall()
    assert (east.dbsize(), stored_keys(east)) == (0, 1)


def test_messages_and_notifications_stay_in_their_region(connect: Connect) -> None:
    east, shared, west = connect("us-east"), connect("us-east", 0), connect("eu-west")
    east.config_set("notify-keyspace-events", "E$x")
    with east.pubsub() as near, west.pubsub() as far:
        for subscriber in (near, far):
            subscriber.psubscribe("*")

        def receive(subscriber: Any, last: bytes) -> list[tuple[bytes, bytes]]:
            found: list[tuple[bytes, bytes]] = []
            while not found or found[-1][1] != last:
                message = subscriber.get_message(timeout=20)
                assert message is not None
                found += [(message["channel"], message["data"])] * (message["data"] not in (1, b"probe"))
            return found

        def connected() -> bool:
            shared.publish("news", "probe")
            return (far.get_message(timeout=0.05) or {}).get("data") == b"probe"

        eventually(connected)
        eventually(lambda: west.config_get("notify-keyspace-events") != {"notify-keyspace-events": ""})
        assert east.publish("news", "local") == 1
        east.set("lease", 1, px=200)
        events = [(b"__keyevent@1__:set", b"lease"), (b"__keyevent@1__:expired", b"lease")]
        assert receive(near, b"lease") + receive(near, b"lease") == [(b"news", b"local"), *events]
        eventually(lambda: stored_keys(west) == 0)
        shared.publish("news", "global")
        assert receive(far, b"global") == [(b"news", b"global")]
        for subscriber in (near, far):
            subscriber.subscribe("news")
        eventually(lambda: shared.pubsub_numsub("news") == [(b"news", 2)])
        assert east.pubsub_numsub("news") == [(b"news", 1)]
    east.config_set("notify-keyspace-events", "")


def test_acls_and_the_feed_see_the_names_that_clients_use(lab: Lab, connect: Connect) -> None:
    east, west = connect("us-east"), connect("eu-west")
    east.execute_command("ACL", "SETUSER", "worker", "on", ">secret", "~jobs:*", "+@all")
    worker = connect("us-east", username="worker", password="secret")
    assert worker.set("jobs:east", 1)
    with pytest.raises(redis.exceptions.NoPermissionError):
        worker.set("other", 1)
    west.set("jobs:west", 1)
    eventually(lambda: stored_keys(east) == stored_keys(west) == 2)
    for region, key in (("us-east", "jobs:east"), ("eu-west", "jobs:west")):
        lines = http_get(lab.port(region, "http"), "/v1/changes?database=1&snapshot=initial&follow=false")[1]
        assert [event["key"] for event in map(json.loads, lines.splitlines()) if event.get("key")] == [key]


def test_the_home_of_a_bucket_does_not_apply(lab: Lab, connect: Connect) -> None:
    node = f"--node={HOST}:{lab.port('us-east', 'http')}"
    eventually(
        lambda: everwrite("home", "move", "homed:", "us-east", node, cwd=lab.folder, check=False).returncode == 0
    )
    lab.cut_all()
    assert connect("apac").incr("homed:id") == 1
    with pytest.raises(redis.ResponseError, match=r"UNAVAILABLE|WRITETIMEOUT"):
        connect("apac", 0).incr("homed:id")


def test_a_change_of_scope_is_refused_with_its_cause(lab: Lab, connect: Connect) -> None:
    port = lab.port("us-east", "http")

    def refusal(number: int, scope: str) -> str:
        status, text = set_scope(port, number, scope)
        assert status >= 400
        return text

    assert "database 0 is always global" in refusal(0, "regional")
    assert "no such database" in refusal(16, "regional")
    assert "must be global or regional" in refusal(3, "local")
    connect("apac").set("job", 1)
    eventually(lambda: "run FLUSHDB in every region" in refusal(1, "global"))
    third = connect("apac", 3)
    third.set("key", 1)
    eventually(lambda: "database 3 is not empty" in refusal(3, "regional"))
    third.flushdb()
    eventually(lambda: not any(stored_keys(connect(region), 3) for region in REGIONS))
    conflicting = {"databases.3.scope": "regional", "buckets.\0ew.db\0\3a.priority": "low"}
    assert "conflicts with the bucket" in json.dumps(post_to(port, {"changes": conflicting})[1])
    lab.control("cut", "apac", "us-east")
    lab.control("cut", "apac", "eu-west")
    eventually(lambda: " is unreachable from " in refusal(3, "regional"))
    lab.heal()

    # A waiting client follows the change.
    waiting = connect("apac", 3).connection_pool.get_connection()
    waiting.send_command("BLPOP", "jobs", 0)
    make_regional(port, 3)
    connect("apac", 3).rpush("jobs", 1)
    assert waiting.read_response() == [b"jobs", b"1"]
    assert connect("apac", 3).info("everything")["regional_databases"] == [1, 3]
    eventually(lambda: set_scope(port, 3, "global")[0] == 200)
    connect("apac", 3).set("key", 2)
    eventually(lambda: connect("us-east", 3).get("key") == b"2")


def test_a_drained_region_keeps_its_instance(lab: Lab, connect: Connect) -> None:
    def region(*words: str) -> bool:
        node = f"--node={HOST}:{lab.port('us-east', 'http')}"
        return everwrite("region", *words, node, cwd=lab.folder, check=False).returncode == 0

    east, west = connect("us-east"), connect("eu-west")
    west.rpush("jobs", "before")
    eventually(lambda: region("drain", "eu-west", "--to=us-east"))
    try:
        assert west.eval("redis.call('incr', 'id'); return redis.call('rpush', KEYS[1], 'during')", 1, "jobs") == 2
        assert (west.lpop("jobs"), west.incr("id"), east.keys()) == (b"before", 2, [])
    finally:
        assert region("restore", "eu-west")
    assert west.lpop("jobs") == b"during"


def test_an_import_fills_the_instance_of_its_node(lab: Lab, connect: Connect, tmp_path) -> None:
    east, west = (f"redis://{HOST}:{lab.port(region)}" for region in ("us-east", "eu-west"))
    connect("us-east").set("job", 1)
    connect("apac").set("other", 1)
    eventually(lambda: stored_keys(connect("us-east")) == stored_keys(connect("eu-west")) == 2)
    everwrite("export", "dump.rdb", f"--from={east}", cwd=tmp_path)
    everwrite("import", "dump.rdb", f"--to={west}", "--verify", cwd=tmp_path)
    assert [connect(region).keys() for region in ("eu-west", "apac")] == [[b"job"], [b"other"]]
    assert connect("eu-west", 15).keys() == [b"other"]


def test_undoing_a_flushall_leaves_the_instances_of_other_regions_alone(lab: Lab, connect: Connect, tmp_path) -> None:
    def run(region: str, *words: str) -> str:
        return everwrite(*words, f"--node={HOST}:{lab.port(region, 'http')}", cwd=tmp_path).stderr

    east, west, shared = connect("us-east"), connect("eu-west"), connect("eu-west", 0)
    for each in (east, west, connect("us-east", 0)):
        each.set("key", "old")
    run("eu-west", "backup", "backups")
    east.flushall()
    west.set("key", "new")
    eventually(lambda: not shared.exists("key"))
    undo = "restore", "backups", "--before-flush", "--existing=overwrite"
    assert "also emptied database 1 of us-east" in run("eu-west", *undo, "--allow-inexact")
    assert [each.get("key") for each in (east, west, shared)] == [None, b"new", b"old"]
    assert "eu-west" not in run("us-east", *undo, "--database=1")
    assert (east.get("key"), west.get("key")) == (b"old", b"new")


def test_a_backup_has_every_instance(lab: Lab, connect: Connect, tmp_path) -> None:
    def run(port: int, *words: str) -> Any:
        return everwrite(*words, f"--node={HOST}:{port}", cwd=tmp_path)

    east, west = connect("us-east"), connect("eu-west")
    east.set("job", "east")
    west.set("job", "west")
    eventually(lambda: stored_keys(east) == 2)
    run(lab.port("us-east", "http"), "backup", "backups")
    west.delete("job")
    east.set("job", "newer")
    with pytest.raises(AssertionError, match=r"also has the keys of us-east.*--from-region"):
        run(lab.port("eu-west", "http"), "restore", "backups")
    run(lab.port("eu-west", "http"), "restore", "backups", "--from-region=eu-west")
    assert (east.get("job"), west.get("job")) == (b"newer", b"west")
    with running_node(tmp_path) as node, node.client(db=1) as restored:
        run(node.http_port, "restore", "backups", "--from-region=us-east")
        assert (restored.get("job"), restored.info("everything")["regional_databases"]) == (b"east", 1)


@pytest.mark.parametrize("options", [(), ("--replication-factor=2", "--pinned-databases=1")], ids=["whole", "sharded"])
def test_every_node_of_a_region_uses_the_same_instance(tmp_path, options: tuple[str, ...]) -> None:
    region = Region(tmp_path, 3, "--partitions=16", *options, api=1)
    with ExitStack() as opened, ThreadPoolExecutor(1) as pool:
        opened.callback(region.end)
        region.start()
        make_regional(region.api[0].http_port)
        clients = [opened.enter_context(node.client(db=1)) for node in (*region.nodes, *region.api)]
        for count, each in enumerate(clients, 1):
            assert each.info("everything")["regional_databases"] == 1
            waiting = pool.submit(each.blmove, "jobs", "active", 20)
            eventually(lambda each=each: each.info("clients")["blocked_clients"] > 0)
            with clients[count % len(clients)].pipeline() as transaction:
                assert transaction.incr("id").rpush("jobs", count).execute() == [count, 1]
            assert waiting.result() == b"%d" % count
            assert each.eval(
                "return redis.call('get', 'id') .. redis.call('lpop', KEYS[1])", 1, "active"
            ) == b"%d%d" % (count, count)
            assert (each.dbsize(), each.keys(), list(each.scan_iter()), each.randomkey()) == (
                1,
                [b"id"],
                [b"id"],
                b"id",
            )
        assert clients[-1].flushall()
        assert clients[0].dbsize() == 0


def test_no_acknowledged_write_is_hidden_by_a_change_of_scope(lab: Lab, connect: Connect) -> None:
    writer, port = connect("apac", 4), lab.port("us-east", "http")

    def write_and_delete(stop: threading.Event) -> None:
        # The database is empty half of the time. A change while it is not would keep the delete from the key.
        while not stop.is_set():
            try:
                writer.set("key", 1)
            except redis.ConnectionError, redis.ResponseError:
                continue
            assert writer.delete("key") == 1
            stop.wait(0.005)

    with ThreadPoolExecutor(1) as pool:
        writing = pool.submit(write_and_delete, stop := threading.Event())
        try:
            for scope in ("regional", "global") * 3:
                eventually(lambda scope=scope: writing.done() or set_scope(port, 4, scope)[0] == 200)
        finally:
            stop.set()
        writing.result()

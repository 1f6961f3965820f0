"""Regional prefixes with real processes: queues per region and global keys share database 0."""

import json
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from http.client import HTTPConnection

import pytest
import redis

from tests.cluster.configuration.test_configuration import post_to
from tests.cluster.processes import HOST, REGIONS, everwrite, http_get, running_node, running_region
from tests.support import eventually

pytestmark = pytest.mark.slow

ENQUEUE = """
local id = redis.call('incr', ARGV[1] .. 'id')
redis.call('set', ARGV[1] .. id, ARGV[2])
return redis.call('rpush', KEYS[1], id)
"""


def set_scope(http_port, *prefixes, scope="regional", keeper=None):
    """The error, or an empty string."""
    values = {"scope": scope, "keeper": keeper}
    changes = {f"buckets.{prefix}.{name}": value for prefix in prefixes for name, value in values.items()}
    status, answer = post_to(http_port, {"changes": changes})
    return "" if status == 200 else json.dumps(answer)


def make_regional(http_port, *prefixes, keeper=None):
    """Retries while links come up."""
    eventually(lambda: not set_scope(http_port, *prefixes, keeper=keeper))


def replicate(clients):
    for each in clients:
        each.incr("mark")
        assert each.wait(len(clients) - 1, 60_000) == len(clients) - 1


def send(port, method, path, body=None):
    with closing(HTTPConnection(HOST, port, timeout=60)) as connection:
        connection.request(method, path, body)
        response = connection.getresponse()
        assert response.status < 300, response.read()
        return response.read()


@pytest.fixture
def clients(lab):
    make_regional(lab.port("us-east", "http"), "jobs:")
    opened = lab.clients()
    for each in opened:
        each.flushall()
    replicate(opened)
    return opened


def test_queues_stay_apart_and_logins_merge_through_a_partition(lab, clients):
    lab.cut_all()
    for region, each in zip(REGIONS, clients, strict=True):
        transaction = each.pipeline().eval(ENQUEUE, 1, "jobs:wait", "jobs:", region).sadd("logins", region)
        assert transaction.execute() == [1, 1]
    lab.heal()
    replicate(clients)
    for region, each in zip(REGIONS, clients, strict=True):
        assert (each.keys(), each.dbsize()) == ([b"jobs:1", b"jobs:id", b"jobs:wait", b"logins", b"mark"], 5)
        assert (each.get("jobs:1"), each.llen("jobs:wait"), each.scard("logins")) == (region.encode(), 1, 3)


def test_http_serves_the_keys_of_its_region(lab, clients):
    ports = {region: lab.port(region, "http") for region in REGIONS}
    for region, port in ports.items():
        send(port, "PUT", "/v1/keys/jobs:a", region)
        send(port, "POST", "/v1/batch", json.dumps({"commands": [["INCR", "all"], ["INCR", "jobs:id"]]}))
    replicate(clients)
    for (region, port), each in zip(ports.items(), clients, strict=True):
        for query in ("", "?consistency=GLOBAL_QUORUM"):
            assert send(port, "GET", f"/v1/keys/jobs:a{query}") == each.get("jobs:a") == region.encode()
        read = send(port, "POST", "/v1/batch", json.dumps({"commands": [["MGET", "all", "jobs:id"]]}))
        assert json.loads(read)["results"] == [["3", "1"]]
        assert json.loads(send(port, "GET", "/v1/keys/jobs:a/why"))["visible"]["region"] == region
        first = json.loads(send(port, "GET", "/v1/keys?limit=2"))
        rest = json.loads(send(port, "GET", f"/v1/keys?cursor={first['cursor']}"))
        assert first["items"] + rest["items"] == ["all", "jobs:a", "jobs:id", "mark"]
        lines = http_get(port, "/v1/changes?prefix=jobs:a&snapshot=initial&follow=false")[1].splitlines()
        assert [event["value"] for event in map(json.loads, lines) if event.get("key")] == [region]


def test_channels_and_notifications_with_the_prefix_stay_in_their_region(clients):
    east, west, _ = clients
    east.config_set("notify-keyspace-events", "E$")
    with east.pubsub() as near, west.pubsub() as far:
        for subscriber in (near, far):
            subscriber.psubscribe("*")
            assert subscriber.get_message(timeout=20)["data"] == 1

        def received(subscriber):
            messages = iter(lambda: subscriber.get_message(timeout=20)["data"], b"end")
            return [each for each in messages if each != b"probe"]

        eventually(lambda: east.publish("news", "probe") and far.get_message(timeout=0.05))
        east.pipeline().publish("jobs:done", "local").mset({"jobs:a": 1, "login": 1}).publish("news", "end").execute()
        assert (received(near), received(far)) == ([b"local", b"jobs:a", b"login"], [b"login"])
    east.config_set("notify-keyspace-events", "")


def test_a_prefix_is_converted_while_its_keeper_writes(lab, clients):
    (east, west, _), port, stop = clients, lab.port("us-east", "http"), threading.Event()
    west.set("old:id", 0)
    eventually(lambda: "adding buckets.old:.keeper=REGION" in set_scope(port, "old:"))

    def count():
        counted = 0
        while not stop.is_set():
            counted += 1
            assert west.pipeline().incr("old:id").incr("total").execute() == [counted, counted]
        return b"%d" % counted

    with ThreadPoolExecutor(1) as pool:
        counting = pool.submit(count)
        try:
            eventually(lambda: east.exists("total"))
            make_regional(port, "old:", keeper="eu-west")
            eventually(lambda: not east.exists("old:id"))
            assert east.incr("old:id") == 1
        finally:
            stop.set()
    replicate(clients)
    assert [each.get("old:id") for each in clients] == [b"1", counting.result(), None]
    eventually(lambda: "in every region but eu-west" in set_scope(port, "old:", scope=None))
    east.delete("old:id")
    eventually(lambda: not set_scope(port, "old:", scope=None))
    eventually(lambda: [each.get("old:id") for each in clients] == [counting.result()] * 3)


@pytest.mark.soak
def test_a_backup_has_the_keys_of_every_region(lab, clients, tmp_path):
    def run(port, *words, check=True):
        return everwrite(*words, f"--node={HOST}:{port}", cwd=tmp_path, check=check).stderr

    make_regional(lab.port("us-east", "http"), "kept:", keeper="us-east")
    (east, west, _), keys = clients, ["jobs:a", "kept:a"]
    east.mset(dict.fromkeys(keys, "east"))
    west.mset(dict.fromkeys(keys, "west"))
    replicate(clients)
    run(lab.port("us-east", "http"), "backup", "backups")
    for each in (east, west):
        each.mset(dict.fromkeys([*keys, "kept:b"], "new"))
    assert "has the keys of us-east:" in run(lab.port("eu-west", "http"), "restore", "backups", "--existing=replace")
    replicate(clients)
    assert (east.mget(*keys, "kept:b"), west.mget(*keys, "kept:b")) == ([b"new"] * 3, [b"west", b"west", None])
    with running_node(tmp_path) as node, node.client() as restored:
        restore = node.http_port, "restore", "backups", "--from-region=us-east"
        assert "the prefix jobs: is regional in the backup" in run(*restore, "--no-config", check=False)
        run(*restore)
        assert (restored.mget(keys), restored.dbsize()) == ([b"east"] * 2, 3)


@pytest.mark.soak
@pytest.mark.parametrize(
    "options",
    [(), ("--replication-factor=2", "--pinned-databases=0"), ("--replication-factor=2", "--redis-cluster=true")],
    ids=["whole", "pinned", "slots"],
)
def test_every_node_of_a_region_maps_alike(tmp_path, options):
    stem, login = ("jobs:{q}:", "login:{q}") if "--redis-cluster=true" in options else ("jobs:", "login")
    with ExitStack() as opened, ThreadPoolExecutor(1) as pool:
        region = opened.enter_context(running_region(tmp_path, 3, "--partitions=16", *options, api=1))
        region.wait_leaders()
        clients = [opened.enter_context(node.client()) for node in (*region.nodes, *region.api)]
        make_regional(region.api[0].http_port, "jobs:")
        for count, each in enumerate(clients, 1):
            waiting = pool.submit(each.blpop, [stem + "wait"], 20)
            eventually(lambda each=each: each.info("clients")["blocked_clients"] > 0)
            transaction = clients[count % len(clients)].pipeline().incr(login)
            assert transaction.eval(ENQUEUE, 1, stem + "wait", stem, "x").execute() == [count, 1]
            assert waiting.result() == (f"{stem}wait".encode(), b"%d" % count)
            assert each.pipeline(transaction=False).exists(login).getdel(f"{stem}{count}").execute() == [1, b"x"]
            keys = [f"{stem}id".encode(), login.encode()]
            assert (each.dbsize(), sorted(each.keys()), sorted(each.scan_iter())) == (2, keys, keys)
            assert each.randomkey() in keys
        clients[0].mset({f"jobs:{number}": number for number in range(16_000)})
        assert [each.dbsize() for each in clients] == [16_002] * 4
        if "--redis-cluster=true" in options:
            cluster = opened.enter_context(redis.RedisCluster(HOST, region.nodes[0].redis_port))
            assert [int(cluster.get(f"jobs:{number}")) for number in range(50)] == [*range(50)]
            assert len([*cluster.scan_iter(count=1000)]) == 16_002
        assert clients[-1].flushall()
        assert clients[0].dbsize() == 0

"""Regional prefixes with real processes: queues per region and global keys share database 0."""

import json
import re
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from http.client import HTTPConnection
from itertools import permutations

import pytest
import redis

from tests.cluster.configuration.test_configuration import post_to
from tests.cluster.consistency.test_takeover import done
from tests.cluster.processes import HOST, REGIONS, client, everwrite, http_get, running_node, running_region
from tests.combination.cluster import Cluster
from tests.combination.network import Network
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


def test_every_database_with_regional_keys_is_listed(lab, clients):
    with client(lab.port("apac"), db=4) as other:
        other.set("jobs:id", 1)
    replicate(clients)
    for path in ("/v1/databases", "/v1/ownership"):
        rows = json.loads(send(lab.port("us-east", "http"), "GET", path))
        assert [(row["database"], row["region"]) for row in rows if row["database"]] == [(4, "apac")]
    rows = json.loads(send(lab.port("us-east", "http"), "GET", "/v1/ownership?grouped=true"))
    assert [(row["scope"], row["partial"]) for row in rows if row["database"]] == [
        ("global", False),
        ("regional", True),
    ]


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


def test_a_feed_cursor_rewinds_in_another_region_if_it_covers_regional_keys(clients):
    east, west, _ = clients
    for prefix, rewinds in (("", True), ("jobs:", True), ("login:", False)):
        options = "EW.CHANGES", "PREFIX", prefix, "SNAPSHOT", "NEVER", "FORMAT", "MSGPACK"
        cursor = east.execute_command(*options)[0]
        replicate(clients)
        resumed = [each.execute_command(*options, "CURSOR", cursor)[1] for each in (east, west)]
        assert [b"rewind" in events for events in resumed] == [False, rewinds]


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


def test_diagnostics_show_a_regional_key_as_each_region_names_it(lab, clients):
    port = lab.port("apac", "http")
    for region in REGIONS:
        with client(lab.port(region), db=3) as each:
            each.rpush("jobs:mail", region)

    def shown():
        found = json.loads(send(port, "GET", "/v1/cluster/key?key=jobs:mail&database=3"))
        return {each["instance"]: each.get("elements") for each in found["regions"]}

    eventually(lambda: shown() == {region: [[{"text": region}]] for region in REGIONS})
    said = everwrite(
        "why", "jobs:mail", "--database=3", "--output=text", f"--node={HOST}:{port}", cwd=lab.folder
    ).stdout
    assert {"jobs:mail in database 3: list", "written by: apac (buckets.jobs:.scope=regional)"} < {*said.splitlines()}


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


def test_clients_of_a_taken_over_region_keep_their_keys_and_messages(lab, clients):
    east, west, apac = clients
    make_regional(lab.port("us-east", "http"), "theirs:", keeper="apac")
    east.config_set("notify-keyspace-events", "El")
    apac.mset({"jobs:id": 1, "theirs:id": 1, "login": 1})
    done(lab, "us-east", "take-over", database=0, alias=9, force=True)
    with client(lab.port("us-east"), db=9) as holder, apac.pubsub() as subscriber:
        assert holder.pipeline().incr("jobs:id").incr("theirs:id").get("login").execute() == [2, 2, b"1"]
        subscriber.subscribe("jobs:done", "__keyevent@0__:rpush", "news")
        eventually(lambda: east.pubsub_numsub("news") == [(b"news", 1)])
        with pytest.raises(redis.ResponseError, match="whose home is us-east"):
            apac.pipeline().flushdb().execute()
        apac.pipeline().eval(ENQUEUE, 1, "jobs:wait", "theirs:", "x").publish("jobs:done", "yes").execute()
        assert [subscriber.get_message(timeout=20)["data"] for _ in range(5)][3:] == [b"jobs:wait", b"yes"]
        selecting = "redis.call('select', ARGV[1]) return redis.call(ARGV[2], 'jobs:id')"
        with client(lab.port("apac"), db=2) as other:
            other.set("jobs:id", 20)
        assert [apac.eval(selecting, 1, "jobs:wait", number, "get") for number in (0, 2, 9)] == [b"2", b"20", None]
        assert [holder.eval(selecting, 1, "jobs:wait", number, "get") for number in (0, 2, 9)] == [None, None, b"2"]
        assert apac.eval(selecting, 1, "jobs:wait", 0, "incr") == 3
        with pytest.raises(redis.ResponseError, match="cannot write a regional key"):
            apac.eval(selecting, 1, "jobs:wait", 2, "incr")
        assert (holder.lpop("jobs:wait"), holder.get("theirs:3")) == (b"3", b"x")
    east.config_set("notify-keyspace-events", "")
    done(lab, "apac", "hand-back", database=0)
    assert [each.incr("theirs:id") for each in (east, west, apac)] == [1, 1, 4]


@pytest.mark.soak
def test_a_script_that_runs_in_another_region_finds_its_own_keys(lab, clients):
    def tool(*words):
        return everwrite(*words, f"--node={HOST}:{lab.port('us-east', 'http')}", cwd=lab.folder, check=False)

    east, west, _ = clients
    assert "cannot have a home" in tool("home", "move", "jobs:x", "apac").stderr
    eventually(lambda: tool("home", "move", "homed:", "us-east").returncode == 0)
    assert "bucket homed: cannot have a home and be regional" in set_scope(lab.port("us-east", "http"), "hom")
    west.set("jobs:id", 7)
    assert west.eval("return redis.call('incrby', KEYS[1], redis.call('get', 'jobs:id'))", 1, "homed:sum") == 7
    with pytest.raises(redis.ResponseError, match="cannot write a regional key"):
        west.eval(ENQUEUE, 1, "homed:wait", "jobs:", "x")
    eventually(lambda: tool("region", "drain", "eu-west", "--to=us-east").returncode == 0)
    west.eval(ENQUEUE, 1, "wait", "jobs:", "x")
    assert west.copy("wait", "jobs:copy", destination_db=2)
    west.pipeline().select(2).set("jobs:queued", 1).select(0).execute()
    with pytest.raises(redis.ResponseError, match="the flush would run in another region"):
        west.pipeline().flushall().execute()
    assert tool("region", "restore", "eu-west").returncode == 0
    assert (west.get("jobs:8"), east.keys("jobs:*")) == (b"x", [])
    with client(lab.port("eu-west"), db=2) as other:
        assert other.keys() == [b"jobs:copy", b"jobs:queued"]


@pytest.mark.soak
def test_a_conflict_of_a_kept_key_is_restored_only_at_its_keeper(lab, clients):
    (east, west, _), ports = clients, [lab.port(region, "http") for region in REGIONS[:2]]
    lab.cut_all()
    east.set("lost:a", "east"), west.set("lost:a", "west")
    lab.heal()
    replicate(clients)
    make_regional(ports[0], "lost:", keeper="us-east")
    for port, refused in zip(ports, (False, True), strict=True):
        [found] = eventually(lambda port=port: json.loads(send(port, "GET", "/v1/conflicts?prefix=lost:")))
        said = everwrite("conflicts", "restore", found["id"], f"--node={HOST}:{port}", cwd=lab.folder, check=False)
        assert ("belongs to another region" in said.stderr, bool(said.returncode)) == (refused, refused)
    assert not west.exists("lost:a")


@pytest.mark.soak
def test_a_region_that_is_added_later_starts_with_its_own_keys(tmp_path):
    with closing(Network()) as network, closing(Cluster(tmp_path, sys.executable, network, [], {})) as cluster:
        cluster.start(cluster.add("r0", 1))
        cluster.command("r0", 0, "MSET", "jobs:id", 7, "login", 1)
        make_regional(cluster.nodes[0].http_port, "jobs:", keeper="r0")
        cluster.start(cluster.add("r1", 1))
        send(cluster.nodes[1].http_port, "PUT", "/v1/keys/jobs:first", "r1")
        assert [cluster.command(region, 0, "INCR", "jobs:id") for region in ("r1", "r0")] == [1, 8]
        cluster.wait_ready()
        assert [cluster.command(region, 0, "EXISTS", "jobs:first") for region in ("r1", "r0")] == [1, 0]

        # The first reply of a joining node is already about its region's keys.
        [joining] = cluster.add("r1", 1, "--join=true")
        cluster.start([joining])
        with joining.client() as early:

            def count():
                with suppress(redis.RedisError):
                    return early.incr("jobs:id")
                return 0

            assert eventually(count) == 2


@pytest.mark.soak
def test_an_added_region_serves_nothing_until_it_has_reached_the_cluster(tmp_path):
    with closing(Network()) as network, closing(Cluster(tmp_path, sys.executable, network, [], {})) as cluster:
        cluster.start(old := cluster.add("r0", 1))
        cluster.command("r0", 0, "MSET", "jobs:id", 7, "global", "old")
        make_regional(old[0].http_port, "jobs:", keeper="r0")
        added = cluster.add("r1", 3, "--join-cluster=true")
        network.block({pair for node in added for pair in permutations((old[0].name, node.name))})
        cluster.start(added)
        with ThreadPoolExecutor(1) as pool, redis.Redis(HOST, added[1].redis_port, socket_timeout=120) as early:
            first = pool.submit(early.incr, "jobs:id")
            try:
                with pytest.raises(AssertionError, match="settings from a peer"):
                    send(added[0].http_port, "PUT", "/v1/keys/jobs:id", "0")
                assert not first.done()
            finally:
                network.heal(reset=True)
            refusal = first.exception()
            cluster.wait_ready()
            # A bootstrap that outlasts the hold refuses the command.
            assert refusal is None or re.search("bootstrapping|UNAVAILABLE", str(refusal))
            assert (early.incr("jobs:id") if refusal else first.result()) == 1
        assert cluster.command("r1", 0, "GET", "global") == b"old"
        assert [cluster.command(region, 0, "INCR", "jobs:id") for region in ("r1", "r0")] == [2, 8]


@pytest.mark.soak
def test_a_restore_without_the_stand_in_repeats_no_write(tmp_path):
    with closing(Network()) as network, closing(Cluster(tmp_path, sys.executable, network, [], {})) as cluster:
        [stand_in], _ = cluster.add("r0", 1), cluster.add("r1", 1)
        cluster.start(cluster.nodes)
        make_regional(stand_in.http_port, "jobs:", keeper="r0")
        cluster.must("region", "drain", "r1", "--to=r0", at="r0")
        assert cluster.command("r1", 0, "INCR", "jobs:id") == 1
        cluster.kill([stand_in])
        assert "warning" not in cluster.must("region", "restore", "r1", at="r1")
        assert cluster.command("r1", 0, "INCR", "jobs:id") == 2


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
    own = "restore", "backups", "--existing=replace", "--from-region=eu-west"
    assert "has the keys of us-east:" in run(lab.port("eu-west", "http"), *own)
    replicate(clients)
    assert (east.mget(*keys, "kept:b"), west.mget(*keys, "kept:b")) == ([b"new"] * 3, [b"west", b"west", None])
    with running_node(tmp_path) as node, node.client() as restored:
        restore = node.http_port, "restore", "backups", "--from-region=us-east"
        assert "the prefix jobs: is regional in the backup" in run(*restore, "--no-config", check=False)
        run(*restore)
        assert (restored.mget(keys), restored.dbsize()) == ([b"east"] * 2, 3)

    east.flushdb()
    west.set("jobs:a", "newest")
    replicate(clients)
    undo = "--before-flush", "--existing=replace", "--allow-inexact"
    said = run(lab.port("eu-west", "http"), "restore", "backups", *undo)
    assert "the regional prefix jobs: is left out, because the flush emptied that of us-east" in said
    assert west.mget(keys) == [b"newest", b"west"]

    # The flush of a taken-over database empties no global keys, so its undoing rewinds none.
    west.set("login", "old")
    run(lab.port("eu-west", "http"), "backup", "later")
    done(lab, "us-east", "take-over", database=0, region="eu-west", alias=9, force=True)
    with client(lab.port("us-east"), db=9) as holder:
        holder.flushdb()
    done(lab, "us-east", "hand-back", database=0, region="eu-west")
    west.mset({"login": "new", "cart": "new"})
    run(lab.port("eu-west", "http"), "restore", "later", *undo)
    assert west.mget(*keys, "login", "cart") == [b"newest", b"west", b"new", b"new"]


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


@pytest.mark.soak
def test_pinned_databases_mix_scopes_in_a_sharded_region(tmp_path):
    numbers = range(1, 6)
    options = "--partitions=16", "--replication-factor=2", "--pinned-databases=1,2,3,4,5"
    with running_region(tmp_path, 3, *options, api=1) as region:

        def enqueue(node, number):
            with node.client(db=number) as each:
                return each.pipeline().incr("login").eval(ENQUEUE, 1, "jobs:wait", "jobs:", "x").execute()

        region.wait_leaders()
        for number in numbers:
            with region.nodes[0].client(db=number) as each:
                each.set("login", 10)
        make_regional(region.api[0].http_port, "jobs:")
        for count, node in enumerate((*region.api, *region.nodes), 1):
            assert [enqueue(node, number) for number in numbers] == [[10 + count, count]] * 5
        region.nodes[0].end()
        region.nodes[0].start()
        region.wait_leaders()
        assert [enqueue(region.nodes[0], number) for number in numbers] == [[15, 5]] * 5

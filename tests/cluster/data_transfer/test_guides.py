"""The import, backup and export guides from end to end, for each kind of source, and through the loss of a region."""

import json
import signal
from contextlib import ExitStack

import pytest
import redis

from tests.cluster.data_transfer.test_backups import entries
from tests.cluster.processes import HOST, Background, client, everwrite, running_lab, running_node
from tests.server.services.backup.conftest import moment
from tests.server.tools.transfer.conftest import SOURCE_OPTIONS
from tests.support import eventually, free_port
from tests.support.differential import redis_server

pytestmark = pytest.mark.soak

FIRST, SECOND = "us-east", "eu-west"
SHOPS = range(12)


def start_source(kind, folder, stack):
    """The application's client, and the port that the import is given."""

    def start(*options):
        (own := folder / f"redis-{free_port()}").mkdir()
        return stack.enter_context(redis_server(own, *SOURCE_OPTIONS, *map(str, options))).port

    if kind != "cluster":
        port = start()
        named = start("--replicaof", HOST, port) if kind == "replica" else port
        with client(named) as server:
            eventually(lambda: server.info("replication").get("master_link_status", "up") == "up")
        return stack.enter_context(client(port)), named
    buses = [free_port() for _ in range(3)]
    ports = [start("--cluster-enabled", "yes", "--cluster-port", bus) for bus in buses]
    shards = [stack.enter_context(client(port)) for port in ports]
    for number, shard in enumerate(shards):
        shard.execute_command("CLUSTER", "ADDSLOTSRANGE", 16384 * number // 3, 16384 * (number + 1) // 3 - 1)
        shard.execute_command("CLUSTER", "MEET", HOST, ports[0], buses[0])
    eventually(lambda: all("cluster_state:ok" in str(each.execute_command("CLUSTER", "INFO")) for each in shards))
    return stack.enter_context(redis.RedisCluster(HOST, ports[0])), ports[1]


def order(server, number):
    for shop in SHOPS:
        server.incr(f"orders:{shop}")
        server.rpush(f"log:{shop}", number)
        server.set(f"brief:{shop}:{number}", 1, px=300 * shop + 1)  # these expire during the cut-over
        server.delete(f"login:{shop}:{number - 1}")
        server.set(f"login:{shop}:{number}", "ada", ex=9000)


def has_orders(server, count):
    log = [b"%d" % number for number in range(1, count + 1)]
    shops = [(server.get(f"orders:{shop}"), server.lrange(f"log:{shop}", 0, -1)) for shop in SHOPS]
    return shops == [(log[-1], log)] * len(SHOPS) and len(server.keys("login:*")) == len(SHOPS)


def start(stack, folder, name, *words):
    process = Background([*words], folder, name)
    stack.callback(process.end)
    return process


@pytest.mark.parametrize("kind", ["single", "replica", "cluster"])
def test_there_and_back(tmp_path, kind):
    def follow(name, words, server, number):
        follower = start(stack, tmp_path, name, *words, "--follow")
        eventually(lambda: "following the source" in follower.output() or follower.process.poll(), seconds=60)
        order(server, number)
        assert follower.stop(signal.SIGINT) == 0, follower.output()

    with ExitStack() as stack:
        old, port = start_source(kind, tmp_path, stack)
        node = stack.enter_context(running_node(tmp_path)).wait_ready()
        new, at = stack.enter_context(node.client()), f"--node={HOST}:{node.http_port}"
        words = "import", f"redis://{HOST}:{port}", at
        order(old, 1)
        assert "dry run" in everwrite(*words, "--dry-run", cwd=tmp_path).stdout
        follow("import", words, old, 2)
        order(old, 3)
        assert ": 0 differ" in everwrite(*words, "--verify", cwd=tmp_path).stdout
        assert has_orders(new, 3)
        fallback = stack.enter_context(redis_server(tmp_path))
        words = "export", at, f"--to=redis://{HOST}:{fallback.port}"
        follow("export", words, new, 4)
        assert ": 0 differ" in everwrite(*words, cwd=tmp_path).stdout
        assert has_orders(stack.enter_context(client(fallback.port)), 4)


def test_a_moment_within_the_outage_of_the_first_region_is_restored(tmp_path):
    def node(region):
        return f"--node={HOST}:{lab.port(region, 'http')}"

    def phases():
        found = json.loads(everwrite("operations", node(SECOND), "--output=json", cwd=tmp_path).stdout)
        return [each["phase"] for each in found["operations"] if each["id"].startswith("backup:")]

    def is_restorable(region, at_ms):
        return any(each.region == region and each.cut_ms <= at_ms <= log.until_ms for each, log in entries(tmp_path))

    with running_lab(tmp_path) as lab, ExitStack() as stack:
        # A day, with a backup every 6 hours, passes in 40 seconds.
        schedule, second = ("backups", "--every=10s", "--keep=5min", "--archive-log"), lab.client(SECOND)
        own = start(stack, tmp_path, "own", "backup", node(FIRST), *schedule)
        standby = start(stack, tmp_path, "standby", "backup", node(SECOND), *schedule, f"--standby={FIRST}")
        order(second, 1)
        eventually(lambda: phases() == ["scheduled"] and entries(tmp_path), seconds=60)
        own.end()
        lab.control("kill", FIRST)
        order(second, 2)
        before_takeover_ms = moment()
        eventually(lambda: SECOND in {each.region for each, _ in entries(tmp_path)}, seconds=120)
        assert phases() == ["scheduled, at a standby"]
        order(second, 3)
        within_ms = moment()
        order(second, 4)
        eventually(lambda: is_restorable(SECOND, within_ms), seconds=60)
        assert is_restorable(SECOND, before_takeover_ms)
        lab.control("start", FIRST)
        eventually(lambda: has_orders(lab.client(FIRST), 4), seconds=60)
        restore = "restore", "backups", node(FIRST), f"--at={within_ms}", "--existing=replace"
        eventually(lambda: everwrite(*restore, cwd=tmp_path, check=False).returncode == 0, seconds=60)
        eventually(lambda: all(has_orders(each, 3) for each in lab.clients()))
        everwrite(*restore[:3], f"--at={before_takeover_ms}", "--existing=replace", cwd=tmp_path)
        eventually(lambda: all(has_orders(each, 2) for each in lab.clients()))

        own = start(stack, tmp_path, "own-again", "backup", node(FIRST), *schedule)
        eventually(lambda: phases() == ["scheduled"], seconds=60)
        for each in standby, own:
            each.end()
        eventually(lambda: phases() == [f"silent at {FIRST}/{FIRST}-0"], seconds=60)
        assert (
            "the backup schedule of us-east to backups is silent"
            in everwrite("status", node(SECOND), cwd=tmp_path, check=False).stdout
        )

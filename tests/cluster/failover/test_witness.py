"""Two regions and a witness as real processes: every site and link fails in turn, and the witness comes and goes."""

import json
import shutil
import signal
import sys
import threading
import time
from contextlib import closing, contextmanager
from itertools import count, pairwise, product

import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from everwrite.server.replication.protocol.wire.codec import decode
from everwrite.server.replication.protocol.wire.messages import Forward
from everwrite.server.replication.protocol.wire.request_kinds import CONFIG, HEALTH, HOME_BROADCAST
from tests.cluster.processes import HOST, Lab, http_get
from tests.combination.cluster import Cluster
from tests.combination.network import Network
from tests.combination.recorder import Recorder
from tests.support import eventually
from tests.support.markers import contains, files_with

MARKER = "a8c1f0e2marker"
COUNTER, LOCK, QUEUE_DATABASE = f"homed:{MARKER}:counter", f"homed:{MARKER}:lock", 1
FAILOVER_SECONDS = 10
SECONDS = 90
pytestmark = pytest.mark.xdist_group("cluster")


@contextmanager
def two_regions(folder, nodes, *, witness=True):
    network = Network(recorder=Recorder(only="witness"))
    with closing(network), closing(Cluster(folder, sys.executable, network, [], [])) as cluster:
        for region in ("r0", "r1"):
            cluster.add(region, nodes)
        if witness:
            cluster.add_witness(in_node_settings=True)
        cluster.start(cluster.nodes)
        cluster.wait_ready()
        yield cluster
        assert not [name for name, log in cluster.logs().items() if "Traceback" in log]


def connect(node, database=0):
    return redis.Redis(HOST, node.redis_port, database, retry=Retry(NoBackoff(), 0), socket_timeout=1.5, protocol=2)


def status(cluster, region="r0"):
    return cluster.get(cluster.first_up(region), "/v1/cluster")


def state_of(cluster, region, at):
    return next(
        each["state"] for each in cluster.get(cluster.first_up(at), "/v1/health")["regions"] if each["region"] == region
    )


def states(cluster):
    return {state_of(cluster, one, at) for one, at in product(cluster.regions, repeat=2)}


def wait_voting(cluster):
    def votes():
        found = (report := status(cluster))["witness"]
        is_voter = found and (found["state"], found["votes"]) == ("healthy", True)
        return is_voter and "failover" not in report["failing_checks"]

    eventually(votes, seconds=SECONDS, what="the witness votes")


class Clients:
    """One for each region. Each increments the counter, tries the lock, and pushes to its region's queue.

    A second writer shows as a repeated value or a shared lock. Only a failover may issue values again, and then the
    old home has stopped before.
    """

    def __init__(self, cluster):
        self.counted, self.locked, self.queued, self.refused = [], [], {"r0": [], "r1": []}, []
        self._nodes, self._stopped = {each: cluster.up(each)[-1] for each in cluster.regions}, threading.Event()
        self._threads = [
            threading.Thread(target=self._repeat, args=arguments)
            for arguments in product(self._nodes, (self._count, self._lock, self._push))
        ]
        for thread in self._threads:
            thread.start()

    def close(self):
        self._stopped.set()
        for thread in self._threads:
            thread.join()

    def _repeat(self, region, action):
        with connect(self._nodes[region], QUEUE_DATABASE * (action == self._push)) as client:
            for number in count():
                try:
                    action(region, client, number, time.monotonic())
                except redis.RedisError as error:
                    self.refused.append((region, action.__name__, str(error)))
                if self._stopped.wait(0.05):
                    return

    def _count(self, region, client, _number, began):
        value = client.incr(COUNTER)
        self.counted.append((began, time.monotonic(), region, value))

    def _lock(self, region, client, _number, began):
        if client.set(LOCK, MARKER, nx=True, px=400):
            self.locked.append((time.monotonic(), began + 0.4, region))

    def _push(self, region, client, number, _began):
        client.rpush(f"{MARKER}:queue", number)
        self.queued[region].append(number)


def assert_one_writer(clients, home, failed_at):
    """`failed_at`: when the old home was lost; None if it stayed. Returns the longest pause in the last home."""
    before = [each for each in clients.counted if failed_at is None or each[2] == home or each[0] < failed_at]
    after = [each for each in clients.counted if each not in before]
    for history in before, after:
        assert len({value for *_, value in history}) == len(history), "a value was issued twice"
    if failed_at is not None:
        assert max(began for began, *_ in before) < min(ended for _, ended, *_ in after), "two homes have overlapped"
    for (_, until, holder), (since, _, successor) in pairwise(sorted(clients.locked)):
        assert holder == successor or until <= since + 0.002, "two regions have held the lock"
    ends = sorted(ended for _, ended, region, _ in clients.counted if (region == home) == (failed_at is None))
    return max(later - earlier for earlier, later in pairwise([*ends, time.monotonic()]))


@contextmanager
def lost(cluster, how, one, other=None):
    """Kill or cut off the site `one`, or cut its link to `other`."""
    everyone = cluster.processes
    victims = [node for node in everyone if node.region == one]
    others = [node for node in everyone if node.region == (other or node.region) != one]
    if how == "kill":
        cluster.kill(victims)
    else:
        cluster.network.block({(a.name, b.name) for pair in product(victims, others) for a, b in (pair, pair[::-1])})
    yield
    cluster.start(victims) if how == "kill" else cluster.network.heal(reset=True)


@pytest.mark.soak
@pytest.mark.parametrize(
    "faults",
    [
        pytest.param([("kill", "witness"), ("kill", "other"), ("kill", "home")], id="kills"),
        pytest.param([("cut", "witness"), ("cut", "other"), ("cut", "home")], id="isolations"),
        pytest.param([("cut", "home", "witness"), ("cut", "other", "witness"), ("cut", "home", "other")], id="links"),
    ],
)
def test_homed_writes_survive_each_site_and_link(tmp_path, faults):
    with two_regions(tmp_path, 3) as cluster:
        cluster.must("config", "set", f"databases.{QUEUE_DATABASE}.scope=regional", at="r0")
        cluster.move_home("homed:", home := "r0", "--failover=automatic")
        wait_voting(cluster)
        for how, *sites in faults:
            # A region can count as degraded for 20 s after it has started.
            eventually(lambda: states(cluster) == {"healthy"}, seconds=SECONDS, what="both regions are healthy")
            other = "r1" if home == "r0" else "r0"
            names = [{"home": home, "other": other}.get(site, site) for site in sites]
            for region in cluster.regions:
                cluster.command(region, 0, "INCR", COUNTER)
                cluster.command(region, QUEUE_DATABASE, "DEL", f"{MARKER}:queue")
            with closing(Clients(cluster)) as clients:
                eventually(lambda: len({each[2] for each in clients.counted}) == 2 and clients.locked)
                with lost(cluster, how, *names):
                    failed_at = time.monotonic() if sites == ["home"] else None
                    time.sleep(FAILOVER_SECONDS + 1)
                    clients.close()
                    pause = assert_one_writer(clients, home, failed_at)
                    print(f"{how} {' - '.join(sites)}: homed writes paused for {pause:.1f} s")
                    assert pause < FAILOVER_SECONDS
                    survivor = other if failed_at else home
                    assert [each["region"] for each in cluster.get(cluster.first_up(survivor), "/v1/homes")] == [
                        survivor
                    ]
                    if "witness" in sites:
                        assert clients.refused == []
                        assert "witness" in status(cluster)["failing_checks"]
                    if "witness" in sites or len(sites) == 2:
                        assert states(cluster) == {"healthy"}
                    else:
                        assert state_of(cluster, names[0], at=survivor) == "unhealthy"
                        assert_the_survivor_decides(cluster, survivor, names[0], clients)
                    assert not [each for each in clients.refused if each[:2] == (survivor, "_push")]
            home = survivor
            cluster.wait_ready()
            if len(sites) == 1 and sites != ["witness"]:
                cluster.must("database", "hand-back", QUEUE_DATABASE, names[0], at=survivor)
            eventually(lambda: not cluster.get(cluster.first_up(), "/v1/cluster")["operations"], seconds=SECONDS)
            wait_voting(cluster)
        assert_it_has_seen_no_data(cluster)


def assert_the_survivor_decides(cluster, survivor, gone, clients):
    """It takes the lost region's queue over without --force. It has no majority of the copies, though."""
    cluster.must("database", "take-over", QUEUE_DATABASE, gone, "--as=9", at=survivor, seconds=20)
    queue = [*map(int, cluster.command(survivor, 9, "LRANGE", f"{MARKER}:queue", 0, -1))]
    assert queue == list(range(len(queue)))
    assert 0 < len(queue) <= len(clients.queued[gone]) + 1
    for level in "GLOBAL_QUORUM", "SERIAL":
        with connect(cluster.first_up(survivor)) as client:
            client.execute_command("EW.CONSISTENCY", level)
            with pytest.raises(redis.ResponseError, match=r"UNAVAILABLE.*required 2, alive 1"):
                client.set(f"{MARKER}:strong", MARKER)


def assert_it_has_seen_no_data(cluster):
    messages = cluster.network.recorder.take("witness")
    assert {(type(each), each.kind) for each in map(decode, messages)} == {
        (Forward, kind) for kind in (HEALTH, CONFIG, HOME_BROADCAST)
    }
    # The same searches find the bucket's prefix, which is a setting.
    for text, is_there in (b"homed:", True), (MARKER.encode(), False):
        assert any(contains(each, text) for each in messages) == is_there
        assert bool(files_with(cluster.witness.folder, text)) == is_there
    assert files_with(cluster.nodes[0].folder / "data", MARKER.encode())


@pytest.mark.soak
def test_a_region_that_was_cut_off_takes_over_only_by_force(tmp_path):
    def warns(region):
        return any("r1 is not known to be within 5 s" in each for each in status(cluster, region)["problems"])

    def homes(region):
        return {each["prefix"]: each["region"] for each in cluster.get(cluster.first_up(region), "/v1/homes")}

    with two_regions(tmp_path, 1) as cluster:
        cluster.move_home("homed:", "r0", "--failover=automatic")
        cluster.move_home("manual:", "r0")
        assert cluster.command("r1", 0, "INCR", COUNTER) == 1
        wait_voting(cluster)
        with lost(cluster, "cut", "r0", "r1"):
            assert cluster.command("r0", 0, "INCR", COUNTER) == 2
            eventually(lambda: warns("r0") and warns("r1"), seconds=SECONDS)
            cluster.must("home", "move", "manual:", "r1", "--force", at="r1")
            eventually(lambda: homes("r0")["manual:"] == "r1", seconds=5, what="the witness passes the move on")
            cluster.kill(cluster.up("r0"))
            time.sleep(FAILOVER_SECONDS + 1)
            assert (homes("r1")["homed:"], warns("r1")) == ("r0", True)
            cluster.must("home", "move", "homed:", "r1", "--force", "--seal", at="r1")
            assert cluster.command("r1", 0, "INCR", COUNTER) == 2


@pytest.mark.soak
def test_it_is_added_replaced_and_removed(tmp_path):
    def voters():
        return cluster.get(cluster.first_up("r0"), "/v1/config")["voters"]

    def refusal(*words):
        exit_status, said = cluster.tool(*words, at="r0")
        assert exit_status, said
        return said

    with two_regions(tmp_path, 1, witness=False) as cluster:
        assert "add a witness" in refusal("home", "move", "homed:", "r0", "--failover=automatic")
        assert "r1 is a data region" in refusal("config", "set", f"replication.witness=r1@{HOST}:1")
        cluster.add_witness()
        cluster.move_home("homed:", "r0", "--failover=automatic")
        wait_voting(cluster)
        assert "witness/@witness" in voters()
        assert "the regions that can are r0, r1" in refusal("config", "lead", "witness")
        assert "no region witness" in refusal("home", "move", "homed:", "witness")
        plan = cluster.tool("config", "set", "replication.witness=none", "--dry-run", at="r0")[1]
        assert "ends the guarantee: the home fails over automatically" in plan
        health = cluster.get(cluster.first_up(), "/v1/health")
        assert [each["region"] for each in health["regions"]] == ["r0", "r1"]
        assert "witness" not in json.dumps(
            [cluster.get(cluster.first_up(), "/v1/listeners"), status(cluster)["members"]]
        )
        with connect(cluster.first_up()) as client:
            client.set("k", "v")
            assert client.execute_command("WAIT", 2, 300) == 1

        # Without it, tombstones are collected and homes move.
        cluster.kill([cluster.witness])
        collections = cluster.get(cluster.first_up(), "/v1/status")["replication"]["collections"]
        cluster.command("r0", 0, "DEL", "k")
        cluster.move_home("homed:", "r1")
        eventually(
            lambda: cluster.get(cluster.first_up(), "/v1/status")["replication"]["collections"] > collections,
            seconds=SECONDS,
        )

        shutil.rmtree(cluster.witness.folder / "data")
        cluster.start([cluster.witness])
        wait_voting(cluster)
        cluster.command("r1", 0, "INCR", COUNTER)
        with lost(cluster, "kill", "r1"):
            cluster.command("r0", 0, "INCR", COUNTER)
            cluster.must("config", "lead", "r0", at="r0")
            cluster.must("config", "set", "features.alerts=off", at="r0")
        cluster.must("config", "set", "replication.witness=none", at="r0")
        eventually(lambda: voters() == ["r0/r0-0", "r1/r1-0"], seconds=SECONDS)
        assert status(cluster)["witness"] is None
        assert cluster.witness.background.stop(signal.SIGTERM) == 0
        assert cluster.command("r1", 0, "INCR", COUNTER) == 3


@pytest.mark.slow
def test_a_lab_with_a_witness(tmp_path):
    lab = Lab(tmp_path, regions=2, options=["--witness"])

    def witness():
        return json.loads(http_get(lab.port("us-east", "http"), "/v1/cluster")[1])["witness"]

    try:
        lab.start()
        eventually(lambda: witness()["state"] == "healthy", seconds=SECONDS)
        ports = lab.status()["witness"]
        for protocol in 2, 3:
            client = redis.Redis(HOST, ports["redis_port"], retry=Retry(NoBackoff(), 0), protocol=protocol)
            with client, pytest.raises(redis.RedisError, match="is a witness, which stores no keys and serves no"):
                client.get("k")
        for path in "/v1/kv/k", "/v1/config", "/readyz":
            code, body = http_get(ports["http_port"], path)
            assert (code, b"serves no clients" in body) == (503, True)
        lab.control("cut", "eu-west", "witness")
        assert "eu-west -> witness" in lab.command("status").stdout
        eventually(lambda: [*witness()["unreachable_from"]] == ["eu-west/eu-west-0"], seconds=SECONDS)
        lab.control("kill", "witness")
        eventually(lambda: witness()["state"] == "unhealthy", seconds=SECONDS)
        lab.stop()
    finally:
        lab.end()

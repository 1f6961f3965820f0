"""Two regions of three and a witness, with no setting: locks and pops through the loss of leaders, link and home."""

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import count, pairwise
from threading import Event

import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from tests.apps.test_ordering import deployed
from tests.cluster.failover.test_witness import FAILOVER_SECONDS, SECONDS, lost, two_regions, wait_voting
from tests.cluster.processes import HOST, http_get
from tests.support import eventually

pytestmark = pytest.mark.soak

JOBS = 20_000


class Workers:
    """In each region, one client pops numbered jobs and one takes turns at a lock."""

    def __init__(self, cluster):
        self.popped, self.held, self.in_doubt, self.stopped = [], [], [], Event()
        self._cluster, self.followers = cluster, {}

    def repeat(self, region, action):
        for number in count():
            if self.stopped.wait(0.02):
                return
            # A leader's own clients lose their replies with it.
            nodes = [node for node in self._cluster.up(region) if node is self.followers[region]]
            with suppress(redis.ConnectionError, IndexError), self._connect(nodes[0]) as client:
                try:
                    action(self, region, client, number)
                except redis.ResponseError as error:
                    self.in_doubt.append(str(error))

    @staticmethod
    def _connect(node):
        return redis.Redis(HOST, node.redis_port, retry=Retry(NoBackoff(), 0), socket_timeout=SECONDS)

    def pop(self, region, client, _number):
        self.popped.append((int(client.lpop("jobs")), region, time.monotonic()))

    def lock(self, region, client, number):
        if client.set("lock", f"{region}:{number}", nx=True, px=20_000):
            since = time.monotonic()
            time.sleep(0.01)
            self.held.append((since, time.monotonic()))
            client.delete("lock")

    def all_go_on(self, regions):
        began = time.monotonic()
        eventually(lambda: {x for _, x, at in self.popped if at > began} >= {*regions}, seconds=SECONDS)
        return time.monotonic() - began


def test_a_command_does_not_run_after_its_client_has_timed_out(tmp_path):
    with two_regions(tmp_path, 1) as cluster:
        wait_voting(cluster)
        cluster.must("home", "move", "--ordered", "all", "r0", at="r0")
        cluster.command("r1", 0, "RPUSH", "jobs", "first", "second")
        assert cluster.command("r1", 0, "LPOP", "jobs") == b"first"
        impatient = redis.Redis(HOST, cluster.first_up("r1").redis_port, retry=Retry(NoBackoff(), 0), socket_timeout=3)
        with lost(cluster, "cut", "r0", "r1"), impatient, pytest.raises(redis.TimeoutError):
            impatient.lpop("jobs")
        cluster.command("r1", 0, "SET", "healed", 1, "NX")
        time.sleep(3)
        assert cluster.command("r1", 0, "LPOP", "jobs") == b"second"


def test_a_command_runs_at_the_new_home_although_its_region_lacked_the_last_writes_of_the_lost_one(tmp_path):
    with deployed(tmp_path, (3, 1, 1)) as cluster, ThreadPoolExecutor(1) as pool:
        cluster.wait_voters()
        assert cluster.command("r2", 0, "SET", "first", 1, "NX")
        node = cluster.first_up("r2")

        def round_trips():
            lines = http_get(node.http_port, "/metrics")[1].splitlines()
            return [line for line in lines if line.startswith(b"everwrite_home_round_trips_total")]

        before = eventually(round_trips)
        client = redis.Redis(HOST, node.redis_port, retry=Retry(NoBackoff(), 0), socket_timeout=60)
        with lost(cluster, "cut", "r0", "r2"), client:
            cluster.command("r0", 0, "SET", "last", 1)
            eventually(lambda: cluster.command("r1", 0, "GET", "last"))
            taken = pool.submit(client.set, "lock", 1, nx=True)
            eventually(lambda: round_trips() != before, what="the command is on its way")
            cluster.kill(cluster.up("r0"))
            assert taken.result()


def test_no_job_is_lost_or_repeated_and_no_lock_is_shared(tmp_path):
    with two_regions(tmp_path, 3) as cluster, ThreadPoolExecutor(4) as pool:
        wait_voting(cluster)

        def home():
            homes = cluster.get(cluster.first_up("r1"), "/v1/homes/ordered")
            return next((each["region"] for each in homes if each["failover"] == "automatic"), None)

        # Any region may have claimed the home.
        eventually(home, seconds=SECONDS)
        cluster.must("home", "move", "--ordered", "all", "r0", at="r0")
        cluster.must("home", "clear", "--ordered", "all", at="r0")
        eventually(lambda: home() == "r0", seconds=SECONDS)
        assert "no region" in cluster.tool("home", "move", "--ordered", "all", "r11", at="r1")[1]
        cluster.command("r1", 0, "RPUSH", "jobs", *range(JOBS))
        assert cluster.command("r1", 0, "LPOP", "jobs") == b"0"
        workers, leaders = Workers(cluster), {region: cluster.leader(region) for region in cluster.regions}
        workers.followers = {x: next(node for node in cluster.up(x) if node is not leaders[x]) for x in leaders}
        running = [pool.submit(workers.repeat, x, action) for x in leaders for action in (Workers.pop, Workers.lock)]
        try:
            for leader in leaders.values():
                workers.all_go_on(leaders)
                cluster.kill([leader])
                workers.all_go_on(leaders)
                cluster.start([leader])
                cluster.wait_ready()
            with lost(cluster, "cut", "r0", "r1"):
                time.sleep(6)
                workers.all_go_on(["r0"])
            workers.all_go_on(leaders)
            time.sleep(1)
            jobs, held = [job for job, _, _ in workers.popped], sorted(workers.held)
            assert workers.in_doubt == []
            # The last ones can still be on their way.
            assert sorted(jobs)[:-2] == [*range(1, len(jobs) - 1)]
            assert held
            assert all(until <= since for (_, until), (since, _) in pairwise(held))

            wait_voting(cluster)
            time.sleep(3)
            cluster.kill(cluster.up("r0"))
            killed_at = time.monotonic()
            time.sleep(0.5)
            workers.all_go_on(["r1"])
            print(f"pops have resumed after {(pause := time.monotonic() - killed_at):.1f} s")
            assert (home(), pause < FAILOVER_SECONDS) == ("r1", True)
        finally:
            workers.stopped.set()
        for each in running:
            each.result()

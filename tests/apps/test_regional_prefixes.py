"""Unchanged job queues share database 0 with global logins in three regions, and run every job once."""

import sys
from contextlib import ExitStack, closing
from functools import partial
from itertools import permutations
from types import SimpleNamespace

import pytest

from tests.apps.running import HANG_SECONDS, programs_of, running, urls_of
from tests.apps.test_failover import LOGGED_ERROR
from tests.cluster.consistency.test_takeover import done
from tests.combination.cluster import Cluster
from tests.combination.network import Network
from tests.support import eventually
from tests.support.ports import free_base

pytestmark = [pytest.mark.slow, pytest.mark.soak]

PREFIXES = "bull:", "rq:", "celery", "unacked", "_kombu.", "/0.celery"
# The keys in which the programs count their jobs.
RECORDS = "runs", "produced", "workers"
# By the suffix of their records.
QUEUES = {"": "rq", "celery": "celery", "jobs": "bullmq", "{jobs}": "bullmq"}
MOVES = 20
OPTIONS = ("--redis-cluster=true",)


def order(node, action, **body):
    done(SimpleNamespace(port=lambda *_: node.http_port), node.region, action, database=0, **body)


def test_every_job_runs_once_through_partitions_and_planned_moves(tmp_path):
    programs = {library: programs_of(library, tmp_path) for library in {*QUEUES.values()}}
    log = tmp_path / "programs.log"
    with ExitStack() as stack:
        network = stack.enter_context(closing(Network()))
        cluster = stack.enter_context(closing(Cluster(tmp_path, sys.executable, network, OPTIONS, {})))
        for _ in range(3):
            cluster.add(cluster.unused_region(), 1, f"--redis-cluster-port={free_base([1]) + 1}")
        nodes = cluster.nodes
        cluster.start(nodes)
        cluster.wait_ready()
        cluster.must("config", "set", *(f"buckets.{each}.scope=regional" for each in PREFIXES + RECORDS), at=nodes[0])
        clients = [stack.enter_context(node.client()) for node in nodes]
        producers, workers, logins = [], [], set()
        for url, client in zip(urls_of(nodes), clients, strict=True):
            for queue, library in QUEUES.items():
                producer, (worker, _) = programs[library]
                variables = {"QUEUE": queue, "JOB_SECONDS": "0.4", "CLUSTER": "yes" * queue.startswith("{")}
                for started, command in ((workers, worker), (producers, producer)):
                    started.append(stack.enter_context(running(command, url, log=log, variables=variables)))
                # Starting all programs at once starves them, and ioredis gives its first slot lookup one second.
                eventually(partial(client.exists, f"runs{queue}"), seconds=HANG_SECONDS)

        def counts():
            assert all(each.poll() is None for each in (*producers, *workers)), "a program has exited"
            return [each.hlen(f"runs{queue}") for each in clients for queue in QUEUES]

        def work(jobs):
            for each in clients:
                logins.add(login := b"login:%d" % len(logins))
                each.set(login, 1)
            before = counts()
            eventually(
                lambda: all(now >= then + jobs for now, then in zip(counts(), before, strict=True)),
                seconds=HANG_SECONDS,
            )

        work(5)
        for move in range(MOVES // 2):
            if move % 5 == 0:
                network.block({*permutations((node.name for node in nodes), 2)})
                work(12)
                assert all(len(each.keys("login:*")) <= len(logins) - 2 for each in clients), "no partition"
                network.heal(reset=bool(move))
                assert [each.wait(2, 60_000) for each in clients] == [2] * 3
            owner, holder = nodes[move % 3], nodes[(move + 1) % 3]
            order(holder, "take-over", region=owner.region, alias=9, force=True)
            work(2)
            order(holder, "hand-back", region=owner.region)
            work(2)
        clients[0].set("stop", 1)
        assert [each.wait(HANG_SECONDS) for each in producers] == [0] * len(producers)
        for url, each in zip(urls_of(nodes), clients, strict=True):
            for queue in QUEUES:
                produced = int(each.get(f"produced{queue}"))
                assert each.hgetall(f"runs{queue}") == {b"%d" % number: b"1" for number in range(produced)}
            assert each.smembers("workers") == {url.encode()}
            eventually(lambda each=each: {*each.keys("login:*")} == logins)
        print("jobs by queue:", {queue: sum(each.hlen(f"runs{queue}") for each in clients) for queue in QUEUES})
        assert not [line for line in log.read_text(errors="replace").splitlines() if LOGGED_ERROR.search(line)]

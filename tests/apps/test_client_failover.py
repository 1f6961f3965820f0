"""Stock clients that change regions by their health checks, and nodes by maintenance notices."""

import shutil
import signal
from contextlib import ExitStack

import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from tests.apps.running import HANG_SECONDS, PROGRAMS, installed, running
from tests.cluster.clients.test_failover_clients import HOME, OTHER, operate, wait_for_checks
from tests.cluster.processes import HOST, Region, http_get, program, running_lab
from tests.support import eventually

pytestmark = [pytest.mark.slow, pytest.mark.soak]


def node_program(name, folder):
    (folder / "node_modules").symlink_to(installed("node/node_modules"))
    return [program("node", "nodejs"), shutil.copy(PROGRAMS / name, folder)]


def test_node_redis_follows_a_drain_and_a_crash(tmp_path):
    command, log, expected = node_program("multi_db.mjs", tmp_path), tmp_path / "client.log", []

    def wait_for(region, written):
        def moves():
            return [line.split()[1:] for line in log.read_text().splitlines() if line.startswith("USES")]

        expected.append([region, written])
        eventually(lambda: len(moves()) >= len(expected), seconds=HANG_SECONDS, what=f"it uses {region}")
        assert moves() == expected

    with running_lab(tmp_path, regions=2) as lab:
        wait_for_checks(lab)
        lab.client(HOME).set("written", "before")
        with running(command, *(f"redis://{HOST}:{lab.port(region)}" for region in (HOME, OTHER)), log=log):
            wait_for(HOME, "before")
            operate(lab, "drain", HOME, f"--to={OTHER}")
            wait_for(OTHER, "before")
            operate(lab, "restore", HOME)
            wait_for(HOME, "before")
            lab.control("kill", HOME)
            wait_for(OTHER, "before")
            lab.client(OTHER).set("written", "meanwhile")
            lab.control("start", HOME)
            wait_for(HOME, "meanwhile")


def test_default_clients_move_to_another_node_without_an_error(tmp_path):
    command, region = node_program("handoff.mjs", tmp_path), Region(tmp_path, 3, "--client-handoff=true")
    # As on real hosts, the nodes differ in their address and not in their port, which redis-py ignores.
    hosts = {node: f"127.0.0.{number}" for number, node in enumerate(region.nodes, 1)}
    port = region.nodes[0].redis_port
    with ExitStack() as stack:
        stack.callback(region.end)
        for node, host in hosts.items():
            node.redis_port = port
            node.options.append(f"--host={host}")
            node.launch()
        eventually(lambda: all(http_get(node.http_port, "/readyz", host=hosts[node])[0] == 200 for node in hosts))
        clients = {node: stack.enter_context(redis.Redis(hosts[node], port)) for node in hosts}
        old = eventually(lambda: next((n for n in hosts if clients[n].info("all")["leadership"] == "leader"), None))
        eventually(lambda: len(clients[old].execute_command("SENTINEL SENTINELS", "mymaster")) == 2)
        client = stack.enter_context(redis.Redis(hosts[old], port, retry=Retry(NoBackoff(), 0)))
        process = stack.enter_context(running(command, f"redis://{hosts[old]}:{port}"))
        eventually(lambda: client.exists("node-redis", "ioredis") == 2)

        old.background.process.send_signal(signal.SIGTERM)
        count = 0
        while old.background.process.poll() is None:
            count += 1
            assert client.incr("redis-py") == count
        assert client.info("nodes")["node"] != old.name
        assert process.wait(HANG_SECONDS) == 0

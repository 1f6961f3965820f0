"""A leader that runs a long script stays the leader, until it is suspended or has been stuck for too long."""

from __future__ import annotations

import json
import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest
import redis

from tests.cluster.leader_faults import leader_of
from tests.cluster.processes import HOST, READY_SECONDS, Node, Region, http_get, running_lab, running_region
from tests.support import eventually

pytestmark = pytest.mark.slow

WRITE_AND_SPIN = "redis.call('incr', KEYS[1]) local t = os.clock() while os.clock() < t + ARGV[1] do end return 1"
SPIN = "while true do end"
OPTIONS = ("--busy-reply-threshold-ms=100",)


def elections(region: Region) -> int:
    with ExitStack() as clients:
        return sum(clients.enter_context(node.client()).info("replication")["elections_won"] for node in region.nodes)


def wait_busy(node: Node) -> None:
    def busy() -> bool:
        # A connection that was served in the script's own round waits for its end.
        with socket.create_connection((HOST, node.redis_port), 0.5) as connection, suppress(TimeoutError):
            connection.sendall(b"PING\r\n")
            return connection.recv(5) == b"-BUSY"
        return False

    eventually(busy, seconds=READY_SECONDS, what="the node answers BUSY")


def kill(client: redis.Redis, container: str = "SCRIPT") -> str:
    """The first word of the first reply that is not NOTBUSY."""

    def attempt() -> str | None:
        try:
            client.execute_command(container, "KILL")
        except redis.ResponseError as error:
            return None if str(error).startswith("NOTBUSY") else str(error).split()[0]
        return "OK"

    return eventually(attempt, seconds=READY_SECONDS, what="the busy node answers")


@pytest.fixture
def pool() -> Iterator[ThreadPoolExecutor]:
    with ThreadPoolExecutor(4) as pool:
        yield pool


@pytest.mark.soak
def test_clients_wait_for_a_script_and_kill_one_from_any_node(tmp_path: Path, pool: ThreadPoolExecutor) -> None:
    with running_region(tmp_path, 3, *OPTIONS) as region, ExitStack() as clients:
        region.wait_leaders()
        leader = leader_of(region, "n")
        first, second = (clients.enter_context(node.client()) for node in region.nodes if node is not leader)
        assert first.incr("n") == 1
        before = elections(region)

        script = pool.submit(first.eval, WRITE_AND_SPIN, 1, "n", 2.6)
        wait_busy(leader)
        waiting = [pool.submit(second.incr, "n"), pool.submit(first.dbsize)]
        assert kill(second) == "UNKILLABLE"
        assert [each.result() for each in (script, *waiting)] == [1, 3, 1]

        script = pool.submit(first.eval, SPIN, 1, "n")
        wait_busy(leader)
        assert (kill(second, "FUNCTION"), kill(second)) == ("BUSY", "OK")
        with pytest.raises(redis.ResponseError, match="Script killed"):
            script.result()
        with pytest.raises(redis.ResponseError, match="NOTBUSY"):
            second.script_kill()
        assert elections(region) == before


@pytest.mark.soak
def test_other_regions_do_not_take_a_busy_one_for_down(tmp_path: Path) -> None:
    with running_lab(tmp_path, regions=2) as lab:
        busy, other = lab.regions

        def state() -> str | None:
            regions = json.loads(http_get(lab.port(other, "http"), "/v1/health")[1])["regions"]
            return next((each["state"] for each in regions if each["region"] == busy), None)

        eventually(lambda: state() == "healthy", seconds=READY_SECONDS)
        assert lab.client(busy).eval(WRITE_AND_SPIN, 1, "n", 3.5) == 1
        assert state() not in ("unhealthy", "recovering")


@pytest.mark.parametrize("suspended", [False, pytest.param(True, marks=pytest.mark.soak)])
def test_a_stuck_or_suspended_leader_is_replaced(tmp_path: Path, pool: ThreadPoolExecutor, suspended: bool) -> None:
    limit = f"--busy-timeout-ms={600_000 if suspended else 1000}"
    with running_region(tmp_path, 3, *OPTIONS, limit) as region, ExitStack() as clients:
        region.wait_leaders()
        leader = leader_of(region, "n")
        others = [clients.enter_context(node.client()) for node in region.nodes if node is not leader]
        assert others[0].incr("n") == 1
        pool.submit(clients.enter_context(leader.client()).eval, WRITE_AND_SPIN, 1, "n", 3600)
        wait_busy(leader)
        if suspended:
            assert kill(others[0]) == "UNKILLABLE"
            leader.process.suspend()
        eventually(
            lambda: any(each.info("replication")["leadership"] == "leader" for each in others), seconds=READY_SECONDS
        )
        assert others[1].incr("n") == 2
        leader.process.kill()


@pytest.mark.soak
@pytest.mark.parametrize("command", ["EVAL", "EVAL_RO"])
def test_a_stuck_script_does_not_run_again_at_the_successor(tmp_path: Path, command: str) -> None:
    with running_region(tmp_path, 3, *OPTIONS, "--busy-timeout-ms=2000") as region, ExitStack() as clients:
        region.wait_leaders()
        leader = leader_of(region, "n")
        others = [clients.enter_context(node.client()) for node in region.nodes if node is not leader]
        assert others[0].incr("n") == 1
        with pytest.raises(redis.ResponseError, match="TIMEOUT"):
            others[0].execute_command(command, WRITE_AND_SPIN if command == "EVAL" else SPIN, 1, "n", 3600)
        eventually(
            lambda: any(each.info("replication")["leadership"] == "leader" for each in others), seconds=READY_SECONDS
        )
        assert [each.incr("n") for each in others] == [2, 3]
        leader.process.kill()

"""Real regions show their leaders, and the Python clients go straight to them."""

from __future__ import annotations

import json
import re
import signal
from collections.abc import Callable
from pathlib import Path

import anyio
import pytest

import everwrite
from tests.cluster.processes import DRAIN_SECONDS, HOST, Node, Region, http_get, running_region
from tests.support import eventually

pytestmark = pytest.mark.slow

TIMEOUT = 30.0  # a bound, far above what anything takes
KEYS = [b"key %d" % number for number in range(12)]


def metric(node: Node, name: str) -> float:
    """The sum of a metric over its labels."""
    text = http_get(node.http_port, "/metrics")[1].decode()
    return sum(map(float, re.findall(rf"^everwrite_{name}(?:{{.*}})? (\S+)$", text, re.MULTILINE)))


def forwarded(nodes: list[Node]) -> float:
    return sum(metric(node, "forwarded_total") for node in nodes)


def goes_straight(nodes: list[Node], work: Callable[[], object]) -> bool:
    before = forwarded(nodes)
    work()
    return forwarded(nodes) == before


def sole_leader(region: Region) -> Node:
    """The leader, once all nodes name the same one."""

    def agreed() -> Node | None:
        names = {json.loads(http_get(node.http_port, "/v1/ring")[1])["leader"] for node in region.nodes}
        return next((node for node in region.nodes if names == {node.name}), None)

    leader = eventually(agreed, what="all nodes know the leader")
    assert leader is not None
    return leader


def use(client: everwrite.Client) -> None:
    for key in KEYS:
        client.put(key, key)
        assert client.get(key) == key
        client.counter(b"count " + key).increment()


@pytest.mark.soak
def test_the_client_follows_the_leader_through_a_handover_and_a_failover(tmp_path: Path) -> None:
    with running_region(tmp_path, 3) as region:
        leader = sole_leader(region)
        followers = [node for node in region.nodes if node is not leader]
        for node in region.nodes:
            with node.client() as plain:
                info = plain.info("replication")
            part, led = ("leader", 256) if node is leader else ("follower", 0)
            assert (info["role"], info["leadership"], info["leader"]) == ("master", part, leader.name)
            assert (metric(node, "leases_active"), metric(node, "partitions_led")) == (1, led)
        address = f"{HOST}:{followers[0].redis_port}"
        with everwrite.Client(address, timeout=TIMEOUT, learn_nodes=False) as client:
            assert not goes_straight(region.nodes, lambda: use(client))
        with everwrite.Client([f"{HOST}:{node.redis_port}" for node in followers], timeout=TIMEOUT) as client:
            eventually(lambda: goes_straight(region.nodes, lambda: use(client)), what="the client finds the leader")

            leader.process.send_signal(signal.SIGTERM)
            leader.background.process.wait(DRAIN_SECONDS)
            eventually(lambda: goes_straight(followers, lambda: use(client)), what="the client follows a handover")

            leader.start()
            region.wait_whole()
            leader = sole_leader(region)
            leader.end()
            survivors = [node for node in region.nodes if node is not leader]
            eventually(lambda: goes_straight(survivors, lambda: use(client)), what="the client follows a failover")


@pytest.mark.soak
def test_both_clients_find_the_leader_of_each_key_in_a_sharded_region(tmp_path: Path) -> None:
    with running_region(tmp_path, 5) as region:
        address = f"{HOST}:{region.nodes[0].redis_port}"
        with everwrite.Client(address, timeout=TIMEOUT) as client:
            eventually(lambda: goes_straight(region.nodes, lambda: use(client)), what="the client finds the leaders")
            assert client.statistics()["leaders_known"] > 1

        async def read() -> None:
            async with everwrite.AsyncClient(address, timeout=TIMEOUT) as client:
                before = -1.0
                with anyio.fail_after(TIMEOUT):
                    while before != (before := forwarded(region.nodes)):
                        assert [await client.get(key) for key in KEYS] == KEYS

        anyio.run(read)

"""Blocked clients and transactions in a region of real nodes that loses its leader."""

from __future__ import annotations

import re
import signal
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest
import redis

from everwrite.server.common.process.descriptors import raise_descriptor_limit
from tests.cluster.processes import READY_SECONDS, Node, Region, http_get
from tests.support import eventually
from tests.support.differential import decode
from tests.support.serving import Peer, request


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[list[Node]]:
    """Three nodes, the leader first."""
    region = Region(tmp_path, 3, "--request-timeout-ms=30000")
    try:
        region.start().wait_leaders()
        [leader] = eventually(lambda: [*filter(leads, region.nodes)], seconds=READY_SECONDS, what="a leader")
        yield [leader, *(node for node in region.nodes if node is not leader)]
    finally:
        region.end()


def leads(node: Node) -> bool:
    return re.search(rb"_partitions_led [1-9]", http_get(node.http_port, "/metrics")[1]) is not None


def blocked(client: redis.Redis) -> int:
    return int(client.info("clients")["blocked_clients"])


@pytest.mark.soak
def test_a_message_is_added_once_and_claimed_through_any_node(nodes: list[Node]) -> None:
    ids = set()
    for deliveries, node in enumerate(nodes):
        with Peer(node.redis_port) as peer:
            peer.ask("select", 2)
            peer.ask("xgroup", "create", "x", "g", 0, "mkstream")
            ids.add(decode(peer.ask("xadd", "x", "idmp", "producer", "message", "*", "f", "v")))
            [[_, [entry]]] = decode(
                peer.ask("xreadgroup", "group", "g", "c", "block", 0, "claim", 200, "streams", "x", ">")
            )
            assert ({entry[0]}, entry[3]) == (ids, deliveries)


@pytest.mark.parametrize(
    "number",
    [
        pytest.param(signal.SIGKILL, marks=pytest.mark.slow),
        pytest.param(signal.SIGTERM, marks=pytest.mark.soak),
        pytest.param(signal.SIGSTOP, marks=pytest.mark.soak),
    ],
    ids=lambda number: number.name,
)
def test_blocked_clients_and_watches_outlast_the_leader(nodes: list[Node], number: signal.Signals) -> None:
    leader, *followers = nodes
    with ExitStack() as stack:
        clients = [stack.enter_context(node.client()) for node in followers]
        peers = []
        for turn in range(6):
            peers.append(stack.enter_context(Peer(followers[turn % 2].redis_port)))
            peers[-1].send(request("BLPOP", "jobs", 0))
            eventually(lambda: sum(map(blocked, clients)) == len(peers))
        unchanged, changed = (stack.enter_context(client.pipeline()) for client in clients)
        unchanged.watch("a")
        changed.watch("b")
        clients[0].set("b", 1)

        leader.background.process.send_signal(number)
        eventually(lambda: any(map(leads, followers)), what="a new leader")
        eventually(lambda: all(client.exists("jobs") == 0 for client in clients))
        eventually(lambda: any(client.info("clients")["total_blocking_keys"] for client in clients))

        unchanged.multi()
        assert unchanged.incr("a").rpush("jobs", *range(6)).execute() == [1, 6]
        assert sorted(decode(peer.reply()) for peer in peers) == [[b"jobs", b"%d" % job] for job in range(6)]
        changed.multi()
        with pytest.raises(redis.WatchError):
            changed.incr("b").execute()


@pytest.mark.soak
def test_thousands_of_blocked_clients_get_one_element_each(nodes: list[Node]) -> None:
    count = min(3000, raise_descriptor_limit() // 2)
    with ExitStack() as stack:
        clients = [stack.enter_context(node.client()) for node in nodes]
        peers: list[Peer] = []
        for node in nodes * 2:
            for _ in range(count // 6):
                peers.append(stack.enter_context(Peer(node.redis_port)))
                peers[-1].send(request("BLPOP", "jobs", 0))
            eventually(lambda: sum(map(blocked, clients)) == len(peers))
        clients[1].rpush("jobs", *range(len(peers)))
        jobs = [int(decode(peer.reply())[1]) for peer in peers]
    assert sorted(jobs) == list(range(len(peers)))


@pytest.mark.soak
def test_optimistic_increments_and_queue_workers_lose_nothing(nodes: list[Node]) -> None:
    def increment(pipeline: redis.client.Pipeline) -> None:
        value = int(pipeline.get("count") or 0)
        pipeline.multi()
        pipeline.set("count", value + 1).rpush("jobs", value)

    def produce(node: Node) -> None:
        with node.client() as client:
            for _ in range(25):
                client.transaction(increment, "count")

    def consume(node: Node) -> list[int]:
        with node.client() as client:
            return [int(client.brpop(["jobs"])[1]) for _ in range(25)]

    with ThreadPoolExecutor(12) as pool:
        consumers = [pool.submit(consume, node) for node in nodes * 2]
        list(pool.map(produce, nodes * 2))
        assert sorted(job for consumer in consumers for job in consumer.result()) == list(range(150))

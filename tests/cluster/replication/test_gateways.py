"""Nine nodes in three regions as real processes: what crosses between regions, how often, and through whom."""

from __future__ import annotations

import json
import random
from pathlib import Path
from typing import Any

import pytest
import redis

from everwrite.api.database import open_database
from tests.cluster.processes import REGIONS, Lab, http_get, running_lab
from tests.support import eventually
from tests.support.sampling import FIRST_SEED

NODES = 3
PLACES = [(region, node) for region in REGIONS for node in range(NODES)]
Clients = dict[tuple[str, int], redis.Redis]


def node_status(lab: Lab, region: str, node: int) -> Any:
    code, body = http_get(lab.port(region, "http", node), "/v1/status")
    assert code == 200, f"{region}/{node}: {body!r}"
    return json.loads(body)


def crossed(lab: Lab) -> dict[tuple[str, str], int]:
    """How many changes came from nodes of one region to nodes of another, by the receivers' counters."""
    counts = {(source, target): 0 for source in REGIONS for target in REGIONS if source != target}
    for region, node in PLACES:
        for peer in node_status(lab, region, node)["peers"]:
            if peer["region"] != region:
                counts[peer["region"], region] += peer["received_changes"]
    return counts


def made(lab: Lab) -> dict[str, int]:
    """How many changes the nodes of each region have made."""
    return {
        region: sum(node_status(lab, region, node)["store"]["local_changes"] for node in range(NODES))
        for region in REGIONS
    }


def gateways_of(lab: Lab, followed: str, region: str) -> list[int]:
    """The nodes of a region that receive the log of a node of another from itself."""
    return [
        node
        for node in range(NODES)
        for peer in node_status(lab, region, node)["peers"]
        if peer["node"] == followed and peer["receiving"]
    ]


def write(clients: Clients, rng: random.Random, name: str, rounds: int) -> None:
    """Writes of several types at random nodes, all acknowledged."""
    for number in range(rounds):
        with clients[rng.choice(list(clients))].pipeline(transaction=False) as pipeline:
            for step in range(20):
                pipeline.set(f"{name}:{number}:{step}", rng.randbytes(20))
                pipeline.incr(f"count:{step}")
                pipeline.sadd(f"set:{step}", f"{name}:{number}")
                pipeline.hset(f"map:{step}", f"{name}:{rng.randrange(5)}", number)
            pipeline.execute()


def contents(client: redis.Redis) -> dict[bytes, Any]:
    """Every key with its whole value, as this very node holds it."""
    client.execute_command("EW.CONSISTENCY", "ONE")
    keys = sorted(client.scan_iter(count=1000))
    with client.pipeline(transaction=False) as pipeline:
        for key in keys:
            if key.startswith(b"set:"):
                pipeline.smembers(key)
            elif key.startswith(b"map:"):
                pipeline.hgetall(key)
            else:
                pipeline.get(key)
        values = pipeline.execute()
    client.execute_command("EW.CONSISTENCY", "LOCAL_QUORUM")
    return dict(zip(keys, values, strict=True))


def settle(clients: Clients, counts: int) -> None:
    """Wait until every node shows all increments, and all the same."""

    def agree() -> bool:
        return all(int(client.get("count:0") or 0) == counts for client in clients.values())

    eventually(agree, seconds=60.0, what="every node has every increment")

    def same() -> bool:
        first, *others = (contents(client) for client in clients.values())
        return len(first) > counts and all(other == first for other in others)

    eventually(same, what="the rest of the last pipelines has reached every node")


@pytest.mark.soak
def test_a_change_crosses_once_and_the_loss_of_a_gateway_loses_nothing(tmp_path: Path) -> None:
    rng = random.Random(FIRST_SEED + 4)
    with running_lab(tmp_path, nodes=NODES) as lab:
        clients: Clients = {place: lab.client(*place) for place in PLACES}

        def one_gateway_each() -> bool:
            return all(
                len(gateways_of(lab, f"{source}-{node}", target)) == 1
                for source, node in PLACES
                for target in REGIONS
                if source != target
            )

        eventually(one_gateway_each, what="each node is followed by one node of each other region")
        crossed_before, made_before = crossed(lab), made(lab)
        write(clients, rng, "calm", 60)
        settle(clients, 60)
        made_after, crossed_after = made(lab), crossed(lab)
        for (source, target), count in crossed_after.items():
            arrived = count - crossed_before[source, target]
            written = made_after[source] - made_before[source]
            # Once, give or take the reports that nodes write meanwhile; to each of three nodes it would be 3.
            assert 0.9 * written - 30 <= arrived <= 1.1 * written + 30, (source, target)

        victim = gateways_of(lab, "us-east-0", "eu-west")[0]
        lab.control("kill", f"eu-west/{victim}")
        left = {place: client for place, client in clients.items() if place != ("eu-west", victim)}
        write(left, rng, "without", 40)
        settle(left, 100)
        assert gateways_of_others(lab, victim) != []
        lab.control("start", f"eu-west/{victim}")
        clients["eu-west", victim] = lab.client("eu-west", victim)
        write(clients, rng, "after", 40)
        settle(clients, 140)
        eventually(one_gateway_each, what="each node is followed by one node again")
        lab.stop()
        digests = set()
        for region, node in PLACES:
            with open_database(lab.data / f"{region}-{node}" / "data") as database:
                digests.add(database.digest())
        assert len(digests) == 1


def gateways_of_others(lab: Lab, victim: int) -> list[int]:
    """Who of eu-west follows us-east-0 while one node is gone."""
    return [
        node
        for node in range(NODES)
        if node != victim
        for peer in node_status(lab, "eu-west", node)["peers"]
        if peer["node"] == "us-east-0" and peer["receiving"]
    ]

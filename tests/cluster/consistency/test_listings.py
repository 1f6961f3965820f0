"""Key listings show every acknowledged write, or fail, as reads do."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path

import pytest
import redis

from everwrite.client.leaders import partition_of_key
from everwrite.client.news import read_news
from everwrite.server.common.placement.ring import PARTITIONS, RingNode, initial_ring
from everwrite.server.replication.leadership.replica_sets import ReplicaSets
from tests.cluster.leader_faults import leader_of
from tests.cluster.links import running_links
from tests.cluster.processes import Node, Region, http_get, running_region
from tests.cluster.quorum_load import Client
from tests.support import eventually

pytestmark = pytest.mark.slow


@contextmanager
def linked_region(folder: Path, nodes: int) -> Iterator[Region]:
    with running_links() as links, running_region(folder, nodes, links=links) as region:
        region.wait_leaders()
        yield region


def refused_listings(node: Node, keys: set[str]) -> set[str]:
    """Run all listings at once, and check that each one that answers shows `keys`."""

    def over_http(_: redis.Redis) -> set[str]:
        status, body = http_get(node.http_port, "/v1/keys?limit=1000")
        if status == 503:
            raise redis.ResponseError("UNAVAILABLE")
        return set(json.loads(body)["items"])

    listings: dict[str, tuple[Callable[[redis.Redis], object], object]] = {
        "SCAN": (lambda client: set(client.scan_iter(count=3)), keys),
        "KEYS": (lambda client: sorted(client.keys()), sorted(keys)),
        "DBSIZE": (lambda client: client.dbsize(), len(keys)),
        "pipeline": (lambda client: client.pipeline(transaction=False).get("x").dbsize().execute()[1], len(keys)),
        "RANDOMKEY": (lambda client: client.randomkey() in keys, True),
        "HTTP": (over_http, keys),
    }

    def is_refused(name: str) -> bool:
        listing, expected = listings[name]
        with node.client(decode_responses=True) as client:
            try:
                assert listing(client) == expected, f"{name} at {node.name}"
            except redis.ResponseError as error:
                assert "UNAVAILABLE" in str(error) or "READTIMEOUT" in str(error)
                return True
        return False

    with ThreadPoolExecutor(len(listings)) as pool:
        return {name for name, refused in zip(listings, pool.map(is_refused, listings), strict=True) if refused}


def wait_listed(nodes: list[Node], keys: set[str]) -> None:
    for node in nodes:
        eventually(lambda node=node: not refused_listings(node, keys), what=f"{node.name} lists its region's keys")


@pytest.mark.soak
def test_an_isolated_leader_lists_nothing_above_one(tmp_path: Path) -> None:
    with linked_region(tmp_path, 3) as region:
        old = leader_of(region, "old")
        others = [node for node in region.nodes if node is not old]
        with old.client() as isolated, others[0].client() as client:
            client.set("old", 1)
            wait_listed(region.nodes, {"old"})
            for node in others:
                region.links.cut(old.name, node.name)
            eventually(lambda: client.info("replication").get("leader") not in (None, old.name))
            client.pipeline().delete("old").mset({"a": 1, "b": 1}).execute()
            assert len(refused_listings(old, {"a", "b"})) == 6
            at_one = isolated.pipeline(transaction=False).execute_command("EW.CONSISTENCY", "ONE").scan().execute()
            assert at_one[1] == (0, [b"old"])
        wait_listed(others, {"a", "b"})
        region.links.heal()
        wait_listed([old], {"a", "b"})


@pytest.mark.soak
def test_a_successor_lists_the_writes_that_only_another_replica_got(tmp_path: Path) -> None:
    with linked_region(tmp_path, 5) as region, closing(Client(protocol=2)) as client:
        nodes = {node.name: node for node in region.nodes}
        group = ReplicaSets(initial_ring(region.name, map(RingNode, nodes), PARTITIONS, 3)).groups[0]
        leader, successor, _ = (nodes[name] for name in group.candidates)
        placement = read_news(*client.call(leader, ("INFO", "nodes"))).leaders
        deleted, *added = (
            f"k{n}" for n in range(200) if group.partitions >> partition_of_key(b"k%d" % n, placement) & 1
        )
        eventually(lambda: leader_of(region, deleted) is leader, what="the preferred candidate leads")
        assert client.call(leader, ("SET", deleted, 1)) == [b"OK"]
        eventually(region.quiet)
        region.links.cut(leader.name, successor.name)
        writes = [("DEL", deleted), *(("SET", key, 1) for key in added)]
        assert client.call(leader, *writes) == [1, *[b"OK"] * len(added)]
        leader.end()
        wait_listed([node for node in region.nodes if node is not leader], set(added))

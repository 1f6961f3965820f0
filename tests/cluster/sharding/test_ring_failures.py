"""Nodes that die while a region's ring changes: they resume, or others take their place, and nothing is lost."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.cluster.processes import HOST, Node, Region, everwrite, http_get, running_region
from tests.support import eventually

pytestmark = pytest.mark.soak

KEYS = 5000
CHANGE_SECONDS = 600.0


@pytest.fixture
def region(tmp_path: Path) -> Iterator[Region]:
    # The rate limit makes a join last several seconds, so that a node can be killed during it.
    region = Region(tmp_path, 3, "--partitions=64", "--durability=os", "--fill-bytes-per-second=65536")
    try:
        yield region.start()
    finally:
        region.end()


def ring(node: Node) -> dict[str, Any]:
    """What a node says of its ring."""
    shown: dict[str, Any] = json.loads(http_get(node.http_port, "/v1/ring")[1])
    return shown


def apply(node: Node, *arguments: str) -> None:
    everwrite("ring", "apply", f"--node={HOST}:{node.http_port}", *arguments, cwd=node.folder)


def wait_moving(node: Node) -> None:
    """Wait until some partitions have moved, and others are on their way."""

    def moving() -> bool:
        change = ring(node)["change"]
        assert change is not None, "the change was done before anything could be killed"
        return bool(change["moving"]) and ring(node)["epoch"] > 4

    eventually(moving, seconds=CHANGE_SECONDS, what="partitions move")


def wait_done(node: Node) -> None:
    eventually(lambda: ring(node)["change"] is None, seconds=CHANGE_SECONDS, what="the change is done")


def kill(node: Node) -> None:
    node.background.process.kill()
    node.background.process.wait()


def fill(region: Region) -> None:
    with region.nodes[0].client() as client, client.pipeline(transaction=False) as pipeline:
        for number in range(KEYS):
            pipeline.set(f"k:{number}", f"value {number}")
        pipeline.execute()


def check(region: Region) -> None:
    """Each node that is alive answers for keys of all partitions, and holds what the ring says."""
    asked = range(0, KEYS, 25)
    for node in region.nodes:
        with node.client() as client:
            assert [client.get(f"k:{number}") for number in asked] == [f"value {n}".encode() for n in asked], node.name

    def full() -> bool:
        return all(each["filled"] == each["partitions"] for each in ring(region.nodes[0])["nodes"])

    eventually(full, seconds=CHANGE_SECONDS, what="all nodes have what they hold")


def test_a_node_that_dies_while_it_joins_goes_on_when_it_is_back(region: Region) -> None:
    fill(region)
    first = region.nodes[0]
    joining = region.join("local-3")
    apply(first, f"--add=local-3={HOST}:{joining.peer_port}")
    wait_moving(first)
    kill(joining)
    eventually(
        lambda: not ring(first)["change"]["moving"], seconds=CHANGE_SECONDS, what="what was on the way to it turns back"
    )
    joining.start()
    wait_done(first)
    assert [node["name"] for node in ring(first)["nodes"]] == ["local-0", "local-1", "local-2", "local-3"]
    check(region)


def test_another_node_takes_the_place_of_one_that_dies_while_it_joins(region: Region) -> None:
    fill(region)
    first = region.nodes[0]
    joining = region.join("local-3")
    apply(first, f"--add=local-3={HOST}:{joining.peer_port}")
    wait_moving(first)
    kill(joining)
    region.leave(joining)
    heir = region.join("local-4")
    apply(first, f"--replace=local-3=local-4={HOST}:{heir.peer_port}")
    wait_done(first)
    assert [node["name"] for node in ring(heir)["nodes"]] == ["local-0", "local-1", "local-2", "local-4"]
    check(region)


@pytest.mark.parametrize("nodes", [3, 5])
def test_a_region_goes_on_when_empty_machines_take_the_names_of_lost_ones(tmp_path: Path, nodes: int) -> None:
    """Most replicas of many partitions are gone for good: what is left of these is on one node."""
    with running_region(tmp_path, nodes, "--partitions=64", "--durability=os") as region:
        fill(region)
        eventually(region.quiet, seconds=CHANGE_SECONDS, what="every replica has all")
        lost = region.nodes[-2:]
        for node in lost:
            kill(node)
            shutil.rmtree(node.folder / "data")
        for node in lost:
            node.start()
        region.wait_whole()
        check(region)
        with lost[0].client() as client:
            assert client.execute_command("EW.CONSISTENCY", "ALL") == b"OK"
            assert all(client.set(f"k:{number}", f"value {number}") for number in range(0, KEYS, 25))

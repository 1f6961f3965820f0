"""A region that grows from three nodes to five and shrinks to four while clients read and write."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from tests.cluster.processes import HOST, Node, Region, everwrite, http_get
from tests.cluster.quorum_history import violations
from tests.cluster.quorum_load import Load, check_end
from tests.support import eventually

pytestmark = pytest.mark.slow

KEYS = 3000
VALUE = "v" * 200
# Bounds of a hang: a busy machine may take minutes.
CHANGE_SECONDS = 600.0


@pytest.fixture
def region(tmp_path: Path) -> Iterator[Region]:
    region = Region(tmp_path, 3)
    try:
        yield region.start()
    finally:
        region.end()


def ring(node: Node) -> dict[str, Any]:
    """What a node says of its ring."""
    shown: dict[str, Any] = json.loads(http_get(node.http_port, "/v1/ring")[1])
    return shown


def change(node: Node, *arguments: str) -> None:
    """`everwrite ring apply`, and wait until nothing moves any more."""
    where = f"--node={HOST}:{node.http_port}"
    everwrite("ring", "apply", where, "--wait", *arguments, cwd=node.folder, seconds=CHANGE_SECONDS)


def counts(region: Region) -> list[int]:
    """How many keys each node holds."""
    return [status["store"]["keys"] for status in region.statuses()]


def read_all(region: Region) -> list[list[bytes | None]]:
    """All values of the keys that were there from the beginning, through each node."""
    shown = []
    for node in region.nodes:
        with node.client() as client:
            shown.append([client.get(f"k:{number}") for number in range(KEYS)])
    return shown


def fill(node: Node) -> None:
    """Write all keys."""
    with node.client() as client, client.pipeline(transaction=False) as pipeline:
        for number in range(KEYS):
            pipeline.set(f"k:{number}", f"{number} {VALUE}")
        pipeline.execute()


@pytest.mark.soak
def test_no_more_than_a_little_is_moved_in_vain(region: Region) -> None:
    first = region.nodes[0]
    fill(first)
    joined = [region.join("local-3"), region.join("local-4")]
    added = [f"--add={node.name}={HOST}:{node.peer_port}" for node in joined]
    planned = everwrite("ring", "plan", f"--node={HOST}:{first.http_port}", "--output=json", *added, cwd=first.folder)
    before = [status["replication"] for status in region.statuses()]
    change(first, *added)
    after = [status["replication"] for status in region.statuses()]
    moved = sum(each["partitions_filled_total"] for each in after)
    assert moved == json.loads(planned.stdout)["replicas"]
    assert [each.get("sent_resyncs", 0) for each in after] == [each.get("sent_resyncs", 0) for each in before]
    taken = sum(status["ring"]["bytes_moved"] for status in region.statuses()[3:])
    assert taken <= 1.2 * json.loads(planned.stdout)["bytes"]


@pytest.mark.soak
def test_a_region_grows_and_shrinks_under_load(region: Region) -> None:
    first, second, _ = region.nodes
    fill(first)
    load = Load(region, 3)
    load.start()
    try:
        time.sleep(1)
        joined = [region.join("local-3"), region.join("local-4")]
        added = [f"--add={node.name}={HOST}:{node.peer_port}" for node in joined]
        change(first, *added)
        time.sleep(1)
        region.leave(second)
        change(first, "--remove=local-1")
        time.sleep(1)
    finally:
        load.stop()
    assert load.errors + violations(load.history) == []
    check_end(region, load)
    assert violations(load.history) == []
    wanted = [f"{number} {VALUE}".encode() for number in range(KEYS)]
    assert read_all(region) == [wanted] * len(region.nodes)
    # Each key is with three of the four, and nothing is left of it elsewhere.
    eventually(lambda: KEYS * 3 <= sum(counts(region)) < KEYS * 3 + 200, what="what moved away is gone")
    assert max(counts(region)) < KEYS * 0.95


@pytest.mark.soak
def test_the_configuration_adds_a_node_and_takes_that_back(region: Region) -> None:
    first = region.nodes[0]
    fill(first)

    def config(*words: str) -> bool:
        where = f"--node={HOST}:{first.http_port}"
        return everwrite("config", *words, where, cwd=first.folder, check=False).returncode == 0

    def has(count: int) -> bool:
        shown = ring(first)
        return len(shown["nodes"]) == count and shown["change"] is None

    eventually(lambda: config("set", "features.rings=on"))
    joined = region.join("local-3")
    assert config("set", f"nodes.local/local-3.address={HOST}:{joined.peer_port}")
    eventually(lambda: has(4), seconds=CHANGE_SECONDS)
    assert counts(region)[3] > KEYS / 2
    assert config("rollback", "1")
    assert config("get", "nodes.local/local-3"), "only who asks for it moves data"
    region.leave(joined)
    assert config("rollback", "1", "--with-nodes")
    eventually(lambda: has(3), seconds=CHANGE_SECONDS)
    eventually(lambda: counts(region) == [KEYS] * 3)


@pytest.mark.soak
def test_the_configuration_survives_a_failure_right_after_removed_nodes_are_stopped(tmp_path):
    region = Region(tmp_path, 5)
    try:
        first, _, failing, *removed = region.start().nodes
        configure = partial(everwrite, "config", "set", f"--node={HOST}:{first.http_port}", cwd=first.folder)
        configure("regions.local.weight=0.5")
        change(first, *(f"--remove={node.name}" for node in removed))
        voters = json.loads(http_get(first.http_port, "/v1/config")[1])["voters"]
        assert voters == ["local/local-0", "local/local-1", "local/local-2"]
        for node in (*removed, failing):
            node.end()
        assert configure("regions.local.weight=1").stdout.startswith("version 2")
    finally:
        region.end()

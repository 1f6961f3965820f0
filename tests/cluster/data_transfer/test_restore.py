"""A region whose ring has changed is backed up and restored, with the ring file and, as by 0.1.0, without it."""

from __future__ import annotations

import json
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import everwrite
from everwrite.api.database import open_database
from tests.cluster.failover.test_readiness import reasons
from tests.cluster.processes import HOST, Region, http_get
from tests.cluster.processes import everwrite as run_cli
from tests.cluster.sharding.test_ring_changes import change
from tests.support import eventually

KEYS = {b"key:%d" % number for number in range(200)}
STORE_FILES = {"IDENTITY", "tables", "wal", "BACKUP"}
NOT_STATE = {"LOCK", "health-probe", "history", "resyncs"}


@pytest.fixture
def region(tmp_path: Path) -> Iterator[Region]:
    region = Region(tmp_path, 3, "--partitions=16")
    try:
        with region.start().nodes[0].client() as client, client.pipeline(transaction=False) as pipeline:
            for key in KEYS:
                pipeline.set(key, key)
            pipeline.execute()
        yield region
    finally:
        region.end()


def grow(region: Region) -> None:
    joined = region.join("local-3")
    change(region.nodes[0], f"--add=local-3={HOST}:{joined.peer_port}")
    eventually(lambda: sum(each["store"]["keys"] for each in region.statuses()) == 3 * len(KEYS), what="the purge")


def replace(region: Region) -> None:
    first, _, old = region.nodes
    joined = region.join("local-3")
    region.leave(old)
    change(first, f"--replace=local-2=local-3={HOST}:{joined.peer_port}")
    old.end()
    [listed] = json.loads(http_get(first.http_port, "/v1/regions")[1])
    assert [each["node"] for each in listed["nodes"]] == ["local-0", "local-1", "local-3"]


def back_up_and_restore(data: Path, *, node_state: bool) -> None:
    """Replace a data directory by its restored backup. Without `node_state` the backup has what 0.1.0 put into one."""
    backup = data.with_name("backup")
    state = {path.name for path in data.iterdir()} - STORE_FILES - NOT_STATE
    assert "ring" in state
    if not node_state:
        for name in state:
            (data / name).rename(data.with_name(name))
    with open_database(data) as store:
        store.backup(backup)
    shutil.rmtree(data)
    everwrite.restore(backup, data)
    assert {path.name for path in data.iterdir()} - STORE_FILES == (state if node_state else set())


def check_all_keys(region: Region) -> None:
    for node in region.nodes:
        with node.wait_ready().client() as client:
            assert set(client.scan_iter()) == KEYS
            assert client.mget(sorted(KEYS)) == sorted(KEYS)
            assert client.set(min(KEYS), min(KEYS))


CHANGES = [pytest.param(grow, marks=pytest.mark.slow), pytest.param(replace, marks=pytest.mark.soak)]


@pytest.mark.soak
@pytest.mark.parametrize("make_change", CHANGES)
def test_a_restored_region_has_its_ring_and_all_keys(region: Region, make_change: Callable[[Region], None]) -> None:
    make_change(region)
    for data in region.stop().values():
        back_up_and_restore(data, node_state=True)
    check_all_keys(region.start())


@pytest.mark.soak
@pytest.mark.parametrize("make_change", [grow, replace])
def test_old_backups_are_refused_until_the_ring_is_rebuilt(
    region: Region, make_change: Callable[[Region], None]
) -> None:
    make_change(region)
    for data in region.stop().values():
        back_up_and_restore(data, node_state=False)
    for node in region.nodes:
        assert "run `everwrite ring recover`" in reasons(node.start())
        assert http_get(node.http_port, "/v1/keys/key:1?consistency=ONE")[0] == 503
    first = region.nodes[0]
    first.end()
    members = [f"--member={node.name}={HOST}:{node.peer_port}" for node in region.nodes]
    run_cli("ring", "recover", "data", "--region=local", "--partitions=16", *members, cwd=first.folder)
    first.start()
    check_all_keys(region)


@pytest.mark.soak
def test_old_backups_get_the_ring_from_a_node_that_has_it(region: Region) -> None:
    grow(region)
    for number, data in enumerate(region.stop().values()):
        back_up_and_restore(data, node_state=number == 3)
    check_all_keys(region.start())

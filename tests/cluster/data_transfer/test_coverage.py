"""Backups, restores and exports of clusters whose regions hold different keys."""

import shutil
import sys
from contextlib import closing

import pytest

from tests.combination.cluster import Cluster
from tests.combination.copies import result_of, url
from tests.combination.network import Network
from tests.support import eventually

pytestmark = pytest.mark.soak


@pytest.fixture
def cluster(tmp_path):
    with closing(Network()) as network, closing(Cluster(tmp_path, sys.executable, network, [], [])) as running:
        running.overrides.clear()
        running.start([node for region in ("r0", "r1", "r2") for node in running.add(region, 1)])
        running.wait_ready()
        yield running


def restrict(cluster, *rules):
    cluster.must("config", "set", *rules, at="r0")
    eventually(lambda: all(cluster.get(each, "/v1/cluster")["residency"]["hold"] for each in cluster.nodes), seconds=60)


def test_regions_share_a_destination_and_the_status_names_the_one_that_is_missing(cluster):
    def problems():
        return [each for each in cluster.get(cluster.nodes[2], "/v1/cluster")["problems"] if "backup" in each]

    restrict(cluster, "buckets.eu:.regions=r0", "buckets.us:.regions=r1")
    cluster.command("r0", 0, "SET", "eu:1", "value")
    cluster.command("r1", 0, "SET", "us:1", "value")
    cluster.must("backup", "shop", "--keep=1", at="r0")
    assert eventually(problems) == [
        "no recent backup has the keys of bucket us:. Next: run `everwrite backup backups` at a node of r1"
    ]
    assert cluster.tool("backups", "check", "shop")[0] == 1
    assert "deleted" not in cluster.must("backup", "shop", "--keep=1", at="r1")
    eventually(lambda: not problems())
    assert "the whole cluster can be restored" in cluster.must("backups", "check", "shop")
    cluster.command("r0", 0, "DEL", "eu:1")
    assert cluster.tool("restore", "shop", "--existing=replace", at="r0")[0] == 1, "that backup lacks bucket us:"
    cluster.must("restore", "shop", "--existing=replace", "--allow-inexact", at="r0")
    assert cluster.command("r0", 0, "GET", "eu:1") == cluster.command("r1", 0, "GET", "us:1") == b"value"


def test_the_backup_of_a_replaced_disk_displaces_no_complete_one(cluster):
    restrict(cluster, "buckets.eu:.regions=r1,r2")
    cluster.command("r2", 0, "SET", "eu:1", "value")
    cluster.must("backup", "shop", at="r1")
    _, replaced, other = cluster.nodes
    cluster.kill([replaced, other])
    shutil.rmtree(replaced.folder / "data")
    cluster.start([replaced])
    eventually(lambda: cluster.get(replaced, "/v1/cluster")["residency"])
    status, said = cluster.tool("backup", "shop", "--keep=1", "--verify", at="r1")
    assert (status, "INCOMPLETE" in said, "deleted" in said) == (1, True, False), said
    cluster.start([other])
    cluster.wait_ready()
    assert "restored 1 key" in cluster.must("restore", "shop", "--existing=replace", at="r2")


def test_jobs_stay_in_their_region_and_an_export_brings_or_names_those_of_the_others(cluster):
    cluster.command("r0", 0, "RPUSH", "q:mail", "first")
    cluster.must("backup", "shop", at="r0")
    cluster.must("config", "set", "buckets.q:.scope=regional", "buckets.q:.keeper=r0", at="r0")
    cluster.command("r1", 0, "RPUSH", "q:mail", "second")
    cluster.command("r1", 0, "RPUSH", "q:pay", "third")
    restore = "restore", "shop", "--existing=replace", "--allow-empty"
    assert cluster.tool(*restore, at="r1")[0] == 1
    assert "left out as those of r0" in cluster.must(*restore, "--allow-inexact", at="r1")
    assert [cluster.command("r1", 0, "LRANGE", key, 0, -1) for key in ("q:mail", "q:pay")] == [[b"second"], [b"third"]]

    own = cluster.must("export", "own.rdb", f"--from={url(cluster.nodes[0])}", "--this-region-only", "--output=json")
    assert (result_of(own)["keys"], result_of(own)["moved"]) == (1, [])
    cluster.kill(cluster.nodes[2:])
    cluster.command("r1", 0, "SET", "login", 1)
    export = "export", "dump.rdb", f"--from={url(cluster.nodes[0])}", "--output=json"
    assert (cluster.tool(*export)[0] != 0, (cluster.folder / "dump.rdb").exists()) == (True, False)
    result = result_of(cluster.must(*export, "--allow-inexact"))
    assert [(gap["prefix"], gap["instance"]) for gap in result["gaps"]] == [("q:", "r2")]
    assert (result["keys"], result["moved"]) == (4, [{"region": "r1", "database": 0, "to": 15}])
    assert "the copy may lack the latest writes of r2" in result["warnings"]

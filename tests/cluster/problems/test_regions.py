"""The problems of failed nodes and unfinished changes: each is provoked, and ends by its advice."""

import os
import shutil

import pytest

from everwrite.api.database import open_database
from everwrite.server.common.settings import certs
from everwrite.server.services.inspection import node_checks
from tests.cluster.problems.site import NAMES, SECONDS, clears
from tests.cluster.processes import Node
from tests.support import eventually

REGION = "eu-0", "eu-1", "eu-2"
REGIONS = "ap-0", "eu-0", "us-0"
WITHOUT_MAJORITY = "quorum", "not-ready", "no-leader", "region"


@pytest.mark.slow
@clears("node-down", "margin")
def test_a_lost_node(site):
    site.build(*REGION).stop("eu-2")
    margin = site.see("margin", "without eu-2, region eu loses its quorum if another node fails")
    site.follow(site.see("node-down", "eu-2"))
    site.see_end("node-down")
    site.follow(margin)
    site.see_end("margin")


@pytest.mark.soak
@clears("witness")
def test_a_lost_witness(site):
    site.build("eu-0", "us-0")
    files = certs.make_node(site.folder / "certs", region="tie", node="tie-0")
    (site.folder / "tie-0").mkdir()
    options = f"--certs-ca={files.ca}", f"--certs-cert={files.cert}", f"--certs-key={files.key}"
    witness = Node(site.folder / "tie-0", "--region=tie", "--roles=witness", *options)
    site.must("config", "set", f"replication.witness=tie@127.0.0.1:{witness.peer_port}")
    problem = site.see("witness", "cannot be reached from any node")
    assert site.run("status", "--wait=0").exit_code == 0
    try:
        site.follow(problem, {"start tie": witness.launch})
        site.see_end("witness")
        assert f"witness tie at 127.0.0.1:{witness.peer_port}: healthy" in site.must("status")
        site.must("config", "set", "replication.witness=")
        site.stop("eu-0")
        site.settings["eu-0"]["witness"] = f"tie@127.0.0.1:{witness.peer_port}"
        site.start("eu-0")
        # Without the witness, us-0 could not take over the ordered commands.
        site.must("status", "--wait=90", "--ignore=failover")
        site.solve("witness", "from us-0 (its settings name no witness)")
        site.wait_healthy()
    finally:
        witness.end()


@pytest.mark.soak
@clears(*WITHOUT_MAJORITY)
def test_a_lost_majority(site):
    site.build(*REGION).stop("eu-1", "eu-2")
    problems = [site.see(name) for name in WITHOUT_MAJORITY]
    assert all(each["advice"].startswith("start eu-1, eu-2") for each in problems)
    for problem in problems:
        site.follow(problem)
        site.see_end(problem["name"])


@pytest.mark.soak
@clears("write-timeouts", "leases")
def test_a_leader_that_is_cut_off(site, monkeypatch):
    monkeypatch.setattr(node_checks, "LEASES_LOST_MAX", 0)
    site.build(*REGION)
    leader = next(name for name in REGION if site[name].node.web.ring.leadership().statistics()["partitions_led"])
    for name in {*REGION} - {leader}:
        site.links.cut_one_way(leader, name)
    assert site.ask(leader, "SET", "k", "v").startswith(b"-WRITETIMEOUT")
    site.asked = leader
    leases = site.see("leases", leader)
    site.solve("write-timeouts", leader, meanwhile=site.pass_windows)
    site.follow(leases)
    site.see_end("leases", site.pass_windows)


@pytest.mark.soak
@clears("rebalancing")
def test_a_rebalance(site):
    site.build(*REGION, "eu-3", fill_bytes_per_second=200_000, partitions=16)
    with site["eu-0"].connect() as peer:
        for number in range(100):
            peer.ask("SET", number, os.urandom(10_000))
    site.must("ring", "apply", "--weight=eu-3=0.1")
    site.solve("rebalancing")


@pytest.mark.soak
@clears("region", "margin")
def test_a_failed_region(site):
    site.build(*REGIONS).must("region", "fail", "us")
    assert "region restore us" in site.solve("region", "us is unhealthy")["advice"]
    site.stop("us-0")
    site.solve("margin", "without us, GLOBAL_QUORUM")


@pytest.mark.soak
@clears("configuration")
def test_a_lost_majority_of_regions(site):
    site.build(*REGIONS).stop("eu-0", "us-0")
    site.solve("configuration", "too few of its voters")


@pytest.mark.soak
def test_a_lone_region_without_its_majority_cannot_change_the_configuration(site):
    site.build(*REGION).must("config", "set", "regions.eu.weight=0.5")
    site.stop("eu-1", "eu-2")
    assert site.see("configuration", "too few of its voters")["advice"].startswith("start eu-1, eu-2")
    site.start("eu-1")
    eventually(lambda: not site.named("configuration"), seconds=SECONDS)


@pytest.mark.soak
@clears("expired-data", "tombstones")
def test_garbage_that_waits_for_a_node(site, monkeypatch):
    monkeypatch.setattr(node_checks, "EXPIRED_BYTES_MIN", 1)
    site.build("eu-0", "us-0")
    site.ask("eu-0", "SET", "k", "v" * 10_000, "PX", 3000)
    eventually(lambda: site.ask("us-0", "EXISTS", "k") == b":1\r\n")
    site.stop("us-0")
    site.solve("expired-data", "us/us-0")
    site.stop("us-0")
    site.ask("eu-0", "DEL", "k")

    def is_blocked():
        site.pass_windows()
        return site.named("tombstones")

    eventually(is_blocked, seconds=90)
    site.solve("tombstones")


@pytest.mark.soak
@clears("erasure", "residency")
def test_work_that_needs_every_node(site):
    site.build(*REGIONS).ask("eu-0", "SET", "user:1", "v")
    site.stop("us-0")
    site.run("erase", "user:1", "--yes")
    site.solve("erasure")
    site.wait_healthy()
    site.run("config", "set", "buckets.eu:.regions=eu", "--yes", "--wait=0")
    site.stop("us-0")
    site.solve("residency")


@pytest.mark.soak
@clears("takeover")
def test_a_database_that_is_taken_over(site):
    site.build(*REGIONS).must("config", "set", "databases.1.scope=regional")
    site.wait_healthy()
    site.must("database", "take-over", 1, "us", "--as=9", "--force", "--yes")
    site.solve("takeover", "serves")


@pytest.mark.soak
@clears("failover")
def test_a_home_without_a_successor(site):
    site.build(*REGIONS).must("home", "move", "jobs:", "ap", "--failover=automatic")
    for region in ("eu", "us"):
        site.must("region", "drain", region, "--to=ap")
    site.solve("failover", "cannot fail over")


@pytest.mark.soak
@clears("clock", "clock-ahead")
def test_wrong_clocks(site):
    site.build("eu-0", "us-0")
    store = site["us-0"].node.store
    store.set_time(store.now_ms() + 3_600_000)
    site.solve("clock", "us-0", {"correct the system clock of .*us-0": lambda: store.set_time(0)})

    site.stop("eu-0", "us-0")
    for name in ("eu-0", "us-0"):
        shutil.rmtree(site.folder / name)
    with open_database(data := site.folder / "eu-0" / "data") as future:
        future.set_time(future.now_ms() + 3_600_000)
        future.put(b"k", b"v")
    site.start("eu-0", "us-0")

    def repair(name, command):
        site.stop(name)
        site.must(command, data)
        site.start(name)

    site.solve("clock-ahead", by_hand={rf"node {NAMES} .*stop the node and run `everwrite (\S+)` on its data": repair})

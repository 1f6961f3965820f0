"""The problems of replication: each is provoked, and ends by its advice."""

import json
import os
import re

import pytest

from everwrite.server.common.placement.steering import SERVING
from everwrite.server.control.traffic.health import view_of
from everwrite.server.replication.protocol.settings import ReplicationSettings
from everwrite.server.services.inspection import lag_checks
from everwrite.server.services.inspection.cluster_status import NodeReport, summarize
from everwrite.server.services.inspection.problems import find_problems, problem_fields
from tests.cluster.problems.site import clears
from tests.cluster.processes import http_get
from tests.server.replication.replicator.repair.test_survey import NetworkWithLeases
from tests.support import eventually
from tests.support.volumes import fill, volume

PAIR = "eu-0", "us-0"


@pytest.fixture
def impatient(monkeypatch):
    monkeypatch.setattr(lag_checks, "LAG_SECONDS_MAX", 1)


def write(site, count, size=10_000):
    with site["eu-0"].connect() as peer:
        for number in range(count):
            peer.ask("SET", number, os.urandom(size))


@pytest.mark.slow
@clears("lag")
def test_lag_from_the_rate_limit(site, impatient):
    write(site.build(*PAIR, link_bytes_per_second=10_000), 60)
    problem = site.solve("lag", "eu-0 sends as much as its link_bytes_per_second of 10,000 allows")
    assert problem["cause"].startswith("replication from eu to us is")
    eventually(lambda: site.ask("us-0", "DBSIZE") == b":60\r\n")


@pytest.mark.soak
@clears("lag")
def test_a_region_that_lag_degrades_is_not_blamed(site):
    write(site.build(*PAIR, link_bytes_per_second=10_000), 200)
    eventually(lambda: re.search(r"^us +degraded", site.must("status"), re.MULTILINE), seconds=90)
    assert [each["name"] for each in site.problems()] == ["lag"]
    site.solve("lag", "link_bytes_per_second")


@pytest.mark.soak
@clears("link", "lag", "log-retention")
def test_a_cut_link(site, impatient):
    site.build(*PAIR, "ap-0", log_keep_bytes=1 << 20)
    site.links.cut(*PAIR)
    site.solve("link", "eu to us is interrupted")
    site.asked = "eu-0"
    for name, text in (("lag", "eu to us"), ("log-retention", "us lacks")):
        site.wait_healthy()
        site.stop("us-0")
        write(site, 70)
        assert "us-0" in site.solve(name, text)["advice"]


def get(site, name, path):
    code, body = http_get(site[name].node.ports["http"], path)
    assert code == 200, body
    return body.decode()


@pytest.mark.slow
def test_status_says_how_long_a_region_can_stay_away(site):
    def seconds_left():
        return float(re.search(r"^everwrite_log_left_seconds (\S+)", get(site, "eu-0", "/metrics"), re.MULTILINE)[1])

    write(site.build(*PAIR), 10)
    assert re.search(r"log: a node or region can be away for \d", site.must("status"))
    site.stop("us-0")
    write(site, 100)
    eventually(lambda: re.search(r"log: us can be away for another \d", site.must("status")))
    [backlog] = json.loads(site.must("status", "--output=json"))["nodes"][0]["backlogs"]
    # The figures depend on the machine's free space here; test_backlogs.py checks them exactly.
    assert (backlog["log_limit"], backlog["log_seconds_left"] > 0, seconds_left() > 0) == (
        "its free disk space", True, True,
    )  # fmt: skip
    site.ask("eu-0", "EW.COMPACT", "TRUNCATE")
    for _ in ("before a restart", "after it"):
        eventually(lambda: "log: us needs a resync" in site.must("status"))
        assert seconds_left() == 0
        site.stop("eu-0")
        site.start("eu-0")
        write(site, 1)


@pytest.mark.soak
def test_regions_that_resync_each_other_are_recovering_and_keep_their_clients(site):
    site.build(*PAIR, link_bytes_per_second=100_000).links.cut(*PAIR)
    for name in PAIR:
        with site[name].connect() as peer:
            for number in range(60):
                peer.ask("SET", f"{name}:{number}", os.urandom(18_000))
            peer.ask("EW.COMPACT", "TRUNCATE")
    site.links.heal()
    for name, other in (PAIR, PAIR[::-1]):
        eventually(lambda: json.loads(get(site, name, "/readyz"))["recovering_from"] == [other[:2]])  # noqa: B023
    for name in PAIR:
        eventually(lambda: f'region_state{{region="{name[:2]}"}} 2' in get(site, name, "/metrics"))  # noqa: B023
        health = json.loads(get(site, name, "/v1/health"))
        [own] = [each for each in health["regions"] if each["region"] == name[:2]]
        assert own["recovering_from"]
        assert own["state"] in SERVING, "steering agents of release 0.5 read only this field"
        assert view_of(health).states[name[:2]][0] in SERVING
        assert site.ask(name, "SET", name, "served") == b"+OK\r\n"
    site.see("region", "may show part of a transaction")
    site.wait_healthy()
    assert [site.ask(name, "DBSIZE") for name in PAIR] == [b":122\r\n"] * 2
    for name, other in (PAIR, PAIR[::-1]):
        marker = f"resync from {other[:2]}/{other} to {name[:2]}/{name}"
        eventually(lambda: f'"{marker}"' in get(site, name, "/v1/cluster/history"))  # noqa: B023


@pytest.mark.soak
@clears("lag")
def test_lag_from_a_full_receiver(site, impatient):
    with volume(64 << 20) as root:
        site.build(*PAIR).stop("us-0")
        site.settings["us-0"]["folder"] = root
        site.start("us-0")
        try:
            site.wait_healthy()
            other = fill(root)
            write(site, 100, 100_000)
            site.solve("lag", "the disk of us-0 is full", {"free or enlarge the disk of us-0": other.unlink})
        finally:
            site.stop("us-0")


@pytest.mark.slow
@clears("missing-writes")
def test_writes_that_no_log_brings(site, monkeypatch):
    network = NetworkWithLeases(4, 3, settings=ReplicationSettings(leaving_patience=1.0))
    node, other, *_ = nodes = network.alive()

    def problems():
        network.run(0.5)
        reports = {
            f"us/{each.identity.node}": NodeReport(missing_writes=each.replicator.filling.problems())
            if each in network.alive()
            else "it is down"
            for each in nodes
        }
        return problem_fields(find_problems({"at_ms": 0, **summarize([], reports, {})}))["problem_details"]

    network.run(3.0)
    other.halt()
    node.replicator.filling.request_survey()
    monkeypatch.setattr(site, "problems", problems)
    site.solve("missing-writes", by_hand={f"start {other.identity.node}": lambda: other.restart(crash=False)})

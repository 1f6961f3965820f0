"""The problems of replication: each is provoked, and ends by its advice."""

import os
import re

import pytest

from everwrite.server.replication.protocol.settings import ReplicationSettings
from everwrite.server.services.inspection import lag_checks
from everwrite.server.services.inspection.cluster_status import NodeReport, summarize
from everwrite.server.services.inspection.problems import find_problems, problem_fields
from tests.cluster.problems.site import clears
from tests.server.replication.replicator.test_survey import NetworkWithLeases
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


@pytest.mark.soak
@clears("sharing")
def test_a_race_names_its_clients(site):
    site.build(*PAIR).links.cut(*PAIR)
    with site["eu-0"].connect() as one, site["us-0"].connect() as other:
        for peer in (one, other):
            peer.ask("CLIENT", "SETNAME", "worker")
            assert peer.ask("SET", "lock:1", "mine", "NX") == b"+OK\r\n"
        for server in site.running.values():
            server.call(server.node.web.monitor.sample)
        site.links.heal()
        site.wait_healthy()
        client = f"127.0.0.1:{other.sock.getsockname()[1]} (name worker, user default, at us/us-0)"
        site.solve("sharing", client, REGION="eu")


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

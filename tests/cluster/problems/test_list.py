"""Every problem has a test, and every alert a problem."""

import re

from everwrite.server.services.inspection.problems import PROBLEMS
from tests.cluster.problems import test_nodes, test_outages, test_refusals, test_regions, test_replication
from tests.support import ROOT

RELEASED_ALERTS = (
    "NodeDown QuorumLost NoLeader RegionUnhealthy ReplicationLag WritesRefused ClockAhead ClockDrift WriteTimeouts "
    "Overloaded TooManyClients LeasesLost TombstonesRetained CertificateExpires ClientErrors DiskLow DiskFilling "
    "MemoryHigh StorageDamaged BackupOld BackupMissing ConfigurationStuck WritesLost"
)


def test_each_problem_has_a_test_that_provokes_and_clears_it():
    modules = test_nodes, test_outages, test_refusals, test_regions, test_replication
    tests = [each for module in modules for each in vars(module).values()]
    assert {name for test in tests for name in getattr(test, "clears", ())} == {each.name for each in PROBLEMS}


def test_the_rules_are_the_alerts_of_the_problems_and_keep_their_names():
    rules = re.findall(r"alert: Everwrite(\w+)", (ROOT / "docs" / "deploy" / "alerts.yml").read_text())
    assert rules == [alert.name for problem in PROBLEMS for alert in problem.alerts]
    assert {*RELEASED_ALERTS.split()} <= {*rules}

"""Which failover clients wait for the catch-up of a region that was cut off."""

import pytest

from everwrite.server.control.region_health.health import Finding, HealthReport
from everwrite.server.services.discovery.absences import CLIENTS_MAX, RECONNECT_SECONDS, SETTLE_SECONDS, Absences

CONNECTED, CUT_OFF = {}, {"finding": Finding.DOWN}
CATCHING_UP, LAGGING = {"lacks": ("b",)}, {"behind": {"b": (20.0, 0)}}


class Node:
    """A node of region a, beside region b."""

    def __init__(self):
        self.now, self.absences = 0.0, Absences(0.0)

    def run(self, seconds, *checking, every=5, finding=Finding.WELL, **fields):
        """Let time pass, in which these clients check in bursts of three. Returns the ones that were refused."""
        report = HealthReport("a", "1", True, Finding.WELL, (), 0.0, {"b": finding}, {}, **fields)
        refused = set()
        for _ in range(round(seconds * 2)):
            self.now += 0.5
            self.absences.review(self.now, ["b"], [report])
            if self.now % every <= 1:
                refused |= {client for client in checking if self.absences.check(self.now, client)}
        return refused

    def refuses(self, client):
        return self.absences.check(self.now, client) == ["b"]


def after_a_partition():
    node = Node()
    node.run(20, "local", "remote")
    assert node.run(60, "local", **CUT_OFF) == set()
    return node


@pytest.mark.parametrize("phase", [CUT_OFF, CATCHING_UP, LAGGING], ids=str)
def test_only_the_client_that_left_waits_for_the_catch_up(phase):
    node = after_a_partition()
    assert node.run(5, "local", "remote", "new", **phase) == {"remote"}
    node.run(SETTLE_SECONDS, **CONNECTED)
    assert node.run(20, "local", "remote", "new") == set()


def test_it_waits_for_a_long_catch_up():
    node = after_a_partition()
    node.run(300, "remote", **CATCHING_UP)
    assert node.refuses("remote")


def test_it_does_not_wait_long_for_a_dead_region_nor_leave_when_that_returns():
    node = after_a_partition()
    assert node.refuses("remote")
    node.run(RECONNECT_SECONDS - 0.5, "remote", **CUT_OFF)
    assert node.run(60, "remote", **CUT_OFF) | node.run(10, "remote", **CATCHING_UP) == set()


@pytest.mark.parametrize("every", [2, 5, 30, 120])
def test_a_client_that_stays_passes_at_any_interval(every):
    node = Node()
    refused = node.run(3.5 * every, "local", every=every)
    for phase in (CUT_OFF, CATCHING_UP):
        refused |= node.run(3 * every, "local", every=every, **phase)
    assert refused == set()


def test_applications_restart_while_another_region_is_down():
    node = Node()
    node.run(20, "stopped before", "stopped after")
    node.run(20, "stopped after")
    node.run(20, "stopped after", **CUT_OFF)
    node.run(60, **CUT_OFF)
    assert node.run(20, "stopped before", "stopped after", **CUT_OFF) == set()


def test_a_pause_of_the_node_counts_as_a_partition():
    node = Node()
    node.run(20, "remote")
    node.now += 60
    node.run(0.5, **CONNECTED)
    assert node.refuses("remote")
    node.run(SETTLE_SECONDS, **CONNECTED)
    assert not node.refuses("remote")


def test_the_clients_that_checked_longest_ago_are_forgotten():
    node = after_a_partition()
    for number in range(CLIENTS_MAX):
        node.refuses(number)
    assert not node.refuses("remote")

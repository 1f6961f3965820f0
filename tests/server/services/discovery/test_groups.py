"""Which region and which node discovery names."""

import pytest

from everwrite.server.control.region_health.health import Finding, HealthReport, State
from everwrite.server.control.region_health.listeners import Roster
from everwrite.server.services.discovery.groups import Group, Member, reported_roster, serving_region

NODES = {f"n{number}": ("host", number, True) for number in range(3)}


def report(node, **leaders):
    rosters = {region: Roster(leader, NODES) for region, leader in leaders.items()}
    return HealthReport("far", node, True, Finding.WELL, (), 0.0, {}, {}, rosters=rosters)


@pytest.mark.parametrize(
    ("states", "drained", "expected"),
    [
        ({}, {}, "b"),
        ({"b": "degraded"}, {"a": "b"}, "b"),
        ({"b": "unhealthy"}, {}, "c"),
        ({"b": "recovering", "c": "degraded"}, {}, "c"),
        ({"b": "unhealthy", "c": "recovering"}, {}, "a"),
        ({"b": "unhealthy"}, {"c": "a"}, "a"),
        ({}, {"b": "a"}, "a"),
        ({"a": "unhealthy"}, {"b": "a"}, "c"),
        ({"a": "unhealthy", "c": "unhealthy"}, {"b": "a"}, "b"),
        ({"a": "unhealthy", "b": "unhealthy"}, {"c": "a"}, "c"),
        (dict.fromkeys("abc", "unhealthy"), {}, "b"),
    ],
)
def test_the_region_that_serves_the_clients_of_b(states, drained, expected):
    assert serving_region("b", {name: State(states.get(name, "healthy")) for name in "abc"}, drained) == expected


def test_a_region_of_unknown_health_keeps_its_clients():
    assert serving_region("b", {"a": State.HEALTHY}, {}) == "b"


@pytest.mark.parametrize(("named", "expected"), [(["n0", "n2", "n2"], "n2"), (["", "", "n1"], "n1"), (["", ""], "")])
def test_the_leader_of_another_region_is_the_one_that_most_reports_name(named, expected):
    reports = [report(f"n{number}", far=leader) for number, leader in enumerate(named)]
    assert reported_roster("far", reports) == Roster(expected, NODES)


def test_a_region_that_sends_no_roster_has_none():
    assert reported_roster("far", [report("n1"), report("n2", near="n0")]) is None


def test_a_shared_address_is_listed_once_and_alive_if_any_node_behind_it_is():
    primary, up = Member("p", "one", 1), Member("up", "two", 1)
    members = [primary, Member("beside", "one", 1), up, Member("down", "two", 1, alive=False)]
    assert Group.of(primary, members).members == (primary, up)

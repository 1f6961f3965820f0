"""Regions that operators declare failed, and what a plan says of that beforehand."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from everwrite.server.control.region_health.alerting import Notice
from everwrite.server.control.region_health.failed_regions import Failure, counting, end_failure, failures, note_failure
from everwrite.server.control.region_health.health import Finding, Health, HealthReport, Signal, State
from everwrite.server.control.region_health.manual_failover import Failing
from everwrite.server.control.region_health.plan import Action, Situation, failing_obstacles, plan
from everwrite.server.control.region_health.rpo import Missed
from tests.server.control.region_health.test_alerting import Ledger, Told
from tests.server.services.web.test_app import call
from tests.support.doubles.fake_node import FakeNode
from tests.support.doubles.health_agents import FakeEvidence, agent
from tests.support.stores import exchange, open_store

REGIONS = ("ap", "eu", "us")
WELL = Situation(
    reachable=dict.fromkeys(REGIONS, True),
    states=dict.fromkeys(REGIONS, State.HEALTHY),
    declared={},
    drained={},
    homes={},
    lags={"eu/eu-0": (0.5, 3)},
    behind=(0.0, 0),
    away=(),
)


def test_a_failure_holds_in_all_regions_until_the_region_is_restored() -> None:
    here, there = open_store(1), open_store(2)
    failure = Failure("ada", 5, "no power")
    note_failure(here, "ap", failure)
    exchange(here, there)
    assert failures(there) == {"ap": failure}
    end_failure(there, "ap")
    end_failure(there, "eu")
    exchange(here, there)
    assert failures(here) == {}


def test_never_do_all_regions_count_as_failed_unless_somebody_insists() -> None:
    declared = {"ap": Failure("a", 3), "eu": Failure("b", 2), "gone": Failure("c", 1)}
    assert counting(declared, {"ap", "eu", "us"}).keys() == {"ap", "eu"}
    assert counting(declared, {"ap", "eu"}).keys() == {"eu"}
    assert counting({**declared, "ap": Failure("a", 3, forced=True)}, {"ap", "eu"}).keys() == {"ap", "eu"}


def look(health: Health, now: float, seconds: float, failed: Mapping[str, str]) -> list[tuple[State, Signal]]:
    """What changes for `ap` in that time, in which all regions are well."""
    changes = []
    for step in range(round(seconds * 2)):
        at = now + step / 2
        for region in REGIONS:
            others = {other: Finding.WELL for other in REGIONS if other != region}
            health.heard(at, HealthReport(region, "0", True, Finding.WELL, (), 0.0, others, {}))
        changes += [(each.after, each.signal) for each in health.look(at, REGIONS, failed) if each.region == "ap"]
    return changes


def test_a_region_that_is_well_stays_unhealthy_until_it_is_restored() -> None:
    health = Health("us", "0", 0.0)
    assert look(health, 0.0, 5.0, {}) == []
    assert look(health, 5.0, 60.0, {"ap": "ada has declared it failed"}) == [(State.UNHEALTHY, Signal.BY_HAND)]
    assert health.reasons(65.0, "ap") == ("ada has declared it failed",)
    assert look(health, 65.0, 2.0, {}) == [(State.RECOVERING, Signal.BACK)]
    assert look(health, 67.0, 1.0, {"ap": "once more"}) == [(State.UNHEALTHY, Signal.BY_HAND)]
    assert look(health, 68.0, 20.0, {})[-1] == (State.HEALTHY, Signal.CAUGHT_UP)


@pytest.mark.parametrize("seconds_ago", [0, 3600])
def test_people_are_told_unless_they_were_long_ago(seconds_ago: int, tmp_path: Path) -> None:
    told, ended = Told(), list[str]()

    async def run() -> None:
        node = agent(tmp_path, FakeEvidence(), {}, told)
        now_ms = open_store(1).now_ms()
        node.declared = lambda: {"eu": Failure("ada", now_ms - seconds_ago * 1000, "no power")}
        node.failure_followers.append(ended.append)
        node.region_alerts.notices = ledger = Ledger()
        if seconds_ago:
            ledger.told["eu"] = Notice("unhealthy", now_ms - seconds_ago * 1000, "us/us-0")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(node.run)
            await trio.sleep(2.0)
            nursery.cancel_scope.cancel()
        [shown] = [each for each in node.status()["regions"] if each["region"] == "eu"]
        assert (shown["state"], shown["declared"]["by"]) == ("unhealthy", "ada")
        [event] = node.status()["events"]
        assert event["lag"] == [{"node": "us/us-0", "seconds": 0.25, "changes": 3}]

    trio.run(run, clock=MockClock(autojump_threshold=0))
    assert [each["signal"] for each in told.alerts] == ([] if seconds_ago else [Signal.BY_HAND.value])
    assert ended == ([] if seconds_ago else ["eu"])


@pytest.mark.parametrize(
    ("region", "now", "why"),
    [
        ("ap", WELL, None),
        ("mars", WELL, "there is no region mars"),
        ("ap", replace(WELL, declared={"ap": Failure("ada", 1)}), "ada has declared it failed already"),
        ("ap", replace(WELL, states={"ap": State.HEALTHY, "eu": State.UNHEALTHY, "us": State.RECOVERING}), "no other"),
    ],
)
def test_what_keeps_a_region_from_being_declared_failed(region: str, now: Situation, why: str | None) -> None:
    obstacles = failing_obstacles(region, now)
    assert [each.why.startswith(why or "") for each in obstacles] == [True] * (why is not None)
    planned = plan(Action.FAIL, region, None, now)
    assert planned["possible"] == (why is None)
    assert bool(planned["effects"]) == (why in (None, "no other"))


def test_the_plan_of_a_failure_tells_what_depends_on_the_region() -> None:
    now = replace(
        WELL, homes={"orders:": "ap", "carts:": "eu"}, drained={"us": "ap"},
        reachable={"ap": True, "eu": True, "us": False}, away=["ap-1"],
    )  # fmt: skip
    planned = plan(Action.FAIL, "ap", None, now)
    assert (planned["homes"], planned["writes_for"], planned["away"]) == (["orders:"], ["us"], ["ap-1"])
    assert planned["lag"] == [{"node": "eu/eu-0", "seconds": 0.5, "changes": 3}]
    assert planned["majority"] == {"regions": 3, "required": 2, "left": 1, "enough": False}
    text = "\n".join(planned["effects"])
    for part in ("clients to eu;", "orders:", "the drained region us", "us can't be reached, and is informed"):
        assert part in text
    assert "carts:" not in text


def test_the_plan_of_a_drain_tells_what_prevents_it() -> None:
    assert plan(Action.DRAIN, "ap", "eu", WELL)["possible"]
    assert "`everwrite dns` and anycast send new clients to eu, us" in plan(Action.DRAIN, "ap", "eu", WELL)["effects"]
    # Others that are drained get clients only where nobody else does.
    one, none = (replace(WELL, drained=dict.fromkeys(drained, "eu")) for drained in (["us"], ["eu", "us"]))
    assert (one.others("ap"), none.others("ap")) == (["eu"], ["eu", "us"])
    refused = plan(Action.DRAIN, "ap", "eu", WELL, "ap is the home of orders:")
    assert (refused["obstacles"], refused["effects"]) == ([{"why": "ap is the home of orders:", "forced": False}], [])
    [obstacle] = plan(Action.DRAIN, "ap", "eu", replace(WELL, away=["ap-1"]))["obstacles"]
    assert (obstacle["forced"], "ap-1 can't be reached" in obstacle["why"]) == (True, True)
    drained = replace(WELL, drained={"ap": "eu"})
    assert plan(Action.DRAIN, "ap", "eu", drained)["effects"] == ["nothing: ap is drained to eu already"]
    alone = plan(Action.DRAIN, "ap", "eu", replace(WELL, reachable={"ap": True, "eu": True, "us": False}))
    assert "the verification fails while us can't be reached" in alone["effects"]


def test_the_plan_of_a_restoration_tells_what_ends() -> None:
    assert "neither drained nor declared failed" in plan(Action.RESTORE, "ap", None, WELL)["effects"][0]
    both = replace(WELL, drained={"ap": "eu"}, declared={"ap": Failure("ada", 1)}, behind=(2.0, 7))
    carried, counts, behind = plan(Action.RESTORE, "ap", None, both)["effects"]
    assert ("no longer in eu" in carried, "follows its health checks" in counts, "7 changes behind" in behind) == (
        True,
    ) * 3
    # Only what is drained needs its nodes.
    away = replace(both, away=["ap"])
    assert not plan(Action.RESTORE, "ap", None, away)["possible"]
    assert plan(Action.RESTORE, "ap", None, replace(away, drained={}))["possible"]


@pytest.mark.parametrize(("count", "said"), [(0, "no write was unreplicated"), (3, "3 writes were unreplicated")])
def test_it_is_told_when_all_has_come_of_a_region_that_had_ended(count: int, said: str) -> None:
    told: list[tuple[Any, ...]] = []
    failing: Any = SimpleNamespace(_health=SimpleNamespace(note=lambda *what, missed: told.append((*what, missed))))
    Failing._complete(failing, Missed("ap", 5, frozenset(), {}, count=count))
    [(region, _, [text], missed)] = told
    assert (region, said in text, missed) == ("ap", True, count)


def test_over_http() -> None:
    node = FakeNode()

    def post(path: str, body: bytes) -> tuple[int, Any]:
        return call(node, "POST", f"/v1/regions/{path}", body)

    status, planned = post("plan", b'{"action": "fail", "region": "apac"}')
    assert (status, planned["possible"], node.failing.failed) == (200, True, {})
    assert post("fail", b'{"region": "apac", "by": "ada", "reason": "no power"}') == (200, node.regions.shown())
    assert node.failing.failed == {"apac": ("ada", "no power")}
    status, refusal = post("fail", b'{"region": "us-east"}')
    assert (status, refusal["error"]["code"]) == (409, "region_refused")
    assert post("restore", b'{"region": "apac"}')[0] == 200
    assert post("restore", b'{"region": "mars"}')[0] == 503
    assert call(node, "GET", "/v1/regions/missed") == (200, node.failing.missed.shown())
    for path, body in [
        ("fail", b""), ("fail", b'{"region": "apac", "by": ""}'), ("restore", b'{"region": 1}'), ("plan", b"{}"),
        ("plan", b'{"action": "drain", "region": "apac"}'), ("plan", b'{"action": "fail", "region": "a", "to": "b"}'),
        ("plan", b'{"action": "explode", "region": "apac"}'),
    ]:  # fmt: skip
        assert post(path, body)[0] == 400, body
    assert node.failing.failed == {}

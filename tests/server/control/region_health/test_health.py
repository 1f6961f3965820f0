"""What nodes conclude on regions from what they tell each other, when links and nodes fail."""

from __future__ import annotations

import threading
from collections import Counter
from ipaddress import ip_address
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
import trio
from trio.testing import MockClock

from everwrite.server.common.dns.zone import Region, Zone
from everwrite.server.common.placement.steering import RegionStates
from everwrite.server.control.region_health.alert_delivery import Alerts
from everwrite.server.control.region_health.health import Finding, Health, HealthReport, State
from everwrite.server.control.region_health.health_agent import DiskProbe
from everwrite.server.control.region_health.health_signals import LocalEvidence
from everwrite.server.control.region_health.listeners import Listeners, Question
from everwrite.server.control.traffic.health import UNHEARD, Hearing
from tests.simulation.scenarios.health_world import Cluster, storm
from tests.support import eventually_async
from tests.support.doubles.health_agents import FakeEvidence, agent
from tests.support.sampling import seed_range

DOWN_SECONDS = 3.0


@pytest.mark.sample(default=1)
@pytest.mark.parametrize(("regions", "nodes"), [(2, 1), (3, 1), (3, 3), (5, 2)])
def test_a_dead_region_is_given_up_by_all_and_comes_back(regions: int, nodes: int) -> None:
    cluster = Cluster(1, regions, nodes)
    cluster.kill("r1")
    cluster.run(DOWN_SECONDS)
    assert cluster.states("r1") == {State.UNHEALTHY}
    assert all(cluster.states(region) == {State.HEALTHY} for region in cluster.regions if region != "r1")
    cluster.start("r1")
    cluster.lags[("r1", "0")] = 60.0
    cluster.run(20.0)
    assert cluster.states("r1", seen_by="r0") == {State.RECOVERING}
    cluster.lags[("r1", "0")] = 0.0
    cluster.run(8.0)
    assert cluster.states("r1") == {State.HEALTHY}
    assert [change.after for place, _, change in cluster.changes if place == ("r0", "0")] == [
        State.UNHEALTHY, State.RECOVERING, State.HEALTHY,
    ]  # fmt: skip


def test_who_says_that_he_is_down_is_believed_without_a_majority() -> None:
    """The others don't hear each other, so that each alone finds it down."""
    cluster = Cluster(8, 3, 1)
    cluster.cuts.add(frozenset({"r1", "r2"}))
    cluster.findings["r0", "0"] = Finding.DOWN
    cluster.run(DOWN_SECONDS)
    assert cluster.states("r0") == {State.UNHEALTHY}
    assert cluster.states("r1") == cluster.states("r2") == {State.HEALTHY}


@pytest.mark.slow
def test_a_node_without_data_goes_by_its_neighbours() -> None:
    cluster = Cluster(8, 3, 3)
    cluster.empty.add(("r0", "0"))
    cluster.run(5.0)
    cluster.kill("r1")
    cluster.run(DOWN_SECONDS)
    assert cluster.states("r1") == {State.UNHEALTHY}
    speakers = [place for place in cluster.places if cluster.nodes[place].turn(cluster.now, "r1") == 0]
    assert [place for place in speakers if place not in cluster.dead] == [("r0", "1")]


def test_who_stands_still_condemns_nobody() -> None:
    cluster = Cluster(9, 2, 1)
    cluster.now += 30.0  # both: as on a laptop that was closed
    cluster.run(10.0)
    assert cluster.changes == []


def test_a_region_that_is_new_is_given_time() -> None:
    one = Health("r0", "0", 0.0)
    for moment in range(100):
        one.heard(moment / 2, HealthReport("r0", "0", True, Finding.WELL, (), 0.0, {}, {}))
        assert one.look(moment / 2, ["r0"]) == []
    one.heard(50.0, HealthReport("r0", "0", True, Finding.WELL, (), 0.0, one.sees(50.0), {}))
    assert one.look(50.0, ["r0", "r1"]) == []
    assert one.states() == {"r0": State.HEALTHY}


def test_the_last_region_gives_up_one_after_the_other() -> None:
    cluster = Cluster(3, 3, 1)
    for region in ("r1", "r2"):
        cluster.kill(region)
        cluster.run(DOWN_SECONDS)
        assert cluster.states(region) == {State.UNHEALTHY}
    assert cluster.states("r0") == {State.HEALTHY}


@pytest.mark.slow
def test_a_broken_link_condemns_nobody() -> None:
    cluster = Cluster(2, 3, 2)
    cluster.cuts.add(frozenset({"r0", "r1"}))
    cluster.run(600.0)
    assert cluster.changes == []
    assert "r1 finds it down" in cluster.nodes["r2", "0"].reasons(cluster.now, "r0")


@pytest.mark.slow
def test_whoever_is_cut_off_gives_up_nobody_and_is_given_up() -> None:
    cluster = Cluster(3, 4, 1)
    cluster.cuts |= {frozenset({"r0", other}) for other in cluster.regions[1:]}
    cluster.run(30.0)
    assert cluster.states("r0", seen_by="r2") == {State.UNHEALTHY}
    assert all(cluster.states(region, seen_by="r1") == {State.HEALTHY} for region in ("r1", "r2", "r3"))
    cluster.cuts.clear()
    cluster.run(30.0)
    assert all(cluster.states(region) == {State.HEALTHY} for region in cluster.regions)


@pytest.mark.slow
def test_a_partial_failure_degrades_once_it_lasts() -> None:
    cluster = Cluster(4, 3, 3)
    cluster.findings["r1", "2"] = Finding.DOWN  # its disk hangs; the others go on
    cluster.run(2.0)
    assert cluster.changes == []
    cluster.run(5.0)
    assert cluster.states("r1") == {State.DEGRADED}
    assert cluster.nodes["r0", "0"].reasons(cluster.now, "r1") == ("r1/2: a disk is slow",)
    cluster.findings["r1", "2"] = Finding.WELL
    cluster.run(15.0)
    assert cluster.states("r1") == {State.HEALTHY}
    for node in range(3):
        cluster.findings["r1", str(node)] = Finding.DOWN  # no quorum is left
    cluster.run(2.0)
    assert cluster.states("r1") == {State.UNHEALTHY}


@pytest.mark.parametrize("nodes", [1, 3])
@pytest.mark.soak
def test_loss_on_links_makes_nothing_flap(nodes: int) -> None:
    cluster = Cluster(5, 3, nodes)
    cluster.loss = 0.3
    cluster.run(600.0)
    counts = Counter(place for place, _, _ in cluster.changes)
    assert max(counts.values(), default=0) <= 6


@pytest.mark.slow
def test_what_gets_worse_again_and_again_has_to_be_well_for_longer() -> None:
    cluster = Cluster(6, 3, 1)
    for _ in range(30):
        cluster.findings["r1", "0"] = Finding.PARTIAL
        cluster.run(5.0)
        cluster.findings["r1", "0"] = Finding.WELL
        cluster.run(15.0)
    # Ten minutes of ups and downs.
    assert len([change for place, _, change in cluster.changes if place == ("r0", "0")]) <= 8


@pytest.mark.slow
def test_after_any_storm_all_regions_are_healthy() -> None:
    for seed in range(10):
        storm(seed)


@pytest.mark.soak
def test_after_any_of_many_storms_all_regions_are_healthy() -> None:
    for seed in seed_range(10, 150):
        storm(seed)


def test_a_region_that_lacks_what_others_had_isnt_back() -> None:
    """Also when it is connected with nobody who is far ahead, so that no lag is known."""
    one, changes, why = Health("r0", "0", 0.0), [], ()
    for step in range(120):
        now, lacks = step / 2, ("r2",) if step < 80 else ()
        one.heard(now, HealthReport("r0", "0", True, Finding.WELL, (), 0.0, one.sees(now), {}))
        if not 10 <= step < 20:
            one.heard(now, HealthReport("r1", "0", True, Finding.WELL, (), 0.0, {}, {}, lacks=lacks))
        changes += [(now, change.after) for change in one.look(now, ["r0", "r1"])]
        why = one.reasons(now, "r1") if step == 79 else why
    assert [after for _, after in changes] == [State.UNHEALTHY, State.RECOVERING, State.HEALTHY]
    assert changes[-1][0] >= 45.0
    assert why == ("r1/0: it still lacks writes from r2",)


def test_who_doesnt_hear_a_region_learns_from_others_that_it_isnt_back() -> None:
    cluster = Cluster(12, 3, 1)
    cluster.kill("r1")
    cluster.run(10.0)
    cluster.cuts.add(frozenset({"r0", "r1"}))
    cluster.start("r1")
    cluster.lags["r1", "0"] = 60.0
    cluster.run(30.0)
    assert cluster.states("r1", seen_by="r0") == cluster.states("r1", seen_by="r2") == {State.RECOVERING}
    assert cluster.nodes["r2", "0"].turn(cluster.now, "r1") == 0, "who hears it knows why"
    cluster.lags["r1", "0"] = 0.0
    cluster.run(10.0)
    assert cluster.states("r1") == {State.HEALTHY}


def test_the_last_region_says_that_it_hears_nobody_and_name_servers_leave_out_the_dead() -> None:
    """Two of three die at once: no majority is left to say so."""
    cluster = Cluster(11, 3, 1)
    cluster.kill("r1")
    cluster.kill("r2")
    cluster.run(20.0)
    assert cluster.nodes["r0", "0"].unheard(cluster.now) == ["r1", "r2"]
    assert cluster.states("r0") == {State.DEGRADED}
    assert cluster.states("r1") == {State.HEALTHY}, "it may be r0 that is cut off"
    assert {*cluster.zone.serving(4)} == {"r0"}
    for region in ("r1", "r2"):
        cluster.start(region)
    cluster.run(30.0)
    assert cluster.nodes["r0", "0"].unheard(cluster.now) == []
    assert {*cluster.zone.serving(4)} == {*cluster.regions}


def test_a_region_that_answers_the_name_server_is_served_though_nodes_that_are_cut_off_dont_hear_it() -> None:
    zone = Zone("db.example", {name: Region((ip_address("192.0.2.1"),)) for name in ("r0", "r1", "r2")})
    hearing = Hearing(zone, [])
    alone = {"r0": ("degraded", 9.0), "r1": (UNHEARD, 9.0), "r2": (UNHEARD, 9.0)}
    for second in range(20):
        hearing.heard(float(second), 0, RegionStates("r0", alone))
        hearing.heard(float(second), 1, RegionStates("r1", {"r1": ("healthy", 9.0)}))
        if second < 5:
            hearing.heard(float(second), 2, RegionStates("r2", {"r2": ("healthy", 9.0)}))
        hearing.note(float(second))
        assert {*zone.serving(4)} == ({"r0", "r1", "r2"} if second < 6 else {"r0", "r1"}), second


@pytest.mark.slow
@pytest.mark.parametrize(("regions", "nodes"), [(2, 1), (3, 3)])
def test_a_region_that_was_restarted_learns_that_it_isnt_back_yet(regions: int, nodes: int) -> None:
    cluster = Cluster(13, regions, nodes)
    cluster.empty.add(("r1", "2"))
    cluster.lags["r1", "0"] = 20.0
    cluster.run(10.0)
    assert cluster.states("r1") == {State.HEALTHY}, "to be behind is no failure"
    cluster.kill("r1")
    cluster.run(10.0)
    cluster.start("r1")
    cluster.run(30.0)
    assert cluster.states("r1") == {State.RECOVERING}
    for lag in (4.0, 9.0) * 3:
        cluster.lags["r1", "0"] = lag
        cluster.run(2.0)
        assert "r1" not in cluster.zone.serving(4)
    cluster.lags["r1", "0"] = 0.0
    cluster.run(10.0)
    assert cluster.zone.regions["r1"].ramp < 0.2
    assert cluster.states("r1") == {State.HEALTHY}


def test_two_regions_that_catch_up_with_each_other_both_serve() -> None:
    cluster = Cluster(14, 2, 1)
    cluster.cuts.add(frozenset(cluster.regions))
    cluster.run(10.0)
    cluster.lags = dict.fromkeys(cluster.places, 60.0)
    cluster.cuts.clear()
    cluster.run(10.0)
    assert cluster.states("r0", seen_by="r0") == cluster.states("r1", seen_by="r1") == {State.HEALTHY}


@pytest.mark.parametrize(
    ("intervals", "heard_at", "silent_at"),
    [
        pytest.param([0.5] * 100, 1.75, 2.0, id="steady"),
        pytest.param([0.5, 0.5, 0.5, 1.25] * 25, 2.25, 2.75, id="lossy"),
        pytest.param([0.25, 1.75] * 50, 2.75, 3.0, id="bounded"),
        pytest.param([0.5, 1.5] * 50 + [0.5] * 100, 1.75, 2.0, id="steady again"),
        pytest.param([0.5, 60.0, 0.5], 1.75, 2.0, id="after an outage"),
        pytest.param([1.5], 1.75, 2.0, id="one late word at the start"),
    ],
)
def test_how_long_a_region_may_be_silent_follows_how_it_was_heard(
    intervals: list[float], heard_at: float, silent_at: float
) -> None:
    one, now = Health("r0", "0", 0.0), 0.0

    def after(seconds: float) -> Finding | None:
        nonlocal now
        for _ in range(round(seconds * 4)):
            now += 0.25
            one.look(now, ["r0", "r1"])
        return one.sees(now).get("r1")

    for interval in (0.5, *intervals):
        after(interval)
        one.heard(now, HealthReport("r1", "0", True, Finding.WELL, (), 0.0, {}, {}))
    assert after(heard_at) is Finding.WELL
    assert one.phi(now, "r1") < 8.0 < one.phi(now + 60.0, "r1")
    assert after(silent_at - heard_at) is Finding.DOWN


# ---- the shell ----


def test_a_node_tells_what_is_wrong_with_it(tmp_path: Path) -> None:
    async def run() -> None:
        evidence = FakeEvidence()
        node = agent(tmp_path, evidence, {}, Alerts("", ""))
        wanted: list[tuple[int, list[str], Finding]] = [
            (3, [], Finding.WELL),
            (2, [], Finding.PARTIAL),
            (3, ["the disk is full"], Finding.PARTIAL),
            (1, [], Finding.DOWN),
        ]
        for alive, told, finding in wanted:
            evidence.alive, evidence.told = alive, told
            node.look()
            [own] = node.status()["regions"][-1]["nodes"]
            assert own["finding"] == finding.name.lower()
            assert node.found == (finding, tuple(own["reasons"]))
            assert len(own["reasons"]) == (finding is not Finding.WELL)
        evidence.alive, evidence.told, evidence.is_stalled = 3, ["the region cannot commit writes"], True
        node.look()
        assert node.found == (Finding.DOWN, ("the region cannot commit writes",))
        assert msgspec.msgpack.decode(node.serve(b""), type=HealthReport).finding is Finding.DOWN

    trio.run(run)


def test_nodes_that_ask_at_once_are_told_the_same(tmp_path: Path) -> None:
    """With a hundred nodes each is asked two hundred times a second."""

    async def run() -> None:
        evidence = FakeEvidence()
        node = agent(tmp_path, evidence, {}, Alerts("", ""))
        node.look()
        first = node.serve(b"")
        evidence.alive = 1
        await trio.sleep(0.05)
        assert node.serve(b"") is first
        await trio.sleep(0.1)
        assert msgspec.msgpack.decode(node.serve(b""), type=HealthReport).finding is Finding.DOWN

    trio.run(run, clock=MockClock(autojump_threshold=0))


def test_a_neighbour_that_lost_a_region_doesnt_say_where_its_nodes_are_now() -> None:
    """A node without data learns it from its neighbours, of which some may only know where they were."""
    health = Health("us", "api-0", 0.0)

    def hear(node: str, sight: Finding, address: str) -> None:
        told = HealthReport(
            "us", node, True, Finding.WELL, (), 0.0, {"eu": sight}, {}, elsewhere={"eu": {"eu-0": address}}
        )
        health.heard(0.0, told)

    for node, sight in (("us-0", Finding.DOWN), ("us-1", Finding.PARTIAL), ("us-2", Finding.DOWN)):
        hear(node, sight, f"{node}.{sight.name}:1")
    assert health.addresses(0.0, "eu") == {"eu-0": "us-1.PARTIAL:1"}
    hear("us-1", Finding.DOWN, "last:1")
    assert health.addresses(0.0, "eu").keys() == {"eu-0"}


def report_of(region: str, node: str, *rest: object) -> bytes:
    """What a node tells that is well; versions differ in how much comes after that."""
    return msgspec.msgpack.encode([region, node, True, 0, [], 0.0, {}, {}, *rest])


def test_a_node_learns_where_clients_reach_the_others(tmp_path: Path) -> None:
    """From the nodes themselves, one of which is of a version that doesn't tell."""

    async def run() -> None:
        answers = {
            "eu/eu-0": report_of("eu", "eu-0", Listeners(clients="db2:7379")),
            "eu/eu-1": report_of("eu", "eu-1"),
        }
        async with trio.open_nursery() as nursery:
            node = agent(tmp_path, FakeEvidence(), answers, Alerts("", ""), regions={"us": [], "eu": [*answers]})
            nursery.start_soon(node.run)
            await trio.sleep(1.2)
            assert [place[:4] for place in node.places()] == [
                ("eu", "eu-0", "db2:7379", "healthy"), ("us", "us-0", "db1:7379", "healthy")
            ]  # fmt: skip
            assert [place.seconds is None for place in node.places()] == [False, True]
            answers.clear()
            await trio.sleep(4.0)
            [silent, _] = node.places()
            assert silent[:4] == ("eu", "eu-0", "db2:7379", "unhealthy"), "where to return to isn't forgotten"
            nursery.cancel_scope.cancel()

    trio.run(run, clock=MockClock(autojump_threshold=0))


def test_a_node_without_data_hears_of_other_regions_from_its_neighbours(tmp_path: Path) -> None:
    async def run() -> None:
        evidence = FakeEvidence()
        near = agent(tmp_path, evidence, {}, Alerts("", ""))
        near.health.heard(
            trio.current_time(),
            msgspec.msgpack.decode(report_of("eu", "eu-0", Listeners(clients="db2:7379")), type=HealthReport),
        )
        near.look()
        asks = msgspec.msgpack.encode(Question("us", "api-0", Listeners(), stores=False))
        short, long = [msgspec.msgpack.decode(near.serve(each), type=HealthReport) for each in (b"", asks)]
        assert near.serve(b"\x93\x01\x02\x03") == near.serve(b"")
        assert (short.elsewhere, long.elsewhere) == ({}, {"eu": {"eu-0": "db2:7379"}})
        far = Health("us", "us-1", trio.current_time())
        far.heard(trio.current_time(), long)
        assert far.addresses(trio.current_time(), "eu") == {"eu-0": "db2:7379"}
        assert far.addresses(trio.current_time(), "us") == {"us-0": "db1:7379"}

    trio.run(run, clock=MockClock())


@pytest.mark.parametrize(
    "answer",
    [
        b"x", b"\x91\x01", msgspec.msgpack.encode(["eu", "eu-0", True, 9, [], 0.0, {}, {}]),
        msgspec.msgpack.encode(["eu", "eu-0", True, 0, [], 0.0, {"us": 7}, {}]),
        msgspec.msgpack.encode(["us", "us-1", True, 2, [], 0.0, {}, {}]),
    ],
)  # fmt: skip
def test_what_makes_no_sense_changes_nothing(answer: bytes, tmp_path: Path) -> None:
    async def run() -> None:
        node = agent(tmp_path, FakeEvidence(), {"eu/eu-0": answer}, Alerts("", ""))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(node.run)
            await trio.sleep(1.2)
            nursery.cancel_scope.cancel()
        assert [each["nodes"] for each in node.status()["regions"] if each["region"] == "eu"] == [[]]

    trio.run(run, clock=MockClock(autojump_threshold=0))


def test_a_node_tells_how_far_it_is_behind(tmp_path: Path) -> None:
    """Of regions that are up alone; and it is well only when it has caught up with a good part of it."""

    class Late(FakeEvidence):
        seconds = 60.0

        def behind(self) -> dict[str, tuple[float, int]]:
            return {"eu": (self.seconds, 198_000), "gone": (90.0, 1)}

    async def run() -> None:
        evidence = Late()
        node = agent(tmp_path, evidence, {}, Alerts("", ""))
        node.look()
        for seconds, late in ((0.0, False), (20.0, False), (60.0, True), (20.0, True), (10.0, False), (20.0, False)):
            node.health.heard(trio.current_time(), HealthReport("eu", "eu-0", True, Finding.WELL, (), 0.0, {}, {}))
            evidence.seconds = seconds
            node.look()
            why = f"writes made in eu in the last {seconds:.0f} s, 198000 changes or more, may be missing"
            reasons = (why,) if late else ()
            assert node.found == (Finding.PARTIAL if late else Finding.WELL, reasons)
        evidence.seconds = 600.0
        for finding in (Finding.DOWN, Finding.WELL):
            node.health.heard(trio.current_time(), HealthReport("eu", "eu-0", True, finding, (), 0.0, {}, {}))
            node.look()
            assert node.found == (Finding.WELL, ()), "a region that comes back degrades no other one"

    trio.run(run)


def test_a_disk_is_tried(tmp_path: Path) -> None:
    async def probed(folder: Path) -> tuple[Finding, str]:
        committed = threading.Event()
        probe = DiskProbe(folder, committed.set)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(probe.run)
            await eventually_async(committed.is_set, what="the probe has written")
            nursery.cancel_scope.cancel()
        return probe.finding()

    async def run() -> None:
        assert await probed(tmp_path) == (Finding.WELL, "")
        assert (await probed(tmp_path / "missing"))[0] is Finding.PARTIAL

    trio.run(run)


def test_a_store_that_hangs_alone_is_noticed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("everwrite.server.control.region_health.health_agent.HANGING_SECONDS", 0.1)
    monkeypatch.setattr("everwrite.server.control.region_health.health_agent.PROBE_SECONDS", 0.01)
    # Other tests' writes can hold a real sync up for longer than that.
    monkeypatch.setattr(DiskProbe, "_write", lambda probe: None)
    well = threading.Event()

    async def run() -> None:
        probe = DiskProbe(tmp_path, well.wait)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(probe.run)
            await eventually_async(lambda: "so far" in probe.finding()[1], what="it hangs")
            assert probe.finding()[0] is Finding.DOWN
            well.set()
            # One good sync doesn't make up for it, several do.
            await eventually_async(lambda: "intermittently" in probe.finding()[1], what="it has hung")
            assert probe.finding()[0] is Finding.DOWN
            await eventually_async(lambda: probe.finding() == (Finding.WELL, ""), what="it is well")
            nursery.cancel_scope.cancel()

    trio.run(run)


def test_a_long_command_is_not_taken_for_a_hanging_store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    now = 0.0

    def wait_for_the_lock() -> None:
        nonlocal now
        now += 20.0

    monkeypatch.setattr(
        "everwrite.server.control.region_health.health_agent.time", SimpleNamespace(monotonic=lambda: now)
    )
    monkeypatch.setattr(DiskProbe, "_write", lambda probe: None)
    probe = DiskProbe(tmp_path, wait_for_the_lock)
    probe._try()
    assert probe.finding() == (Finding.WELL, "")


@pytest.mark.slow
def test_what_stalls_again_and_again_is_taken_for_down() -> None:
    cluster = Cluster(7, 3, 1)
    while cluster.now < 600.0:
        cluster.stopped["r1", "0"] = cluster.now + 2.5
        cluster.run(3.0 + 3.0 * cluster.random.random())
    changes = [change.after for place, _, change in cluster.changes if place == ("r0", "0")]
    assert changes[0] is State.UNHEALTHY
    assert len(changes) <= 7
    assert State.HEALTHY not in changes


def test_a_node_that_stalls_is_ill_between_its_words_too() -> None:
    one = Health("r0", "0", 0.0)
    changes = []
    for step in range(240):
        now = step / 2
        one.heard(now, HealthReport("r0", "0", True, Finding.WELL, (), 0.0, one.sees(now), {}))
        one.heard(now, HealthReport("r1", "0", True, Finding.WELL, (), 0.0, {}, {}))
        if step % 12 == 0:
            one.heard(now, HealthReport("r1", "1", True, Finding.DOWN, ("the disk is slow",), 0.0, {}, {}))
        changes += one.look(now, ["r0", "r1"])
    assert [(change.region, change.after) for change in changes] == [("r1", State.DEGRADED)]


@pytest.mark.parametrize("by_design", [True, False])
def test_a_fault_at_startup_lasts_only_if_the_node_should_be_heard(tmp_path: Path, by_design: bool) -> None:
    """A node meets every node of another region, and then leaves some of them to their gateways."""

    def report(node: str, finding: Finding) -> bytes:
        return msgspec.msgpack.encode(HealthReport("eu", node, True, finding, (), 0.0, {}, {}))

    async def run() -> list[str]:
        evidence, regions = FakeEvidence(), {"us": [], "eu": ["eu/eu-0", "eu/eu-1"]}
        answers = {"eu/eu-0": report("eu-0", Finding.WELL), "eu/eu-1": report("eu-1", Finding.PARTIAL)}
        node = agent(tmp_path, evidence, answers, Alerts("", ""), regions)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(node.run)
            await trio.sleep(1.2)
            regions["eu"] = ["eu/eu-0"]
            evidence.without_link = {("eu", "eu-1")} if by_design else set()
            await trio.sleep(8)
            nursery.cancel_scope.cancel()
        return [event["after"] for event in node.events]

    assert trio.run(run, clock=MockClock(autojump_threshold=0)) == ([] if by_design else ["degraded"])


def peer_that(*, idle: bool, refuses: bool) -> Any:
    """A peer, as far as it says anything of clocks."""
    return SimpleNamespace(idle=idle, last_error=("peer_clock_drift", "") if refuses else None)


@pytest.mark.parametrize(("others", "wrong"), [((1, 0), 1), ((1, 1), 0), ((1, 2), 0), ((2, 1), 2), ((3, 0), 3)])
def test_whose_clock_is_wrong_is_what_most_say(others: tuple[int, int], wrong: int) -> None:
    differ, agree = others
    peers = [peer_that(idle=True, refuses=True)] * differ + [peer_that(idle=False, refuses=False)] * agree
    replicator: Any = SimpleNamespace(
        filling=SimpleNamespace(catching_up=None),
        peers=peers,
        region=SimpleNamespace(complete=True),
        leases=SimpleNamespace(stalled=0),
        membership=SimpleNamespace(ring=None),
    )
    store: Any = SimpleNamespace(read_only_because=None, disk=SimpleNamespace(is_full=False))
    assert len(LocalEvidence(store, replicator).reasons()) == wrong


@pytest.mark.parametrize(
    ("arrivals", "found"), [((0.97, 1.85), Finding.WELL), ((1.85, 1.88), Finding.DOWN)], ids=["steady", "after a gap"]
)
def test_traffic_stands_in_for_reports_only_without_a_long_silence(arrivals: tuple[float, ...], found: Finding) -> None:
    health = Health("near", "a", 0.0)
    health.heard(0.0, HealthReport("far", "b", True, Finding.WELL, (), 0.0, {}, {}))
    for tenth in range(1, 20):
        for at in arrivals:
            if at <= tenth / 10:
                health.traffic(tenth / 10, "far", "b", at)
        health.look(tenth / 10, {"near", "far"})
    assert health.sees(1.9) == {"far": found}

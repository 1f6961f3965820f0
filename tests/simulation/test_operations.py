"""Plans and long operations on whole simulated nodes."""

import pytest

from everwrite.errors import ConfigError
from everwrite.server.common.planning.changes import Change
from everwrite.server.common.settings.instance_settings import instance_in
from everwrite.server.control.database_moves.messages import Transfer
from everwrite.server.control.operations.registry import merged
from everwrite.server.control.region_health.drains import RESUME_SECONDS
from tests.simulation.test_residency import KEY, started

pytestmark = pytest.mark.slow


def listed(cluster):
    async def of(regions):
        return regions.operations.listed()

    reports = [each for at, node in enumerate(cluster.nodes) if node.up for each in cluster.do(of, at)]
    return {each.id: each for each in merged(reports)}


def cancel(cluster, name):
    operation = listed(cluster)[name]
    cluster.do(lambda regions: regions.operations.cancel(operation))


def test_a_plan_counts_the_keys_of_a_sharded_region_from_an_excluded_one(monkeypatch):
    cluster = started(monkeypatch, 1, 4)
    cluster.configure("buckets.a:.regions=r1")
    cluster.call(1, *(b"SET a:%d value" % number for number in range(40)), b"SET other value")
    cluster.wait(1.0)
    [effect] = cluster.do(lambda regions: regions.planner.plan(Change({}))).effects
    assert (effect.kind, effect.regions, effect.keys) == ("copy", ("r0",), 40)


@pytest.mark.parametrize(("old", "new"), [("", "r0"), ("r0", "r0,r1")])
def test_a_rule_that_waits_for_a_region_is_cancelled_without_moving_a_key(monkeypatch, old, new):
    cluster = started(monkeypatch, 1, 1, 1)
    cluster.configure(f"buckets.a:.regions={old}")
    cluster.nodes[2].crash()
    cluster.configure(f"buckets.a:.regions={new}", settle=False)
    cluster.call(0, b"SET %s 1" % KEY)
    assert listed(cluster)["residency"].waiting_for == {"r2/3": "not reporting"}
    cancel(cluster, "residency")
    cluster.nodes[2].start()
    for _ in range(80):
        cluster.wait(0.1)
        assert cluster.nodes[1].store.get(KEY) == (None if old else b"1")
    cluster.settle()
    assert not listed(cluster)


def interrupted_takeover(monkeypatch, holders):
    cluster = started(monkeypatch, 1, 1, holders)
    cluster.configure("buckets.q:.scope=regional")
    key = cluster.nodes[1].path.frontend.key_map.stored(0, b"q:n")
    assert cluster.ask(cluster.nodes[1], b"INCR", key) == 1
    cluster.administer(
        cluster.nodes[2], "moves", lambda regions: regions.standby.order(Transfer(0, "r1", "r2", 9, True))
    )
    for _ in range(1000):
        if not instance(cluster).moving:
            cluster.wait(0.005)
    cluster.nodes[2].crash()
    cluster.wait(2.0)
    assert listed(cluster)["takeover:0/r1"].waiting_for == {"r2/3": "coordinating"}
    return cluster, key


def instance(cluster):
    return instance_in(cluster.nodes[0].path.regions.configuration.document.settings, 0, "r1")


@pytest.mark.parametrize("holders", [1, pytest.param(3, marks=pytest.mark.soak)])
def test_a_takeover_resumes_after_the_crash_of_its_coordinator(monkeypatch, holders):
    cluster, key = interrupted_takeover(monkeypatch, holders)
    if holders == 1:
        cluster.nodes[2].start()
    cluster.wait(15.0)
    assert (instance(cluster).holder, listed(cluster)) == ("r2", {})
    assert cluster.ask(cluster.nodes[-1], b"INCR", key) == 2


def test_a_cancelled_takeover_does_not_resume(monkeypatch):
    cluster, key = interrupted_takeover(monkeypatch, 1)
    cancel(cluster, "takeover:0/r1")
    cluster.nodes[2].start()
    cluster.wait(10.0)
    assert (instance(cluster).holder, listed(cluster)) == ("", {})
    assert cluster.ask(cluster.nodes[1], b"INCR", key) == 2


def test_a_drain_without_its_coordinator_can_be_cancelled_or_finishes(monkeypatch):
    cluster = started(monkeypatch, 1, 1)
    cluster.call(1, b"EW.BCOUNTER stock MIN 0 ADD 7")
    for cancels in True, False:
        cluster.do(lambda regions: regions.drain_switch.drain("r1", "r0"))  # only its first step
        assert [*listed(cluster)["drain:r1"].waiting_for] == ["r1/2"]
        if cancels:
            cancel(cluster, "drain:r1")
        else:
            cluster.wait(RESUME_SECONDS + 3)
        assert (cluster.nodes[1].store.bounded_counter(b"stock").rights, listed(cluster)) == (7 * cancels, {})


def test_a_fence_and_an_erasure_name_the_lost_node_and_are_final(monkeypatch):
    async def erase(regions):
        return regions.erasures.start([b"k"], None, ()).id

    cluster = started(monkeypatch, 1, 1, 1)
    cluster.do(lambda regions: regions.mover.move(b"h", "r2"))
    cluster.nodes[2].crash()
    cluster.wait(3.0)
    cluster.do(lambda regions: regions.mover.move(b"h", "r0", force=True, fenced=True))
    cluster.do(erase)
    cluster.wait(3.0)
    assert [name.partition(":")[0] for name in listed(cluster)] == ["erasure", "fence"]
    for name, each in listed(cluster).items():
        assert "r2/3" in each.waiting_for
        with pytest.raises(ConfigError, match="cannot be cancelled"):
            cancel(cluster, name)

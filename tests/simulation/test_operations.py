"""Plans and long operations on whole simulated nodes."""

import pytest
import trio

from everwrite.errors import ConfigError, Unavailable
from everwrite.server.common.placement.plan import Change as RingChange
from everwrite.server.common.placement.ring import RingNode
from everwrite.server.common.planning.changes import Change
from everwrite.server.common.settings.instance_settings import instance_in
from everwrite.server.common.settings.memory_settings import normalize_limit
from everwrite.server.control.config_sync.config_agent import Wish
from everwrite.server.control.database_moves import home_moves, scope_changes
from everwrite.server.control.database_moves.messages import Transfer
from everwrite.server.control.operations.registry import merged
from everwrite.server.control.planning.redis_limits import set_limits
from everwrite.server.control.planning.region_takeover import RegionTakeover, View
from everwrite.server.control.region_health.drains import RESUME_SECONDS
from everwrite.server.control.rings.ring_changes import carry_out
from tests.simulation.test_residency import KEY, started

pytestmark = pytest.mark.slow


def listed(cluster):
    async def of(regions):
        return regions.operations.listed()

    reports = [each for at, node in enumerate(cluster.nodes) if node.up for each in cluster.do(of, at)]
    return {each.id: each for each in merged(reports)}


def cancel(cluster, name, at=None):
    """At a node, by default the first that lists the operation."""

    async def lists(regions):
        return name in {each.id for each in regions.operations.listed()}

    at = next(at for at, node in enumerate(cluster.nodes) if node.up and cluster.do(lists, at)) if at is None else at
    cluster.do(lambda regions: regions.operations.cancel(name), at)


def crash_during(cluster, at, action, has_begun):
    """Crash the coordinator of an operation as soon as the first node knows of that."""
    cluster.administer(cluster.nodes[at], "operations", action)
    for _ in range(1000):
        if not has_begun(cluster.nodes[0].path.regions):
            cluster.wait(0.005)
    cluster.nodes[at].crash()
    cluster.wait(2.0)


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
    order = Transfer(0, "r1", "r2", 9, True)
    crash_during(cluster, 2, lambda regions: regions.standby.order(order), lambda _: instance(cluster).moving)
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


def interrupted_move(monkeypatch, *sizes, **options):
    """The last node, of a third region, has crashed while it moved an automatic home from r0 to r1."""
    cluster = started(monkeypatch, *sizes)
    cluster.do(lambda regions: regions.mover.move(b"h", "r0", automatic=True))
    assert cluster.ask(cluster.nodes[0], b"INCR", b"h") == 1

    def has_begun(regions):
        return regions.homes.table.newest(b"h").cut is None

    crash_during(cluster, -1, lambda regions: regions.mover.move(b"h", "r1", **options), has_begun)
    assert listed(cluster)["home:h"].waiting_for[f"r2/{len(cluster.nodes)}"] == "coordinating"
    return cluster


def check_home(cluster, region):
    assert cluster.ask(cluster.nodes[0], b"INCR", b"h") == 2
    moves = [node.path.regions.homes.table.newest(b"h") for node in cluster.nodes if node.up]
    assert {(move.region, move.voters, move.intent) for move in moves} == {(region, ("r0", "r1", "r2"), None)}
    assert "home:h" not in listed(cluster)


def test_a_home_move_resumes_when_its_coordinator_is_back(monkeypatch):
    cluster = interrupted_move(monkeypatch, 1, 1, 1)
    cluster.nodes[-1].start()
    cluster.wait(8.0)
    check_home(cluster, "r1")


def test_a_forced_home_move_resumes_without_its_coordinator(monkeypatch):
    cluster = interrupted_move(monkeypatch, 1, 1, 3, force=True)
    cluster.wait(10.0)
    check_home(cluster, "r1")


def test_a_forced_home_move_does_not_pass_over_a_further_region(monkeypatch):
    cluster = interrupted_move(monkeypatch, 1, 1, 1, force=True)
    cluster.nodes[0].stop()
    cluster.nodes[-1].start()
    cluster.wait(8.0)
    operation = listed(cluster)["home:h"]
    assert "r0 took part in the forced move" in operation.waiting_for["a retry"]
    assert operation.final == "its former home r0 is unreachable"
    cluster.nodes[0].start()
    cluster.wait(8.0)
    check_home(cluster, "r1")


@pytest.mark.parametrize("cancels", [True, False])
def test_a_home_move_does_not_resume_after_its_cancellation_or_a_later_move(monkeypatch, cancels):
    cluster = interrupted_move(monkeypatch, 1, 1, 1)
    if cancels:
        cancel(cluster, "home:h")
    else:
        cluster.do(lambda regions: regions.mover.move(b"h", "r0", force=True))
    cluster.nodes[-1].start()
    cluster.wait(8.0)
    check_home(cluster, "r0")


@pytest.mark.soak
def test_an_old_forced_home_move_resumes_only_with_every_node(monkeypatch):
    monkeypatch.setattr(home_moves, "INTENT_MS_MAX", 1000)
    cluster = interrupted_move(monkeypatch, 1, 1, 3, force=True)
    cluster.wait(10.0)
    assert "all nodes must acknowledge" in listed(cluster)["home:h"].waiting_for["a retry"]
    cluster.nodes[-1].start()
    cluster.wait(10.0)
    check_home(cluster, "r1")


def test_a_cancellation_fails_if_the_new_home_is_lost_after_the_check(monkeypatch):
    cluster = interrupted_move(monkeypatch, 1, 1, 1)
    cluster.nodes[1].stop()
    with pytest.raises(Unavailable, match="all nodes must acknowledge"):
        cluster.do(lambda regions: regions.mover.revert(regions.homes.table.newest(b"h"), force=True))
    assert cluster.nodes[0].path.regions.homes.table.newest(b"h").cut is None


def test_a_home_move_to_an_unknown_or_drained_region_can_be_retried(monkeypatch):
    cluster = started(monkeypatch, 1, 1)
    cluster.do(lambda regions: regions.drain_switch.drain("r1", "r0"))
    for region, cause in ("mars", "no region mars"), ("r1", "drained"):
        with pytest.raises(Unavailable, match=cause):
            cluster.do(lambda regions, region=region: regions.mover.move(b"h", region))


SCOPE = Wish({"buckets.q:.scope": "regional"})


def scopes(cluster):
    return {node.path.regions.configuration.document.settings.get("buckets.q:.scope") for node in cluster.nodes}


@pytest.mark.parametrize("ending", ["resumed", "cancelled", "cancelled while planned", "expired"])
def test_an_interrupted_scope_change_resumes_unless_it_is_cancelled_or_old(monkeypatch, ending):
    cluster = started(monkeypatch, 1, 1)
    cluster.do(lambda regions: regions.configuration.change(Wish(leader="r1")))
    crash_during(
        cluster, 1, lambda regions: regions.configuration.change(SCOPE), lambda at: at.homes.table.layout.paused
    )
    assert listed(cluster)["scope"].waiting_for == {"r1/2": "coordinating"}
    if ending == "cancelled":
        cancel(cluster, "scope")
    elif ending == "expired":
        monkeypatch.setattr(scope_changes, "INTENT_MS_MAX", 1000)
    cluster.nodes[1].start()
    cluster.wait(1.0)
    if ending == "cancelled while planned":
        regions = cluster.nodes[1].path.regions
        regions.configuration.before_change.insert(0, lambda _: regions.operations.cancel("scope"))
    cluster.wait(8.0)
    assert (scopes(cluster), listed(cluster)) == ({"regional" if ending == "resumed" else None}, {})
    assert cluster.ask(cluster.nodes[0], b"INCR", cluster.nodes[0].path.frontend.key_map.stored(0, b"q:n")) == 1


def test_a_scope_change_that_was_cancelled_or_refused_leaves_nothing_behind(monkeypatch):
    async def change_and_cancel(regions):
        async def cancel_soon():
            while not regions.databases.awaited_regions:  # noqa: ASYNC110
                await trio.sleep(0.001)
            await regions.operations.cancel("scope")

        async with trio.open_nursery() as nursery:
            nursery.start_soon(cancel_soon)
            with pytest.raises(ConfigError, match="an operator cancelled the change"):
                await regions.configuration.change(SCOPE)

    cluster = started(monkeypatch, 1, 1)
    cluster.do(lambda regions: regions.configuration.change(Wish(leader="r0")))
    cluster.do(change_and_cancel)
    assert not any(node.path.regions.homes.table.layout.paused for node in cluster.nodes)
    cluster.nodes[1].stop()
    with pytest.raises(Unavailable, match="every node must confirm"):
        cluster.do(lambda regions: regions.configuration.change(SCOPE))
    cluster.nodes[1].start()
    cluster.wait(8.0)
    assert (scopes(cluster), listed(cluster)) == ({None}, {})


def test_a_ring_change_is_cancelled_at_another_node(monkeypatch):
    cluster = started(monkeypatch, 3)
    ring = cluster.nodes[0].path.routing.ring
    before, absent = ring.ring, RingChange(add=(RingNode("new"),))
    assert cluster.do(lambda _: carry_out(ring, absent)).ring
    cluster.wait(0.5)
    assert listed(cluster)["ring:r0"].waiting_for == {"r0/new": "unreachable"}
    cancel(cluster, "ring:r0", at=1)
    cluster.wait(3.0)
    assert (ring.ring.nodes, ring.ring.assignments, listed(cluster)) == (before.nodes, before.assignments, {})


def test_config_set_evicts_as_in_redis_and_logs_the_plan(monkeypatch, caplog):
    cluster = started(monkeypatch, 1)
    cluster.call(0, *(b"SET k%d %s" % (number, b"v" * 50) for number in range(10)))
    for size, logs in ("1mb", False), ("500", True):
        limits = {"memory.maxmemory": normalize_limit(size), "memory.maxmemory-policy": "allkeys-lru"}
        cluster.do(lambda regions, limits=limits: set_limits(regions.configuration, regions.planner, limits))
        assert ("memory.maxmemory (about 5 keys, 500 B) in r0 are evicted" in caplog.text) == logs


def test_status_names_what_an_expulsion_strands(monkeypatch):
    async def plan(regions):
        takeover = RegionTakeover(
            cluster.nodes[0].store.database, regions.homes, regions.mover, regions.drain_switch, regions.standby,
            regions.configuration, regions.planner, uses_etcd=False, selected=set, written=lambda: None,
        )  # fmt: skip
        return takeover.steps("r2", View({"r0/0": takeover.usage()}, ["r2"], hears_witness=False))

    cluster = started(monkeypatch, 1, 1, 1)
    cluster.configure("buckets.q:.scope=regional", "databases.5.scope=regional")
    cluster.do(lambda regions: regions.mover.move(b"h", "r2"))
    for node in cluster.nodes[1:]:
        cluster.ask(node, b"INCR", node.path.frontend.key_map.stored(0, b"q:n"))
    cluster.wait(1.0)
    cluster.nodes[2].crash()
    cluster.wait(3.0)
    assert cluster.nodes[0].path.regions.control.expel("r2", force=False) is None
    cluster.wait(2.0)
    steps = cluster.do(plan)
    assert [step.stopped for step in steps] == ["writes to h", "the jobs and other regional keys in database 0 of r2"]
    for step in steps:
        cluster.do(lambda _regions, step=step: step.run())
    assert not cluster.do(plan)


def test_a_drain_without_its_coordinator_can_be_cancelled_or_finishes(monkeypatch):
    cluster = started(monkeypatch, 1, 1)
    cluster.call(1, b"EW.BCOUNTER stock MIN 0 ADD 7")
    for cancels in True, False:
        cluster.do(lambda regions: regions.drain_switch.drain("r1", "r0"))  # only its first step
        assert [*listed(cluster)["drain:r1"].waiting_for] == ["r1/2"]
        if cancels:
            cancel(cluster, "drain:r1")
            cluster.wait(0.5)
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
    cluster.do(lambda regions: regions.mover.move(b"h", "r0", force=True))
    cluster.do(erase)
    cluster.wait(3.0)
    assert [name.partition(":")[0] for name in listed(cluster)] == ["erasure", "fence"]
    for name, each in listed(cluster).items():
        assert "r2/3" in each.waiting_for
        with pytest.raises(ConfigError, match="cannot be cancelled"):
            cancel(cluster, name)

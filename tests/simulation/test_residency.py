"""Residency rules in the simulator: random runs, and what single requests and operations do under a rule."""

from functools import partial
from unittest.mock import patch

import pytest

from everwrite.crdt.database_keys import database_prefix
from everwrite.errors import ConfigError, Unavailable
from everwrite.server.common.planning.plans import Draft
from everwrite.server.common.settings.consistency import Level
from everwrite.server.replication.protocol.residency import Residency
from tests.simulation.harness.disks import EngineDisk
from tests.simulation.harness.runner import run_covering
from tests.simulation.scenarios.residency import MARKERS, ResidencyNode, ResidencyScenario
from tests.support.sampling import seed_range, sized

pytestmark = pytest.mark.slow
KEY = MARKERS[0]


class Three(ResidencyScenario):
    sizes = ((1, 1, 1),)


def started(monkeypatch, *sizes):
    monkeypatch.setattr(ResidencyNode, "expects", lambda *_: True)
    monkeypatch.setattr(Three, "sizes", (sizes,))
    scenario = Three(1, EngineDisk)
    scenario.begin()
    return scenario


@pytest.fixture
def three(monkeypatch):
    scenario = started(monkeypatch, 1, 1, 1)
    scenario.configure("buckets.a:.regions=r0,r1", "databases.3.regions=r0")
    return scenario


def test_rules_change_amid_faults_without_a_leak_or_a_loss(monkeypatch):
    monkeypatch.setattr(ResidencyScenario, "sizes", sized(Three.sizes, ResidencyScenario.sizes))
    run_covering("residency", seed_range(sized(1, 40)), ["changes of rules", "markers in allowed regions"])


def test_requests_under_a_rule(three):
    refusal = "RESIDENCY this data is stored only in r0, r1"
    assert three.call(0, b"MULTI", b"SET %s 1" % KEY, b"SET one 1", b"SET two 2", b"EXEC") == [b"OK"] * 3
    three.wait(0.5)
    assert three.call(2, b"MGET one two") == [b"1", b"2"]
    for command in (b"GET %s", b"MSET one 9 %s 9", b"RENAME one %s", b"BLPOP %s 0", b"WATCH %s"):
        assert three.call(2, command % KEY).startswith(refusal)
    assert three.call(2, b"MULTI", b"SET one 9", b"SET %s 9" % KEY, b"EXEC").startswith(refusal)
    assert "only in r0;" in three.call(2, b"MOVE one 3")
    # A simulated node has no command host, through which a home checks this target: see test_ordering.py.
    three.configure("replication.ordering=local")
    assert "only in r0;" in str(three.call(2, b"MULTI", b"MOVE one 3", b"EXEC"))
    assert three.call(2, b"GET one") == b"1"
    first = three.nodes[0]
    assert [*first.replicator.region_positions(first.store.origin)] == []  # r1 lacks database 3

    for level in (Level.GLOBAL_QUORUM, Level.SERIAL):
        first.path.run(partial(first.path.routing.coordination.set_buckets, {b"a:": level}))
        assert three.call(0, b"SET %s %d" % (KEY, level)) == b"OK"
        assert three.nodes[1].store.get(KEY) == b"%d" % level


def test_forwarded_requests_are_not_stored(three, monkeypatch):
    three.configure("buckets.a:.elsewhere=forward")
    monkeypatch.setattr(ResidencyNode, "forbidden", lambda _: [])  # replies do cross the link
    assert three.call(2, b"SET %s %s" % (KEY, KEY), b"GET %s" % KEY) == KEY
    assert three.call(2, b"MULTI", b"INCR a:n", b"INCR a:n", b"EXEC") == [1, 2]
    assert three.call(2, b"MGET a:n one").startswith("CROSSSLOT")
    for command in (b"BLPOP a:list 0", b"WATCH a:n", b"SORT a:list BY w*"):
        assert three.call(2, command).startswith("RESIDENCY this data is stored only in r0, r1, and forwarding excl")
    three.wait(1.0)
    assert [bool(node.files_with(KEY)) for node in three.nodes] == [True, True, False]


@pytest.mark.parametrize("guarded", [True, pytest.param(False, marks=pytest.mark.soak)])
def test_an_excluded_region_does_not_bypass_a_cut_link(three, monkeypatch, guarded):
    if not guarded:
        monkeypatch.setattr(Residency, "relayable", lambda _self, stores, _target: stores)
    three.network.cut(*three.nodes[:2])
    three.call(0, b"SET %s 1" % KEY)
    three.wait(15.0)
    three.network.heal(*three.nodes[:2])
    three.wait(4.0)
    assert three.nodes[1].store.get(KEY) == (b"1" if guarded else None)


@pytest.mark.soak
@pytest.mark.parametrize("links", [[(0, 3)], [(0, 3), (1, 3), (2, 3)], [(3, 4)]], ids=["one", "uplink", "neighbours"])
def test_a_rule_is_widened_while_links_are_cut(monkeypatch, links):
    cluster = started(monkeypatch, 3, 3)
    cluster.configure("buckets.a:.regions=r0")
    assert cluster.call(0, b"SET %s 1" % KEY) == b"OK"
    for pair in links:
        cluster.network.cut(*(cluster.nodes[at] for at in pair))
    cluster.wait(10.0)
    cluster.configure("buckets.a:.regions=r0,r1", settle=False)
    cluster.wait(40.0)
    assert cluster.nodes[3].agent.status()["hold"]
    assert [node.store.get(KEY) for node in cluster.nodes] == [b"1"] * 6


def test_operations_that_would_break_a_rule_are_refused(three):
    for pair, cause in {
        "replication.topology=hub: r2": "the hub r2 would relay bucket a: from r0 to r1",
        "buckets.b:.regions=mars": "there is no region mars",
        "databases.3.home=r1": "r1 may not store database 3",
        "databases.4.standby=none": "needs databases.4.scope = regional",
    }.items():
        with pytest.raises(ConfigError, match=cause):
            three.configure(pair)
    with pytest.raises(ConfigError, match="r2 may not store"):
        three.do(lambda regions: regions.mover.move(b"a:x", "r2"))
    with pytest.raises(Unavailable, match="r2 may not store bucket a:"):
        three.do(lambda regions: regions.drain_switch.drain("r1", "r2"))
    assert "only r0 stores keys of database 3" in three.nodes[1].path.regions.control.expel("r0", force=True)
    three.call(0, b"SET b:k 1", b"MOVE b:k 3")
    with pytest.raises(ConfigError, match="no region could store some keys of bucket b:"):
        three.configure("buckets.b:.regions=r1")

    three.nodes[2].stop()
    three.configure("buckets.b:.regions=r0", settle=False)
    status = three.nodes[0].agent.status()
    assert (status["hold"], status["pending"]) == (False, {"r2/3": "not reporting"})
    with pytest.raises(ConfigError, match="has not finished"):
        three.configure("buckets.b:.regions=r0,r1")
    three.configure("buckets.b:.regions=", settle=False)
    assert three.nodes[0].agent.status()["hold"]


def test_expelling_the_last_copy_of_restricted_keys_needs_force(three):
    three.configure("buckets.b:.regions=r2", "buckets.c:.regions=r2")
    expel = partial(three.nodes[0].path.regions.control.expel, "r2")
    assert expel(force=False) == "only r2 stores keys of bucket b:, bucket c:: allow another region first"
    three.nodes[2].stop()
    three.wait(5.0)
    three.configure("buckets.b:.regions=r0", settle=False)
    assert "only copy of bucket b:, bucket c:: start it, or add --force" in expel(force=False)
    assert expel(force=True) is None
    three.wait(30.0)
    three.configure("buckets.c:.regions=r0", settle=False)
    three.wait(30.0)
    assert three.nodes[0].agent.status()["hold"]


@pytest.mark.soak
def test_an_allowed_region_runs_anti_entropy_if_the_first_is_excluded(three):
    assert [node.path.regions.convergence._leads() for node in three.nodes] == [True, False, False]
    three.configure("buckets.a:.regions=r1,r2")
    assert [node.path.regions.convergence._leads() for node in three.nodes] == [True, True, False]


@pytest.mark.soak
def test_a_last_copy_survives_further_changes(three):
    three.configure("databases.4.regions=r1")
    assert three.call(1, b"SET x:1 v", b"MOVE x:1 4") == 1
    with pytest.raises(ConfigError, match="no region could store some keys of bucket x: in database 4"):
        three.configure("buckets.x:.regions=r0")
    for pair in ("buckets.x:.regions=r0", "databases.5.regions=r0"):
        with patch.object(Draft, "_hazards_of", return_value=()):  # as if the key were newer than the plan
            three.configure(pair, settle=False)
        three.wait(4.0)
        assert "keeping 1 key" in three.nodes[0].agent.status()["pending"]["r1/2"]
    with pytest.raises(ConfigError, match="r1 may have the last copy"):
        three.configure("databases.4.regions=r0")
    three.configure("buckets.x:.regions=", "databases.4.regions=")
    assert [node.store.get(database_prefix(4) + b"x:1") for node in three.nodes] == [b"v"] * 3
    three._check_collection()


@pytest.mark.soak
def test_an_imposed_stale_configuration_lifts_no_rule(three):
    first = three.nodes[0]
    configuration = first.path.regions.configuration
    stale = configuration.document
    three.configure("buckets.b:.regions=r0")
    first.path.run(partial(configuration._council.impose, stale.imposed(stale.leader, stale.voters)))
    three.wait(5.0)
    assert [*first.agent.status()["pending"]] == ["the configuration"]
    assert MARKERS[1] in first.residency.withheld("r2")
    three.configure("buckets.b:.regions=r0")
    three.configure("buckets.b:.regions=")
    assert MARKERS[1] not in first.residency.withheld("r2")


@pytest.mark.soak
def test_an_automatic_home_fails_over_to_an_allowed_region(three):
    three.configure("buckets.b:.regions=r0,r2")
    three.do(lambda regions: regions.mover.move(b"b:", "r0", automatic=True))
    assert three.ask(three.nodes[2], b"INCR", MARKERS[1]) == 1
    three.wait(1.0)
    three.network.cut(three.nodes[0], three.nodes[2])
    three.call(0, b"INCRBY %s 100" % MARKERS[1])  # only the excluded region gets its position
    three.wait(0.5)
    three.nodes[0].crash()
    three.wait(12.0)
    assert three.ask(three.nodes[2], b"INCR", MARKERS[1]) == 2
    three.settle()
    three.wait(15.0)
    assert [node.store.get(MARKERS[1]) for node in three.nodes] == [b"2", None, b"2"]
    assert not any(node.path.regions.homes.table.guards for node in three.nodes)


@pytest.mark.soak
@pytest.mark.parametrize(("allowed", "voters"), [("r2,r3,r4", (2, 3, 4)), ("r3,r4", (0, 3, 4))])
def test_a_home_fails_over_without_the_excluded_regions(monkeypatch, allowed, voters):
    five = started(monkeypatch, 1, 1, 1, 1, 1)
    five.do(lambda regions: regions.mover.move(b"a:", "r4", automatic=True))
    five.configure(f"buckets.a:.regions={allowed}", "buckets.b:.regions=r0")
    with pytest.raises(ConfigError, match="no second region may store"):
        five.do(lambda regions: regions.mover.move(b"b:", "r0", automatic=True))
    # A home loses its voters with its second region, and regains them with it.
    five.configure("buckets.a:.regions=r4")
    five.wait(15.0)
    assert five.nodes[4].path.regions.homes.table.newest(b"a:").voters == ()
    five.configure(f"buckets.a:.regions={allowed}")
    five.wait(15.0)
    assert five.ask(five.nodes[3], b"INCR", KEY) == 1
    five.wait(10.0)
    assert five.nodes[3].path.regions.homes.table.newest(b"a:").voters == tuple(f"r{each}" for each in voters)
    for at in {*range(5)} - {*voters[:2]}:
        five.nodes[at].crash()
    five.wait(12.0)
    assert five.ask(five.nodes[3], b"INCR", KEY) == 2


@pytest.mark.soak
def test_an_elected_home_waits_for_the_quorum_of_a_rule_within_its_prefix(monkeypatch):
    five = started(monkeypatch, 1, 1, 1, 1, 1)
    five.configure("buckets.a:.regions=r0,r3,r4")
    five.do(lambda regions: regions.mover.move(b"a", "r4", automatic=True))
    assert five.ask(five.nodes[4], b"INCR", KEY) == 1
    five.wait(1.0)
    # A write at GLOBAL_QUORUM may be only in these two.
    for node in five.nodes[3:]:
        node.crash()
    five.wait(15.0)
    assert five.nodes[0].path.regions.homes.table.newest(b"a").region == "r0"
    assert five.call(0, b"INCR %s" % KEY).startswith("LOADING")
    five.nodes[3].start()
    assert five.ask(five.nodes[0], b"INCR", KEY) == 2


def test_a_removed_region_hands_over_its_counter_rights(monkeypatch):
    two = started(monkeypatch, 1, 1)
    two.call(1, b"EW.BCOUNTER %s MIN 0 ADD 100" % KEY, b"EW.BCOUNTER global MIN 0 ADD 7")
    two.configure("buckets.a:.regions=r0")
    assert two.call(0, b"DECRBY %s 100" % KEY) == 0
    assert two.nodes[1].store.bounded_counter(b"global").rights == 7


def test_a_sharded_horizon_passes_the_last_write_and_the_logs_then_rest(monkeypatch):
    sharded = started(monkeypatch, 4)
    sharded._check_collection()
    sharded.wait(4.0)
    before = sharded.nodes[0].store.applied_dict()
    sharded.wait(4.0)
    assert sharded.nodes[0].store.applied_dict() == before


@pytest.mark.parametrize("lost", [2, pytest.param(1, marks=pytest.mark.soak)])
def test_expired_keys_wait_only_for_their_own_regions(three, lost):
    three.nodes[lost].crash()
    three.call(0, b"SET global GLOBAL PX 200", b"SET alone ALONE PX 300", b"MOVE alone 3")
    three.call(0, b"SADD a:set SECRET", b"PEXPIRE a:set 400", b"SET a:later SECRET PX 6500")
    three.call(0, b"HSET a:hash f SECRET g SECRET h stays", b"HPEXPIRE a:hash 500 FIELDS 2 f g")
    three.wait(10.0)
    node = three.nodes[0]
    node.enter()
    node.store.compact(keep_log=False)
    kept = [any("tables" in path for path in node.files_with(each)) for each in (b"GLOBAL", b"ALONE", b"SECRET")]
    assert kept == [True, False, lost == 1]
    three.settle()
    three.wait(3.0)
    assert three.ask(three.nodes[1], b"HGETALL", b"a:hash") == [b"h", b"stays"]


@pytest.mark.soak
def test_a_ttl_of_a_removed_region_is_reaped_while_that_is_down(monkeypatch):
    two = started(monkeypatch, 1, 1)
    two.call(1, b"SET a:key value EX 20")
    two.configure("buckets.a:.regions=r0")
    two.nodes[1].crash()
    two.wait(30.0)
    assert two.nodes[0].store.next_expiry_ms(0)
    two.wait(115.0)
    assert two.nodes[0].store.next_expiry_ms(0) is None

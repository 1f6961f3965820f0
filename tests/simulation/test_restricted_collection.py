"""Garbage collection of restricted keys without the excluded regions."""

import pytest

from everwrite.crdt.clock import covers
from everwrite.server.common.placement.residency import Phase, ResidencyPlan
from everwrite.server.replication.replicator.cleanup.garbage_collection import Collection
from tests.simulation.harness.disks import EngineDisk
from tests.simulation.harness.runner import run_seeds
from tests.simulation.scenarios.restricted_collection import WRITES, OutageScenario
from tests.support.sampling import seed_range

pytestmark = pytest.mark.slow
WITH_CONTROL = [True, pytest.param(False, marks=pytest.mark.soak)]


def outage(monkeypatch, *sizes):
    monkeypatch.setattr(OutageScenario, "sizes", (sizes,))
    scenario = OutageScenario(1, EngineDisk)
    for node in scenario.nodes:
        node.disk._log_keep_bytes = 1 << 20  # so that a returning region reads the logs
    scenario.begin()
    scenario.restrict(scenario.allowed)
    scenario.isolate_outside(crash=False)
    return scenario


def total(scenario, counter):
    return sum(node.store.statistics()[counter] for node in scenario.nodes)


@pytest.mark.soak
def test_tombstones_go_amid_faults_and_no_key_returns():
    counts = run_seeds("outage", "engine", seed_range(20))
    assert counts["scopes"]
    assert counts["crashes"]


@pytest.mark.parametrize("scoped", WITH_CONTROL)
def test_only_global_tombstones_wait_for_an_excluded_region(monkeypatch, scoped):
    if not scoped:
        monkeypatch.setattr(Collection, "_collect_restricted", lambda *_: None)
    three = outage(monkeypatch, 1, 1, 1)
    three.nodes[1].crash()
    three.nodes[1].start()
    three.churn(b"a:", three.inside)
    three.churn(b"global", three.inside, WRITES[:1])
    three.wait(12.0)
    assert [*map(three.tombstones, three.inside)] == [{b"global0"} if scoped else three.deleted] * 2
    resyncs = total(three, "resyncs")
    three.settle()
    three.wait_for_collection()
    three.wait_for_one_horizon()
    assert total(three, "resyncs") == resyncs
    assert not three.resurrected()


@pytest.mark.soak
def test_tombstones_wait_for_an_allowed_region(monkeypatch):
    three = outage(monkeypatch, 1, 1, 1)
    three.network.cut(*three.inside)
    three.call(1, b"SET a:key older")
    three.wait(1.0)
    three.call(0, b"SET a:key newer", b"DEL a:key")
    three.deleted.add(b"a:key")
    three.wait(15.0)
    assert three.tombstones(three.nodes[0])
    three.network.heal(*three.inside)
    three.wait_for_collection()


@pytest.mark.soak
@pytest.mark.parametrize("prepares", [True, False])
def test_an_added_region_gets_no_write_whose_tombstone_is_gone(monkeypatch, prepares):
    three = outage(monkeypatch, 1, 1, 1)
    if not prepares:
        monkeypatch.setattr(
            ResidencyPlan, "followed_by", lambda p, new, at=(): ResidencyPlan(p.epoch + 1, Phase.WIDEN, at, p.new, new)
        )
    # A writer that has the scope itself would resync the added region.
    three.nodes[0].replicator.expiry.collection._collect_restricted = lambda *_: None
    three.call(0, b"SET a:key value")
    three.wait(0.5)
    assert three.call(0, b"SET a:kept value") == b"OK"
    assert three.call(1, b"DEL a:key") == 1
    three.deleted.add(b"a:key")
    three.wait(10.0)
    assert not three.tombstones(three.nodes[1])
    three.restrict([], settle=False)
    three.network.heal(three.nodes[0], three.nodes[2])
    three.world.after(4.0, three.network.heal, *three.nodes[1:])
    seen = set()
    for _ in range(500):
        three.wait(0.02)
        seen |= three.resurrected()
    assert bool(seen) != prepares
    three.settle()
    assert three.call(2, b"MGET a:key a:kept") == [None, b"value"]


@pytest.mark.soak
def test_a_collected_delete_defeats_no_write_of_an_added_region(monkeypatch):
    three = outage(monkeypatch, 1, 1, 1)
    # Only the second region gets past the delete.
    monkeypatch.setattr(Collection, "_collect_all", lambda *_: {})
    three.nodes[0].replicator.expiry.collection._collect_restricted = lambda *_: None
    for node in three.nodes:
        node.store.set_policies({b"a:": "delete-wins"})
    three.call(0, b"SET a:key old", b"DEL a:key", b"SET a:key again")
    three.wait(10.0)
    three.tombstones(three.nodes[1])
    collected = three.nodes[1].store.key_horizons().of(b"a:key")
    assert [covers(node.store.key_horizons().of(b"a:key"), collected) for node in three.nodes] == [False, True, False]
    three.settle()
    three.restrict([])
    assert all(covers(node.store.key_horizons().of(b"a:key"), collected) for node in three.nodes)
    assert three.call(2, b"SET a:key new") == b"OK"
    three.wait(1.0)
    assert {node.store.get(b"a:key") for node in three.nodes} == {b"new"}


@pytest.mark.soak
def test_a_sharded_region_pulls_no_keys_and_its_logs_then_rest(monkeypatch):
    sharded = outage(monkeypatch, 4, 1)
    for number in range(60):
        assert sharded.call(0, b"SADD a:%d m" % number, b"DEL a:%d" % number) == 1
        sharded.deleted.add(b"a:%d" % number)
        sharded.wait(0.2)
    sharded.wait_for_collection()
    assert total(sharded, "pulls") == 0
    sharded.wait(6.0)
    before = sharded.nodes[0].store.applied_dict()
    sharded.wait(4.0)
    assert sharded.nodes[0].store.applied_dict() == before


@pytest.mark.soak
def test_keys_that_only_an_excluded_region_has_are_not_taken_for_deleted(monkeypatch):
    two = outage(monkeypatch, 1, 1)
    outside = two.nodes[1]
    outside.enter()
    # As a node that has joined with data.
    outside.store.database[b"a:stray"] = b"value"
    outside.residency.record(undrained=True, strays=1)
    two.network.heal(*two.nodes)
    two.wait(5.0)
    two.call(0, b"SET a:key value")
    two.wait(10.0)
    two.restrict([])
    assert two.call(0, b"GET a:stray") == b"value"

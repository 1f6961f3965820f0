"""Transactions through failovers in the simulator, and planted bugs."""

from __future__ import annotations

from collections.abc import Callable
from itertools import count
from typing import Any

import pytest

from everwrite.api.database import Database
from everwrite.crdt.digest import partition_of
from everwrite.replica.repair.state_parts import parts_of
from everwrite.server.common.placement.plan import Change
from everwrite.server.replication.leadership.ledger import Ledger
from everwrite.server.replication.leadership.outcomes import Verdict
from everwrite.server.replication.leadership.tenures import Tenures
from everwrite.server.replication.protocol.sender import Sender
from everwrite.server.requests.quorum import reply_recovery
from tests.reference.vocabulary import Request, Verb, covers
from tests.simulation.harness.disks import EngineDisk
from tests.simulation.harness.runner import run_covering
from tests.simulation.scenarios.lease_region import KEY, WARM_SECONDS, Region
from tests.simulation.scenarios.leases import LeaseNode, LeasePlan
from tests.simulation.scenarios.sharded import BITS
from tests.simulation.scenarios.transactions import SHAPES, TAKEOVER_STEPS, TransactionScenario
from tests.support.models.workloads import WORKLOADS
from tests.support.sampling import parts, seed_range, seeds
from tests.support.small_parts import use_small_parts


def started(nodes: int, factor: int, seed: int) -> TransactionScenario:
    """A region under load, without random faults."""
    plan = LeasePlan(nodes, ("always",) * nodes, 5.0, 20, 0, (0,) * nodes, 0.0, 0, (0.001,), nodes, factor)
    scenario = TransactionScenario(seed, EngineDisk, plan=plan)
    scenario.begin()
    return scenario


def checked(scenario: TransactionScenario) -> dict[str, int]:
    scenario.world.run_until(scenario.plan.seconds)
    scenario.settle()
    scenario.check()
    return scenario.world.counts


@pytest.mark.slow
def test_a_stranded_leaders_transactions_are_void_and_its_writes_at_one_survive() -> None:
    for seed in range(10):
        scenario = started(3, 3, seed)
        scenario.strand(())
        counts = checked(scenario)
        if all(counts.get(what) for what in ("log rollback", "writes at ONE", "reruns", "void writes")):
            return
    pytest.fail("no seed has voided and rerun a transaction")


@pytest.mark.soak
@pytest.mark.parametrize("seed", seeds(12, 1))
@pytest.mark.parametrize("shape", SHAPES, ids=str)
def test_transactions_are_serializable_when_a_successor_dies(shape: tuple[int, int], seed: int) -> None:
    step = TAKEOVER_STEPS[(seed + SHAPES.index(shape)) % len(TAKEOVER_STEPS)]
    scenario = started(*shape, seed)
    scenario.strand([step])
    assert checked(scenario)[f"successors killed when {step}"]


@pytest.mark.soak
@pytest.mark.parametrize("seed", seeds(12, 1))
@pytest.mark.parametrize("shape", SHAPES, ids=str)
def test_transactions_are_serializable_when_all_nodes_die_at_once(shape: tuple[int, int], seed: int) -> None:
    scenario = started(*shape, seed)
    scenario.crash_all_under_load()
    assert checked(scenario)["crashes"] == shape[0]


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(12, 1))
def test_a_replica_that_catches_up_from_a_stranded_leader_keeps_no_void_write(seed: int) -> None:
    """The leader's log is truncated, so the replica gets key states."""
    scenario = started(5, 5, seed)
    world, key = scenario.world, scenario.some_key()
    laggard = next(node for node in scenario.nodes if node is not scenario.leader_of(key))
    laggard.crash()
    world.run_until(world.now + 2.0)
    stranded = write_at_leader(scenario, key, 0.5)
    stranded.store.compact()
    majority = [node for node in stranded.peers if node is not laggard]
    for node in (stranded, laggard):
        scenario.cut_off(node, majority, 4.0)
    write_at_leader(scenario, key, 0.05)
    laggard.start()
    world.run_until(world.now + 5.0)
    scenario.read_all()
    assert scenario.judge.violations() == []
    scenario.settle()
    scenario.check()
    assert world.counts["void writes"]


def write_at_leader(scenario: TransactionScenario, key: bytes, seconds: float) -> LeaseNode:
    leader = scenario.leader_of(key)
    assert leader is not None
    for _ in range(8):
        scenario.send(key, leader)
    wait(scenario, seconds)
    return leader


def wait(scenario: TransactionScenario, seconds: float) -> None:
    scenario.world.run_until(scenario.world.now + seconds)


def resync_of_a_voter(seed: int) -> tuple[TransactionScenario, bytes, list[LeaseNode]]:
    """The leader has uncommitted writes and a truncated log, and needs the replica that is about to start."""
    scenario = started(3, 3, seed)
    key = scenario.some_key()
    laggard = next(node for node in scenario.nodes if node is not scenario.leader_of(key))
    laggard.crash()
    wait(scenario, 2.0)
    leader = write_at_leader(scenario, key, 0.5)
    leader.store.compact()
    # A write that is uncommitted at that moment keeps the log.
    while not leader.store.database.statistics()["log_start"]:
        assert scenario.world.now < 4
        wait(scenario, 0.005)
        leader.store.compact()
    (other,) = set(scenario.nodes) - {leader, laggard}
    other.crash()
    write_at_leader(scenario, key, 0.05)
    laggard.start()
    return scenario, key, [leader, laggard, other]


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(12, 1))
def test_a_region_serves_with_a_replica_that_needs_a_resync(seed: int) -> None:
    scenario, key, (_, laggard, other) = resync_of_a_voter(seed)
    wait(scenario, 4.0)
    command = scenario.send(key, laggard)
    wait(scenario, 1.0)
    assert command is not None
    assert command.run is not None
    other.start()
    checked(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(12, 1))
def test_a_leader_that_dies_during_the_resync_of_a_voter_leaves_no_void_write(seed: int) -> None:
    scenario, key, (leader, laggard, other) = resync_of_a_voter(seed)
    written, applied = leader.store.kept_context(key), laggard.store.kept_context(key)
    while laggard.store.kept_context(key) == applied:
        assert scenario.world.now < 30
        wait(scenario, 0.0002)
    leader.crash()
    assert laggard.store.kept_context(key) != written
    other.start()
    wait(scenario, 4.0)
    scenario.read_all()
    assert scenario.judge.violations() == []
    leader.start()
    assert checked(scenario)["void writes"]


@pytest.mark.slow
@pytest.mark.parametrize("holder", range(3))
def test_three_of_five_elect_a_leader_when_only_one_has_the_last_write(holder: int) -> None:
    region = Region(5, 5)
    leader, (isolated, *survivors) = region.leader, region.followers
    region.scenario.cut_off(leader, [node for node in survivors if node is not survivors[holder]], 10.0)
    assert region.incr(leader) == 1
    for node in (leader, isolated):
        region.scenario.cut_off(node, survivors, 10.0)
    region.wait(1.8)
    assert region.incr(survivors[0]) == 2
    assert region.world.now < WARM_SECONDS + 2.5


@pytest.fixture(params=["whole", "in parts"])
def either_size(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    if request.param == "in parts":
        use_small_parts(monkeypatch, 1)
        # A packed collection would not count as large.
        monkeypatch.setattr(Database, "outgoing_state", lambda db, key: parts_of(db.key_state(key)), raising=False)


@pytest.mark.slow
@pytest.mark.usefixtures("either_size")
def test_a_voter_that_pulls_a_key_gets_no_uncommitted_write_with_it() -> None:
    """In a sharded region, only the leader has the dead replica's write, which its own writes build on."""
    region = Region(5)
    scenario, key = region.scenario, b"members"
    leader = scenario.leader_of(key)
    assert leader is not None
    voter, dead = (node for node in scenario.holders(key) if node is not leader)
    scenario.cut_off(dead, [voter], 1.0)
    dead.execute(Request(Verb.ADD, key, names=(b"a", b"b", b"c")))
    region.wait(0.2)
    dead.crash()
    origin, before = leader.store.origin, leader.store.last_timestamp
    leader.tenures.writes.set_ordering(True)
    for name in (b"a", b"b"):
        leader.execute(Request(Verb.REMOVE, key, names=(name,)))
    leader.tenures.writes.set_ordering(False)
    last = leader.store.kept_context(key)[origin]
    region.wait(1.0)
    assert voter.store.statistics()["pulls"]
    assert leader.tenures.ledger.commit_position(origin, 1 << partition_of(key, BITS)) >= last
    assert set(voter.store.set(key)) == {b"c"}
    assert voter.tenures.writes.set_void([(origin, before, last, b"\xff" * (1 << BITS >> 3))], BITS)
    assert set(voter.store.set(key)) == {b"a", b"b", b"c"}


@pytest.mark.slow
def test_a_large_committed_state_replaces_a_small_uncommitted_one_part_by_part(monkeypatch) -> None:
    use_small_parts(monkeypatch, 100)
    region = Region(5)
    scenario, key, names = region.scenario, b"members", tuple(b"%03d" % number for number in range(100))
    leader = scenario.leader_of(key)
    assert leader is not None
    voter, dead = (node for node in scenario.holders(key) if node is not leader)
    scenario.cut_off(dead, [voter], 1.0)
    dead.execute(Request(Verb.ADD, key, names=names))
    region.wait(0.2)
    dead.crash()
    origin, before = leader.store.origin, leader.store.last_timestamp
    leader.tenures.writes.set_ordering(True)
    leader.execute(Request(Verb.REMOVE, key, names=names[1:]))
    leader.tenures.writes.set_ordering(False)
    last = leader.store.kept_context(key)[origin]
    region.wait(1.0)
    assert set(voter.store.set(key)) == {names[0]}
    assert voter.tenures.writes.set_void([(origin, before, last, b"\xff" * (1 << BITS >> 3))], BITS)
    assert set(voter.store.set(key)) == {*names}


@pytest.mark.slow
@pytest.mark.usefixtures("either_size")
def test_the_pull_of_a_later_write_does_not_hold_up_that_of_an_earlier_one() -> None:
    """The first key is pulled twice, since the base of its second write reached the leader after its first write."""
    region = Region(5)
    scenario, first = region.scenario, b"members"
    leader, partition = scenario.leader_of(first), partition_of(first, BITS)
    assert leader is not None
    second = next(key for number in count() if partition_of(key := b"%d" % number, BITS) == partition)
    voter, dead = (node for node in scenario.holders(first) if node is not leader)

    def remove(key: bytes, name: bytes) -> None:
        leader.enter()
        leader.tenures.writes.set_ordering(True)
        leader.store.set(key).discard(name)
        leader.tenures.writes.set_ordering(False)

    scenario.cut_off(dead, [voter], 1.0)
    for key in (first, second):
        dead.execute(Request(Verb.ADD, key, names=(b"a", b"z")))
    region.wait(0.1)
    scenario.cut_off(leader, [voter], 0.15)
    region.wait(0.02)
    dead.execute(Request(Verb.ADD, first, names=(b"b",)))
    dead.store.commit_log()
    late = dead.store.open_stream(leader.store.applied_dict(), [dead.store.store_id]).next_batch()
    dead.crash()
    remove(first, b"a")
    leader.store.apply_batch(late)
    remove(first, b"b")
    remove(second, b"a")
    leader.perform(leader.replicator.local_write(leader.enter()))
    region.wait(1.5)
    origin = leader.store.origin
    assert leader.tenures.ledger.commit_position(origin, 1 << partition) >= leader.store.kept_context(second)[origin]
    assert set(voter.store.set(first)) == set(voter.store.set(second)) == {b"z"}


@pytest.mark.slow
def test_a_resync_from_a_replaced_node_claims_no_write_that_skipped_it() -> None:
    region = Region(3, spares=1)
    scenario, leader, (replaced, away) = region.scenario, region.leader, region.followers
    new = scenario.taken(scenario.nodes[3])
    region.wait(1.0)
    away.crash()
    scenario.ask_for(Change(replace=((replaced.identity.node, new),)))
    while replaced.replicator.membership.holdings():
        assert region.world.now < 30
        region.wait(0.05)
    region.wait(0.2)
    assert region.incr(leader) == 1
    region.wait(0.3)
    replaced.store.compact()
    scenario.cut_off(away, [leader, scenario.nodes[3]], 2.0)
    away.start()
    region.wait(1.0)
    assert away.store.statistics()["resyncs"]
    (write,) = scenario.acknowledged[KEY]
    assert not covers(away.store.applied, write)


@pytest.mark.soak
@pytest.mark.parametrize("first", parts(100, 50))
def test_transactions_are_serializable_in_many_runs(first: int) -> None:
    events = (
        "void writes", "log rollback", "power failures", "recovered replies", "reruns", "ring changes", "writes at ONE",
        *(f"workload {name}" for name in WORKLOADS), *(f"successors killed when {step}" for step in TAKEOVER_STEPS),
    )  # fmt: skip
    run_covering("transactions", seed_range(first, first + 50), events)


# Planted bugs.

_commit_rules = Tenures.commit_rules


def _shipping_everything(tenures: Tenures, link: Sender) -> Any:
    return _commit_rules(tenures, link)._replace(committed_only=False)


# What is replaced, by what, and the finding.
BUGS: dict[str, tuple[object, str, Callable[..., Any], str]] = {
    "no seal": (Ledger, "void", lambda _: [], "is not serializable"),
    "shipping before commit": (Tenures, "commit_rules", _shipping_everything, "the second region has shown the void"),
    "a rerun without a verdict": (reply_recovery, "judge", lambda *_: Verdict({}, True), "repeated write"),
}


def violations_after_a_failover(seed: int) -> str:
    scenario = started(3, 3, seed)
    scenario.strand(())
    scenario.world.run_until(scenario.plan.seconds + 2.0)
    scenario.read_all()
    return "; ".join(scenario.judge.violations())


@pytest.mark.slow
@pytest.mark.parametrize("bug", BUGS)
def test_the_simulator_finds(bug: str, monkeypatch: pytest.MonkeyPatch) -> None:
    owner, name, planted, finding = BUGS[bug]
    with monkeypatch.context() as patch:
        patch.setattr(owner, name, planted)
        seed = next((seed for seed in range(30) if finding in violations_after_a_failover(seed)), None)
    assert seed is not None
    assert violations_after_a_failover(seed) == ""

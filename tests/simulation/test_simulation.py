"""The engine and the replication logic in a simulated cluster, seed by seed; and proof that the simulator notices."""

from __future__ import annotations

import os
import pickle
import subprocess
import sys
from collections.abc import Callable
from random import Random
from typing import Any

import pytest

from everwrite.api.database import Database
from everwrite.bindings import siblings
from everwrite.bindings.siblings import resolve
from everwrite.crdt.stability import Stability
from everwrite.crdt.ttl.expiry_bound import ExpiryBound
from everwrite.server.replication.replicator.cleanup.expiry import Expiry
from everwrite.server.replication.replicator.region import Completeness
from everwrite.server.replication.replicator.topology.backfills import Backfills
from tests.reference.history import History, Pulled
from tests.reference.model import Counter, newer_register
from tests.reference.model_store import LOGICAL_BITS, TICK, ModelStore
from tests.reference.replica import Replica
from tests.reference.vocabulary import Dot, Kind, Request, Vector, Verb, covers
from tests.simulation.harness.disks import EngineDisk
from tests.simulation.harness.runner import SeedFailed, run_covering, run_seed, run_seeds
from tests.simulation.harness.world import START_MS
from tests.simulation.scenarios import direct
from tests.simulation.scenarios.direct import DirectScenario
from tests.support import ROOT
from tests.support.compiled import patch_compiled
from tests.support.sampling import parts, seed_range, sized

SEEDS = 1000
DIRECT_SEEDS = 1000
QUORUM_SEEDS = 150
SEEDS_A_TEST = 25
# The rest of them run in the soak.
QUICK_QUORUM_SEEDS = 10
QUICK_SHARDED_SEEDS = 3
SHARDED_SEEDS = 16
RELAYED_SEEDS = sized(4, 10)
REGIONS_SEEDS = sized(16, 60)
QUICK_POLICIES_SEEDS = 20
POLICIES_SEEDS = 1000
# Those before it see nothing.
SHARDED_CANARY_SEED = 6


@pytest.mark.parametrize("first", parts(SEEDS, SEEDS_A_TEST))
def test_regions_converge_to_what_the_history_says(first: int) -> None:
    run_seeds("sessions", "engine", seed_range(first, first + SEEDS_A_TEST))


@pytest.mark.slow
@pytest.mark.parametrize("first", parts(DIRECT_SEEDS, SEEDS_A_TEST))
def test_batches_late_twice_and_out_of_order_are_harmless_or_refused(first: int) -> None:
    run_seeds("direct", "engine", seed_range(first, first + SEEDS_A_TEST))


@pytest.mark.slow
def test_regions_of_several_nodes_converge_in_any_topology() -> None:
    run_covering("regions", seed_range(REGIONS_SEEDS), ("pauses", "regions cut", "slow links"))


@pytest.mark.slow
def test_a_region_keeps_what_a_quorum_has_acknowledged() -> None:
    counts = run_seeds("quorum", "engine", range(QUICK_QUORUM_SEEDS))
    assert counts["acknowledged"]


@pytest.mark.soak
def test_a_region_keeps_what_a_quorum_has_acknowledged_in_many_runs() -> None:
    events = ("acknowledged", "ambushes", "crashes", "loading", "replacements", "unavailable", "write timeouts")
    run_covering("quorum", seed_range(QUORUM_SEEDS), events)


@pytest.mark.soak
def test_a_region_whose_ring_changes_keeps_what_a_quorum_has_acknowledged() -> None:
    counts = run_seeds("sharded", "engine", range(QUICK_SHARDED_SEEDS))
    for what in ("acknowledged", "collections", "filled", "forwards", "purged", "ring changes"):
        assert counts[what], f"no run had any {what}"


@pytest.mark.soak
def test_a_region_whose_ring_changes_keeps_what_a_quorum_has_acknowledged_in_many_runs() -> None:
    events = ("ambushes", "asked anew", "crashes", "handed_off")
    run_covering("sharded", seed_range(QUICK_SHARDED_SEEDS, SHARDED_SEEDS), events)


@pytest.mark.soak
def test_logs_of_other_regions_are_relayed_whatever_happens() -> None:
    events = ("regions cut off", "relayed links", "relays missed")
    run_covering("relayed", seed_range(RELAYED_SEEDS), events)


@pytest.mark.slow
def test_siblings_are_the_writes_that_nobody_has_seen_whatever_the_policy() -> None:
    counts = run_seeds("policies", "engine", range(QUICK_POLICIES_SEEDS))
    for what in ("behind", "crashes", "policies", "siblings", "thrown"):
        assert counts[what], f"no run had any {what}"


@pytest.mark.soak
def test_siblings_are_the_writes_that_nobody_has_seen_in_many_runs() -> None:
    run_covering("policies", seed_range(QUICK_POLICIES_SEEDS, POLICIES_SEEDS), ["siblings"])


@pytest.mark.slow
def test_keys_expire_and_extensions_hold_in_every_region() -> None:
    events = ("extensions", "reaped", "windows", "writes to expired keys")
    run_covering("expiry", seed_range(sized(5, 300)), events)


@pytest.mark.slow
def test_the_simulator_finds_keys_that_are_removed_without_waiting(monkeypatch: pytest.MonkeyPatch) -> None:
    def step(self, now, database, limit, *_):
        # The bound of a node without peers. Without any, a shared key would only be hidden.
        return database.reap_expired(limit, bound=ExpiryBound(database.wall_ms(), None))

    monkeypatch.setattr(Expiry, "step", step)
    with pytest.raises(SeedFailed, match=r"is lost|without a TTL"):
        run_seeds("expiry", "engine", range(20))


def see_all(store: Any, key: bytes, value: bytes, context: object) -> None:
    """A write takes away whatever it finds, and not what its writer had seen."""
    resolve(store, key, value, siblings.siblings(store, key).context)


def test_the_simulator_finds_writes_that_take_what_nobody_has_seen(monkeypatch: pytest.MonkeyPatch) -> None:
    patch_compiled(monkeypatch, "everwrite.bindings.siblings.resolve", see_all)
    with pytest.raises(SeedFailed, match=r"replay: python -m tests\.simulation --mode policies"):
        run_seeds("policies", "engine", range(100))


def test_a_store_that_has_only_reconciled_keys_restarts() -> None:
    assert run_seeds("direct", "engine", [9312155])["reconciliations"]


@pytest.mark.slow
def test_the_model_converges_too() -> None:
    run_seeds("sessions", "model", range(20))
    run_seeds("direct", "model", range(20))


@pytest.mark.soak
def test_runs_meet_what_they_are_for() -> None:
    counts = run_seeds("sessions", "engine", range(60))
    for what in (
        "breaks",
        "crashes",
        "cuts",
        "horizons",
        "log clock_drift",
        "lost effects",
        "resyncs",
        "stops",
    ):
        assert counts[what], f"no run had any {what}"
    counts = run_seeds("direct", "engine", range(60))
    for what in ("GapError", "crashes", "horizons", "log cuts", "reaped"):
        assert counts[what], f"no run had any {what}"


@pytest.mark.soak
def test_links_pull_states_where_backfills_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Backfills, "_relayable", lambda *_: frozenset())
    assert run_seeds("sessions", "engine", range(200))["pulls"]


@pytest.mark.slow
def test_a_seed_is_one_run_in_any_process() -> None:
    lines: list[str] = []
    counts = run_seed("sessions", "engine", 7, lines.append)
    command = [sys.executable, "-m", "tests.simulation", "--seed", "7"]
    environment = {**os.environ, "PYTHONHASHSEED": "1"}
    replay = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=True)
    assert replay.stdout.splitlines() == [*lines, str(dict(sorted(counts.items())))]


def keep_mine(one: Any, other: Any) -> Any:
    """A last-writer-wins tie that each side decides for itself."""
    return one if one[0].timestamp >= other[0].timestamp else newer_register(one, other)


def keep_all(one: Any, one_context: Any, other: Any, other_context: Any) -> Any:
    """A join that doesn't know which dots were removed."""
    return one.dots | other.dots


def go_on_as_before(store: ModelStore, *, keep: int | None = None) -> None:
    """A restart that doesn't begin a new incarnation after losing the end of the log."""
    incarnation = store.incarnation
    restart(store, keep=keep)
    store.incarnation = incarnation


restart = ModelStore.restart


def blind_clock(store: ModelStore) -> int:
    """A clock that is never set forward by what others have written."""
    return max(store.applied.get(store.origin, 0) + TICK, store.wall_ms << LOGICAL_BITS)


def longest(one: Any, other: Any) -> Any:
    """The later deadline wins, not the one that was set last."""
    return max(one, other, key=lambda deadline: deadline[::-1])


def leave_others(store: ModelStore, state: Any, kinds: Any) -> dict[str, Any]:
    """A write removes nothing of what it finds."""
    return {"parts": []}


def over_a_gap(store: ModelStore, batch: bytes) -> Any:
    """A batch is taken wherever it begins."""
    return next((need for need in map(store.receive, pickle.loads(batch)[1]) if need is not None), None)


def add_again(counter: Counter, origin: int, total: Any) -> None:
    """Totals add up instead of replacing each other."""
    row = counter.row(origin)
    row.total = max(row.total[0], total[0]), row.total[1] + (total[1] if total[0] >= row.total[0] else 0)


def own_deadline(one: Any, other: Any) -> Any:
    """Of the same deadline, reached here or there, each side keeps its own."""
    return one if one[0] >= other[0] else other


# Rules of the design, each broken on purpose.
CANARIES: dict[str, tuple[str, Callable[..., Any]]] = {
    "changes are applied without their guard": ("tests.reference.model.guard_holds", lambda state, delta: True),
    "ties are decided by the receiver": ("tests.reference.model.newer_register", keep_mine),
    "removed elements come back": ("tests.reference.model.surviving", keep_all),
    "resets set no floor": ("tests.reference.model.Counter.floors", lambda counter: {}),
    "pulled states aren't joined": ("tests.reference.model_store.join", lambda mine, theirs: theirs),
    "a lost tail's timestamps are issued again": ("tests.reference.model_store.ModelStore.restart", go_on_as_before),
    "clocks don't learn": ("tests.reference.model_store.ModelStore.next_timestamp", blind_clock),
    "the longest deadline wins": ("tests.reference.model.newer_deadline", longest),
    "writes leave other types": ("tests.reference.model_store.ModelStore.removals", leave_others),
    "totals are added twice": ("tests.reference.model.Counter.raise_total", add_again),
    "what was answered isn't synced": ("tests.reference.model_store.ModelStore.sync", lambda store: None),
    "clocks that are ahead are followed": ("tests.reference.model_store.ModelStore.check_drift", lambda *_: None),
}


# The same, which only late and repeated batches show.
DIRECT_CANARIES: dict[str, tuple[str, Callable[..., Any]]] = {
    "gaps are passed over": ("tests.reference.model_store.ModelStore.apply_batch", over_a_gap),
    "a deadline that was reached isn't": ("tests.reference.model.newer_deadline", own_deadline),
}


@pytest.mark.parametrize("broken", DIRECT_CANARIES)
def test_direct_canary(broken: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(*DIRECT_CANARIES[broken])
    with pytest.raises(SeedFailed, match="--mode direct --store model"):
        run_seeds("direct", "model", range(300))


@pytest.mark.parametrize("broken", CANARIES)
@pytest.mark.slow
def test_canary(broken: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(*CANARIES[broken])
    with pytest.raises(SeedFailed, match=r"replay: python -m tests\.simulation --mode \w+ --store model --seed \d+"):
        run_seeds("sessions", "model", range(300))


def join_nothing(replica: Replica, states: object, conversation: object) -> int:
    """Whoever asks doesn't heed the answers."""
    return 0


def complete_once_for_all(self: Completeness, store: Database, region: str, others: int) -> None:
    """A store that was once complete counts as that, whatever it has lost since."""
    begin_complete(self, store, region, others)
    self.complete = self.complete or next(iter(store.system_items(b"replica/%012x" % store.store_id)), None) is not None


@property  # type: ignore[misc]
def complete_after_one(self: Completeness) -> int:
    """Whichever of the others is reached first says what a node has to get back."""
    return min(1, self.others)


begin_complete = Completeness.__init__

QUORUM_CANARIES: dict[str, tuple[str, Callable[..., Any]]] = {
    "answers are not joined": ("tests.reference.replica.Replica.join_piece", join_nothing),
    "a node that lost its end counts": (
        "everwrite.server.replication.replicator.region.Completeness.__init__",
        complete_once_for_all,
    ),
    "one other is enough to be complete": (
        "everwrite.server.replication.replicator.region.Completeness.needed",
        complete_after_one,
    ),
}


SLOW_CANARY = "one other is enough to be complete"  # it takes a hundred seeds


@pytest.mark.parametrize(
    "broken",
    [pytest.param(name, marks=pytest.mark.soak if name == SLOW_CANARY else ()) for name in QUORUM_CANARIES],
)
@pytest.mark.slow
def test_quorum_canary(broken: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(*QUORUM_CANARIES[broken])
    with pytest.raises(SeedFailed, match=r"acknowledged (before it was invoked|by a quorum, and lost)"):
        run_seeds("quorum", "engine", range(600))


def always_complete(fill: object, own: str, gone: object = ()) -> bool:
    """Whoever is to hold a partition takes itself for filled as soon as it knows."""
    return True


@pytest.mark.soak
def test_the_simulator_finds_a_fill_that_counts_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("everwrite.server.replication.replicator.repair.fills._Fill.is_complete", always_complete)
    with pytest.raises(SeedFailed, match=r"acknowledged (before|by a quorum)|must (show|answer)|unlike \[\d"):
        run_seeds("sharded", "engine", range(SHARDED_CANARY_SEED, SHARDED_CANARY_SEED + 150))


def what_one_holds(own: int, applied: Vector, members: object, reports: object) -> Stability:
    """A horizon that waits for nobody."""
    return Stability(dict(applied))


def collect_by_watermarks(scenario: DirectScenario) -> None:
    """A horizon from vectors that are taken outside of the streams: the least of what all hold now."""
    region = scenario.random.choice(scenario.regions)
    if scenario.collects:
        vectors = [each.replica.store.durable_vector_now() for each in scenario.regions]
        horizon = {origin: min(vector.get(origin, 0) for vector in vectors) for origin in vectors[0]}
        region.replica.store.raise_horizon(horizon)
        region.replica.collect([each.disk.number for each in scenario.regions], merge_tables=True)


@pytest.mark.slow
def test_the_simulator_finds_a_horizon_without_reports(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("everwrite.api.garbage_collection.stable_horizon", what_one_holds)
    with pytest.raises(SeedFailed, match=r"must (show|have)"):
        run_seeds("direct", "engine", range(1000))


@pytest.mark.soak
def test_the_simulator_finds_reports_taken_out_of_the_stream(monkeypatch: pytest.MonkeyPatch) -> None:
    steps = [collect_by_watermarks if step is DirectScenario.collect else step for step in direct.STEPS]
    monkeypatch.setattr(direct, "STEPS", tuple(steps))
    # A deleted key that returns is also a change that no stream announces.
    with pytest.raises(SeedFailed, match=r"must (show|have)|missed a change"):
        run_seeds("direct", "engine", range(1000))


def open_replica(disk: EngineDisk, history: History, pulled: list[Pulled]) -> Replica:
    replica = Replica(disk.open(START_MS), history, pulled)
    replica.restarted()
    return replica


def test_the_oracle_follows_a_state_to_the_group_that_it_is_joined_with() -> None:
    """A state stays with the store when the link that asked for it is lost; another link's group may need it next."""
    history = History()
    disks = [EngineDisk(number, Random(number), "always") for number in (1, 2, 3)]
    pulled: list[Pulled] = []
    one, two = (open_replica(disk, history, []) for disk in disks[:2])
    three = open_replica(disks[2], history, pulled)
    by_one, by_two = one.open_stream({}, {1}), two.open_stream({}, {2})
    one.execute(Request(Verb.ADD, b"k", (b"a",)))
    first = by_one.next_batch()
    two.receive(first, one)
    two.execute(Request(Verb.REMOVE, b"k", (b"a",)))
    two.execute(Request(Verb.ADD, b"k", (b"b", b"c")))
    removed = by_two.next_batch()
    need = three.apply_batch(removed)
    assert need is not None
    three.supply_state(need, two.key_state(need.namespace_key))
    three.check(b"k")
    # Now the second store is out of reach, and what the first has made of its update comes.
    one.receive(removed, two)
    one.execute(Request(Verb.REMOVE, b"k", (b"b",)))
    for batch in (first, by_one.next_batch()):
        assert three.apply_batch(batch) is None
        three.check(b"k")
    assert three.reading(b"k") == (Kind.SET, frozenset({b"c"}))
    assert not covers(three.applied, Dot(need.timestamp, need.origin))
    three.commit()
    disks[2].crash(three.store)
    three = open_replica(disks[2], history, pulled)
    three.check(b"k")
    assert three.apply_batch(removed) is None
    three.check(b"k")

"""Changes of a ring: what they move, each step of them, and that no request misses another on the way."""

from __future__ import annotations

import random
from itertools import pairwise

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from everwrite.server.common.placement.plan import (
    Change,
    RingPlan,
    advance,
    changed_nodes,
    left_to_move,
    plan,
    retarget,
    separates_keys,
)
from everwrite.server.common.placement.ring import Phase, Ring, RingNode, initial_ring
from tests.simulation.scenarios.ring_model import PARTITIONS, Model
from tests.support.sampling import examples

NODES = "abcdefg"
SOME_NODES = st.sets(st.sampled_from(NODES), min_size=1)
PARTITION = st.integers(0, 3)  # Few, so that requests meet moves.


class Changing(RuleBasedStateMachine):
    """Everything that can happen, in any order."""

    @initialize(before=SOME_NODES, factor=st.sampled_from([1, 2, 3, 3, 3, 5]), seed=st.integers(0, 1 << 32))
    def start(self, before: set[str], factor: int, seed: int) -> None:
        spare = "".join(sorted(set(NODES) - before))
        self.model = Model("".join(sorted(before)), factor, spare, random.Random(seed))

    @rule(nodes=SOME_NODES)
    def retarget(self, nodes: set[str]) -> None:
        self.model.retarget(nodes)

    @rule(times=st.integers(1, 3))
    def advance(self, times: int) -> None:
        for _ in range(times):
            self.model.advance()

    @rule(nodes=SOME_NODES)
    def told(self, nodes: set[str]) -> None:
        for name in sorted(nodes):
            self.model.told(name)

    @rule(nodes=SOME_NODES, times=st.integers(1, 20))
    def fill(self, nodes: set[str], times: int) -> None:
        for _ in range(times):
            for name in sorted(nodes):
                self.model.fill(name)

    @rule(name=st.sampled_from(NODES))
    def purge(self, name: str) -> None:
        self.model.purge(name)

    @rule(name=st.sampled_from(NODES))
    def dies_or_returns(self, name: str) -> None:
        self.model.nodes[name].alive ^= True

    @rule(name=st.sampled_from(NODES))
    def is_cut_off_or_heard_again(self, name: str) -> None:
        self.model.nodes[name].cut_off ^= True

    @rule(partition=PARTITION)
    def write(self, partition: int) -> None:
        self.model.begin_write(partition)

    @rule(times=st.integers(1, 8))
    @precondition(lambda self: self.model.writes)
    def deliver(self, times: int) -> None:
        for _ in range(times):
            self.model.deliver()

    @rule(partition=PARTITION)
    def read(self, partition: int) -> None:
        self.model.begin_read(partition)

    @rule(times=st.integers(1, 8))
    @precondition(lambda self: self.model.reads)
    def answer(self, times: int) -> None:
        for _ in range(times):
            self.model.answer()

    @invariant()
    def no_partition_is_without_its_replicas(self) -> None:
        ring = self.model.rings[-1]
        for partition in range(PARTITIONS):
            assert len(ring.read_set(partition)) >= 1


TestChanging = Changing.TestCase
TestChanging.settings = settings(max_examples=examples(60), stateful_step_count=60)


def run(seed: int, steps: int = 1500, *, thorough: bool = True) -> Model:
    """A region that is never left alone, with what happens often weighted as it is."""
    pick = random.Random(seed)
    size = pick.randint(1, 6)
    model = Model(NODES[:size], pick.choice([1, 2, 3, 3, 3, 4, 5]), NODES[size:], pick, thorough=thorough)
    names = list(NODES)
    calm = pick.random()
    for _ in range(steps):
        name, partition = pick.choice(names), pick.randrange(3)
        chance = pick.random()
        if chance < 0.01:
            model.retarget(set(pick.sample(names, pick.randint(1, 6))))
        elif chance < 0.02:
            model.nodes[name].alive = pick.random() < max(0.5, calm)
        elif chance < 0.025:
            model.nodes[name].cut_off = pick.random() < 0.5
        elif chance < 0.10:
            model.advance(16)
        elif chance < 0.16:
            model.told(name)
        elif chance < 0.40:
            for _ in range(8):
                model.fill(name)
        elif chance < 0.41:
            model.purge(name)
        elif chance < 0.46:
            model.begin_write(partition)
        elif chance < 0.70:
            model.deliver()
        elif chance < 0.76:
            model.begin_read(partition)
        else:
            model.answer()
    return model


@pytest.mark.slow
def test_no_read_misses_an_acknowledged_write_while_the_ring_changes() -> None:
    epochs = reads = writes = 0
    for seed in range(60):
        model = run(seed)
        epochs += model.rings[-1].epoch
        reads += model.reads_done
        writes += sum(map(len, model.acknowledged.values()))
    # Else it has shown nothing.
    assert epochs > 60 * 20
    assert reads > 60 * 20
    assert writes > 60 * 10


def test_fills_by_what_shows_would_miss_deletes() -> None:
    def run_some() -> None:
        for seed in range(60):
            run(seed, thorough=False)

    with pytest.raises(AssertionError, match=r"a read of partition .* misses"):
        run_some()


def ring_of(names: str, partitions: int = 64, factor: int = 3) -> Ring:
    return initial_ring("eu", map(RingNode, names), partitions, factor)


def heading(ring: Ring, names: str) -> Ring:
    """The ring on its way to nodes with these names."""
    after = retarget(ring, [ring.nodes.get(name, RingNode(name)) for name in names])
    assert after is not None
    return after


def all_well(ring: Ring, alive: str = NODES) -> Ring | None:
    """The next ring when all that are alive have adopted this one and filled what they hold."""
    return advance(ring, {name: ring.holdings(name) for name in alive}, dict.fromkeys(alive, ring.epoch), moves_max=8)


def to_the_end(ring: Ring, alive: str = NODES) -> list[Ring]:
    """All rings of a change in which nothing goes wrong."""
    rings = [ring]
    while (after := all_well(rings[-1], alive)) is not None:
        rings.append(after)
        assert len(rings) < 10_000
    return rings


def copied(rings: list[Ring]) -> int:
    """How many replicas had to be filled on the way."""
    return sum(
        len(set(new.next) - set(new.current))
        for before, after in pairwise(rings)
        for old, new in zip(before.assignments, after.assignments, strict=True)
        if new.next and set(new.next) != set(old.next)
    )


@settings(max_examples=examples(30))
@given(SOME_NODES, SOME_NODES, st.sampled_from([1, 2, 3]))
def test_a_change_moves_no_more_than_it_has_to(before: set[str], after: set[str], factor: int) -> None:
    ring = ring_of("".join(before), factor=factor)
    spare = sorted(set(NODES) - after)
    wanted = sorted(after | set(spare[: max(0, min(factor, len(before)) - len(after))]))
    target = retarget(ring, map(RingNode, wanted))
    if target is None:
        assert set(wanted) == before
        return
    rings = to_the_end(target)
    last = rings[-1]
    assert last.target is None
    assert sorted(last.nodes) == wanted
    fresh = ring_of("".join(wanted), factor=factor)
    for each, goal, old in zip(last.assignments, fresh.assignments, ring.assignments, strict=True):
        assert set(each.current) == set(goal.current)
        assert len(each.current) >= len(old.current)
    assert copied(rings) == plan(ring, map(RingNode, wanted)).replicas
    if max(len(before), len(wanted)) <= factor:
        assert {len(each.moving()) for each in rings} == {0, ring.partitions}
    else:
        assert max(len(each.moving()) for each in rings) <= 8


def test_no_partition_of_an_unsharded_region_switches_before_the_last_is_filled() -> None:
    joining = all_well(heading(ring_of("abc", 256), "abd"))
    assert joining is not None
    filled = {name: joining.holdings(name) for name in "abc"} | {"d": frozenset(range(255))}
    assert advance(joining, filled, dict.fromkeys("abcd", joining.epoch), 8) is None
    phases = [{each.phase for each in ring.assignments} for ring in to_the_end(joining)[:3]]
    assert phases == [{Phase.JOINING}, {Phase.SWITCHING}, {Phase.STABLE}]


def test_more_partitions_than_a_ring_can_move_at_once_go_in_batches() -> None:
    ring = heading(ring_of("abc", 512), "abd")
    assert separates_keys(ring, [RingNode(name) for name in "abd"])
    started = all_well(ring)
    assert started is not None
    assert len(started.moving()) == 8


def test_three_to_five_to_four_nodes_move_what_their_shares_say() -> None:
    three = ring_of("abc", 256)
    five = to_the_end(heading(three, "abcde"))
    four = to_the_end(heading(five[-1], "abce"))
    # Two of five nodes are new: their fair share of 768 replicas. Then one of five goes.
    assert copied(five) <= 1.2 * 768 * 2 / 5
    assert copied(four) == len(five[-1].holdings("d"))
    assert not five[-1].leaving()
    assert four[-1].data_nodes() == ("a", "b", "c", "e")


@pytest.mark.slow
@settings(max_examples=examples(30))
@given(st.lists(st.tuples(SOME_NODES, st.integers(0, 12)), min_size=1, max_size=5), st.randoms(use_true_random=False))
def test_a_change_of_mind_at_any_time_ends_where_the_last_one_says(
    minds: list[tuple[set[str], int]], chance: random.Random
) -> None:
    ring = ring_of("abc")
    wanted: list[str] = []
    for names, steps in minds:
        wanted = sorted(names | set(sorted(set(NODES) - names)[: max(0, 3 - len(names))]))
        ring = retarget(ring, map(RingNode, wanted)) or ring
        for _ in range(steps):
            alive = "".join(chance.sample(NODES, chance.randint(3, 7)))
            ring = all_well(ring, alive) or ring
    last = to_the_end(ring)[-1]
    assert sorted(last.nodes) == wanted
    assert [set(each.current) for each in last.assignments] == [
        set(each.current) for each in ring_of("".join(wanted)).assignments
    ]


def test_nothing_starts_before_the_new_node_is_there() -> None:
    ring = heading(ring_of("abc"), "abd")
    assert all_well(ring, "abc") is None
    assert all_well(ring, "abd") is not None


def test_who_dies_while_it_joins_is_waited_for_without_its_moves() -> None:
    started = all_well(heading(ring_of("abc"), "abcd"))
    assert started is not None
    assert len(started.moving()) == 8
    without = all_well(started, "abc")
    assert without is not None
    assert not without.moving()
    assert all_well(without, "abc") is None
    again = all_well(without)
    assert again is not None
    assert len(again.moving()) == 8
    # What it had filled before it died is not enough: it has missed writes.
    assert {again.assignments[partition].since for partition in again.moving()} == {again.epoch}


def test_another_node_takes_the_place_of_one_that_died_while_it_joined() -> None:
    started = all_well(heading(ring_of("abc"), "abcd"))
    assert started is not None
    last = to_the_end(heading(started, "abce"), "abce")[-1]
    assert last.data_nodes() == ("a", "b", "c", "e")


def test_a_dead_node_is_replaced() -> None:
    ring = ring_of("abc")
    rings = to_the_end(heading(ring, "abd"), "abd")
    assert sorted(rings[-1].nodes) == ["a", "b", "d"]
    assert copied(rings) == 64


def test_who_takes_a_place_takes_exactly_its_partitions() -> None:
    ring = ring_of("abcde")
    nodes = changed_nodes(ring, Change(replace=(("c", RingNode("f")),)))
    rings = to_the_end(retarget(ring, nodes) or ring)
    assert rings[-1].holdings("f") == ring.holdings("c")
    assert copied(rings) == len(ring.holdings("c"))
    # And whoever has the old name later on has partitions of its own.
    again = to_the_end(retarget(rings[-1], changed_nodes(rings[-1], Change(add=(RingNode("c"),)))) or ring)
    assert again[-1].nodes["c"].slot == "c.1"
    assert again[-1].nodes["f"].slot == "c"
    assert again[-1].holdings("c") != again[-1].holdings("f")
    assert copied(again) == len(again[-1].holdings("c"))
    back = to_the_end(retarget(rings[-1], changed_nodes(rings[-1], Change(replace=(("f", RingNode("c")),)))) or ring)
    assert back[-1].nodes["c"] == RingNode("c")


def test_a_switch_waits_for_those_who_could_answer_without_it() -> None:
    joining = all_well(heading(ring_of("abc", 16), "abd"))
    assert joining is not None
    partition = joining.moving()[0]

    def step(ring: Ring, knowing: str, full: str) -> Phase:
        adopted = {name: ring.epoch - (name not in knowing) for name in "abcd"}
        filled = {name: ring.holdings(name) if name in full else frozenset() for name in "abcd"}
        after = advance(ring, filled, adopted, 8)
        return (after or ring).assignments[partition].phase

    assert step(joining, "abcd", "abc") is Phase.JOINING
    assert step(joining, "abc", "abcd") is Phase.JOINING
    assert step(joining, "cd", "abcd") is Phase.JOINING
    assert step(joining, "acd", "cd") is Phase.JOINING
    assert step(joining, "acd", "acd") is Phase.SWITCHING
    switching = all_well(joining)
    assert switching is not None
    assert step(switching, "cd", "abcd") is Phase.SWITCHING
    assert step(switching, "bc", "") is Phase.STABLE


def test_who_leaves_is_kept_until_it_has_handed_off_or_is_gone() -> None:
    rings = to_the_end(heading(ring_of("abcd"), "abc"), "abc")
    assert sorted(rings[-1].nodes) == ["a", "b", "c"]
    before = rings[-2]
    filled = {name: before.holdings(name) for name in "abc"}
    adopted = dict.fromkeys("abcd", before.epoch)
    assert before.leaving() == ("d",)
    last_moves = advance(before, filled | {"d": {7}}, adopted, 8)
    assert last_moves is not None
    assert sorted(last_moves.nodes) == ["a", "b", "c", "d"]
    adopted = dict.fromkeys("abcd", last_moves.epoch)
    assert advance(last_moves, filled | {"d": {7}}, adopted, 8) is None
    assert advance(last_moves, filled, adopted | {"d": before.epoch}, 8) is None
    gone = advance(last_moves, filled, adopted, 8)
    assert gone is not None
    assert gone.target is None
    assert "d" not in gone.nodes


def test_a_plan_says_what_moves() -> None:
    ring = ring_of("abc", 16)
    nodes = changed_nodes(ring, Change(replace=(("c", RingNode("d")),)))
    found = plan(ring, nodes)
    assert {(move.gains, move.losses) for move in found.moves} == {(("d",), ("c",))}
    assert found.replicas == 16
    assert found.gained() == {"d": 16}
    assert found.lost() == {"c": 16}
    assert plan(ring, ring.nodes.values()) == RingPlan(())


def test_what_is_left_of_a_change_shrinks_to_nothing() -> None:
    rings = to_the_end(heading(ring_of("abc"), "abcd"))
    left = [sum(1 for _ in left_to_move(ring)) for ring in rings]
    assert left == sorted(left, reverse=True)
    assert left[0] == len(rings[-1].holdings("d"))
    assert left[-1] == 0


def test_a_change_is_made_to_where_the_nodes_go_already() -> None:
    ring = ring_of("abc")
    heir = RingNode("d", "d:1")
    first = retarget(ring, changed_nodes(ring, Change(add=(heir,), weights=(("a", 2.0),))))
    assert first is not None
    assert first.nodes["a"].weight == 2.0
    second = retarget(first, changed_nodes(first, Change(remove=("b",))))
    assert second is not None
    assert second.target == ("a", "c", "d")
    assert second.leaving() == ("b",)
    assert retarget(second, changed_nodes(second, Change())) is None


@pytest.mark.parametrize("grouped", [False, True])
@pytest.mark.parametrize(
    "change",
    [
        Change(add=(RingNode("x", "x:1"),)),
        Change(add=(RingNode("x", "x:1"), RingNode("y", "y:1")), regroup=True),
        Change(remove=("a",)),
        Change(replace=(("a", RingNode("x", "x:1")),)),
        Change(replace=(("a", RingNode("x", "x:1", rack="r2")),)),
        Change(add=(RingNode("x", "x:1"),), remove=("b",), weights=(("x", 2.0),)),
    ],
)
def test_a_retry_during_the_rebalance_changes_nothing(change, grouped):
    ring = initial_ring("eu", [RingNode("a", "a:1", 2.0, "r1"), *map(RingNode, "bcdef")], 16)
    ring = initial_ring("eu", changed_nodes(ring, Change(regroup=grouped)), 16)
    first = retarget(ring, changed_nodes(ring, change))
    for step in (first, *to_the_end(first)[:-1]):
        assert retarget(step, changed_nodes(step, change)) is None


def test_a_retry_is_not_refused_for_the_rack_of_a_leaving_node():
    ring = initial_ring("eu", [RingNode("a", rack="r1"), RingNode("b", rack="r2"), RingNode("c", rack="r2")], 16)
    change = Change(replace=(("a", RingNode("x", rack="r3")),), regroup=True)
    ring = retarget(ring, changed_nodes(ring, change))
    assert retarget(ring, changed_nodes(ring, change)) is None


@pytest.mark.parametrize(
    ("change", "complaint"),
    [
        (Change(remove=("y",)), "y can't be removed"),
        (Change(add=(RingNode("x", "x:2"),)), "x is already a member"),
        (Change(add=(RingNode("x", "x:1", 2.0),)), "x is already a member"),
        (Change(replace=(("a", RingNode("x", "x:2")),)), "a can't be replaced"),
        (Change(replace=(("a", RingNode("y", "y:1")),)), "a can't be replaced"),
        (Change(replace=(("a", ring_of("abc").nodes["b"]),)), "a can't be replaced"),
        (Change(add=(RingNode("x", "x:1"),), regroup=True), "x is already a member"),
        (Change(remove=("a",), weights=(("b", 2.0),)), "a can't be removed"),
        (Change(replace=(("b", RingNode("x", "x:1")),)), "x is already a member"),
    ],
)
def test_a_different_change_is_not_taken_for_a_retry(change, complaint):
    ring = ring_of("abc")
    ring = retarget(ring, changed_nodes(ring, Change(replace=(("a", RingNode("x", "x:1")),))))
    with pytest.raises(ValueError, match=complaint):
        changed_nodes(ring, change)


def test_who_takes_a_place_takes_it_as_it_is() -> None:
    ring = initial_ring("eu", [RingNode("a", "a:1", 2.0, "r1"), RingNode("b"), RingNode("c")])
    plain = changed_nodes(ring, Change(replace=(("a", RingNode("d", "d:1")),)))
    assert plain[2] == RingNode("d", "d:1", 2.0, "r1", slot="a")
    other = changed_nodes(ring, Change(replace=(("a", RingNode("d", "d:1", rack="r2")),)))
    assert other[2] == RingNode("d", "d:1", 1.0, "r2", slot="a")


@pytest.mark.parametrize(
    ("change", "complaint"),
    [
        (Change(remove=("x",)), "x can't be removed: the nodes are a, b, c"),
        (Change(replace=(("x", RingNode("d")),)), "x can't be replaced"),
        (Change(replace=(("a", RingNode("b")),)), "b is already a member"),
        (Change(add=(RingNode("a"),)), "a is already a member"),
        (Change(add=(RingNode("A"),)), "not a valid node name"),
        (Change(add=(RingNode("d", "d"),)), "must be HOST:PORT"),
        (Change(weights=(("x", 1.0),)), "x can't be given another weight"),
        (Change(weights=(("a", 0.0),)), "weight 0.0"),
        (Change(remove=("a",)), "2 data nodes would be left for the 3 replicas"),
        (Change(replace=(("a", RingNode("d", roles=("api",))),)), "2 data nodes"),
    ],
)
def test_a_change_that_cant_be_made_is_refused(change: Change, complaint: str) -> None:
    ring = ring_of("abc")
    with pytest.raises(ValueError, match=complaint):
        retarget(ring, changed_nodes(ring, change))

"""Rules of the lease protocol that random simulation rarely reaches."""

from __future__ import annotations

import random
from dataclasses import replace
from itertools import combinations

import pytest

from everwrite.server.common.placement.ring import PARTITIONS_MIN, RingNode, initial_ring
from everwrite.server.replication.leadership.election import Election
from everwrite.server.replication.leadership.grantor import Grantor
from everwrite.server.replication.leadership.holder import Holder, Vote
from everwrite.server.replication.leadership.replica_sets import ReplicaSets
from everwrite.server.replication.leadership.takeover import PositionReport, Takeover

SETS = ReplicaSets(initial_ring("eu", map(RingNode, "abc"), PARTITIONS_MIN, 3))
ALL = SETS.all


def vote(granted: int = ALL, *, fresh: int = 0, probation: bool = False, floor: int = 0, forgotten: int = 0) -> Vote:
    return Vote(1, granted, fresh, probation, floor, forgotten)


def run_round(holder: Holder, now: float, number: int, **votes: Vote) -> int:
    """Returns the partitions whose tenure begins."""
    holder.begin_round(now, number, ALL, 0)
    for node, each in votes.items():
        holder.count(now, node, number, each)
    return holder.evaluate(now)


@pytest.fixture
def holder() -> Holder:
    holder = Holder("a", 1.2)
    holder.follow(0.0, SETS)
    return holder


@pytest.mark.parametrize("fresh", [0, ALL])
def test_a_tenure_ends_even_if_only_an_expired_grant_tells_of_the_break(holder: Holder, fresh: int) -> None:
    assert run_round(holder, 0.0, 1, a=vote(fresh=ALL), b=vote(fresh=ALL)) == ALL
    run_round(holder, 0.2, 2, a=vote())
    run_round(holder, 2.0, 3, a=vote())
    holder.count(2.0, "b", 2, vote(fresh=fresh))
    assert run_round(holder, 2.1, 4, a=vote(), b=vote()) == fresh


def test_a_tenure_survives_the_restart_of_the_only_other_grantor(holder: Holder) -> None:
    run_round(holder, 0.0, 1, a=vote(fresh=ALL), b=vote(fresh=ALL))
    run_round(holder, 0.2, 2, a=vote(), b=Vote(2, ALL, ALL, True, 0, 9))
    run_round(holder, 1.15, 3, a=vote(), b=Vote(2, ALL, 0, True, 0, 9))
    assert (holder.tenure, holder.valid) == (ALL, 0)
    assert run_round(holder, 1.4, 4, a=vote(), b=Vote(2, ALL, 0, False, 0, 9)) == 0
    assert holder.valid == ALL


def test_a_lease_needs_the_leaders_own_grant(holder: Holder) -> None:
    assert run_round(holder, 0.0, 1, a=vote(1), b=vote(), c=vote()) == 1


def test_a_restarted_grantor_delays_no_leader_that_has_a_majority_without_it(holder: Holder) -> None:
    run_round(holder, 0.0, 1, a=vote(floor=5), b=vote(floor=7), c=vote(1, probation=True, forgotten=99))
    assert (holder.valid, holder.floor) == (ALL, 7)


def test_a_request_that_was_overtaken_releases_nothing() -> None:
    grantor = Grantor(1.2)
    assert grantor.request(0.0, holder=1, wanted=3, ceiling=20, issued=0) == (3, 3)
    assert grantor.request(0.1, holder=1, wanted=0, ceiling=10, issued=0) == (0, 0)
    assert grantor.request(0.2, holder=2, wanted=7, ceiling=30, issued=0) == (4, 4)


def test_only_a_majority_of_reports_shows_that_a_write_is_replicated() -> None:
    takeover = Takeover()
    takeover.begin(ALL, 1)
    takeover.count("a", 1, PositionReport(ALL, {}, {9: 5}))
    takeover.count("b", 1, PositionReport(ALL, {}, {9: 4}))
    assert not takeover.is_replicated(SETS, {9: 5})
    takeover.count("c", 1, PositionReport(ALL, {}, {9: 5}))
    assert takeover.is_replicated(SETS, {9: 5})
    takeover.begin(1, 2)
    takeover.count("a", 2, PositionReport(ALL, {}, {9: 5}))
    assert not takeover.is_replicated(SETS, {9: 5})


def test_a_leader_catches_up_with_the_writes_that_arrive_until_the_seal() -> None:
    takeover = Takeover()
    takeover.begin(ALL, 1)
    takeover.count("a", 1, PositionReport(ALL, {9: 1}, {9: 1}))
    takeover.count("b", 1, PositionReport(ALL, {9: 1}, {9: 1}))
    takeover.count("b", 2, PositionReport(ALL, {9: 5}, {9: 5}))
    takeover.confirm(SETS)
    takeover.catch_up(SETS, {9: 1}, dict)
    assert takeover.behind == ALL
    takeover.count("b", 3, PositionReport(ALL, {9: 8}, {9: 8}))
    takeover.catch_up(SETS, {9: 5}, dict)
    assert takeover.behind == 0


def test_positions_that_a_replica_reported_before_it_had_recovered_do_not_count() -> None:
    takeover = Takeover()
    takeover.begin(ALL, 1)
    takeover.count("a", 1, PositionReport(ALL, {}, {}))
    takeover.count("b", 1, PositionReport(0, {}, {}))
    takeover.count("b", 2, PositionReport(ALL, {9: 5}, {9: 5}))
    takeover.confirm(SETS)
    takeover.catch_up(SETS, {}, dict)
    assert (takeover.unconfirmed, takeover.behind) == (0, ALL)
    takeover.catch_up(SETS, {9: 5}, dict)
    assert takeover.behind == 0


@pytest.mark.parametrize(("nodes", "followers_max"), [(4, 1), (5, 1), (9, 3)])
def test_leaders_share_the_load_and_need_few_followers(nodes: int, followers_max: int) -> None:
    names = [f"n{number}" for number in range(nodes)]
    groups = ReplicaSets(initial_ring("eu", map(RingNode, names), 256, 3)).groups
    needed = []
    for name in names:
        led = [group for group in groups if group.candidates[0] == name]
        assert 0 < sum(group.partitions.bit_count() for group in led) <= 1.25 * 256 / nodes
        covers = (set(some) for size in range(nodes) for some in combinations(names, size) if name not in some)
        needed.append(len(next(some for some in covers if all(some & set(group.candidates) for group in led))))
    assert sum(needed) <= followers_max * nodes


@pytest.mark.parametrize("incumbent", "abc")
def test_partitions_that_enter_a_replica_set_go_to_its_leader(incumbent: str) -> None:
    sets = ReplicaSets(replace(initial_ring("eu", map(RingNode, "abc"), PARTITIONS_MIN), target=tuple("abc")))
    for node in "abc":
        election, arrived = Election(node, 1.0, random.Random(0)), 0b11
        for other in "abc":
            election.heard(0.0, other, sets.all)
        election.note_leaders(sets, {incumbent: sets.all & ~arrived})
        election.stand(0.0, sets, arrived, "abc")
        assert election.standing == (arrived if node == incumbent else 0)
        led = sets.all & ~arrived if node == incumbent else arrived
        election.note_leaders(sets, {incumbent: sets.all & ~arrived, node: led})
        assert election.to_hand_over(0.0, sets, led, "abc") == (0 if node == incumbent else arrived)


def test_a_new_leader_does_not_hand_back_at_once() -> None:
    sets = ReplicaSets(initial_ring("eu", map(RingNode, "abcde"), PARTITIONS_MIN, 3))
    group = sets.groups[0]
    preferred, node, _ = group.candidates
    election, handed = Election(node, 1.0, random.Random(0)), {}
    election.won(5.0)
    for now in (tick / 2 for tick in range(20)):
        election.heard(now, preferred, sets.all)
        handed[now] = election.to_hand_over(now, sets, group.partitions, [preferred])
    assert (handed[5.0], handed[6.5], handed[7.0]) == (0, 0, group.partitions)

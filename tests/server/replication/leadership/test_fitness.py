"""The ranking of nodes by their faults."""

import random
from collections import Counter

import pytest

from everwrite.server.common.placement.ring import PARTITIONS_MIN, RingNode, initial_ring
from everwrite.server.replication.leadership.election import Election
from everwrite.server.replication.leadership.fitness import Fault, LogLag
from everwrite.server.replication.leadership.replica_sets import ReplicaSets

SETS = ReplicaSets(initial_ring("eu", map(RingNode, "abc"), PARTITIONS_MIN))


def seconds_until_handover(own, other):
    election = Election("a", 1.0, random.Random(0))
    election.faults = Counter(a=own, b=other, c=other)
    for now in (tick / 2 for tick in range(20)):
        election.heard(now, "b", SETS.all)
        if election.to_hand_over(now, SETS, SETS.all, "bc"):
            return now
    return None


@pytest.mark.parametrize(
    ("own", "other", "seconds"),
    [
        (Fault.DISK_FULL, Fault.BEHIND, None),
        (Fault.DISK_FULL, Fault.DISK_FULL, None),
        (Fault.NO_REGION, Fault.DISK_FULL, None),
        (0, Fault.INDEXES, None),
        (Fault.DISK_FULL, Fault.BAD_DISK | Fault.INDEXES, 2.0),
        (Fault.NO_REGION, Fault.NO_WITNESS, 2.0),
        (Fault.CANNOT_COMMIT, 0, 0.0),
        (Fault.STOPPING, Fault.BEHIND, 0.0),
    ],
)
def test_a_leader_hands_over_only_to_a_fitter_node(own, other, seconds):
    assert seconds_until_handover(own, other) == seconds


def test_the_fittest_candidate_stands_first():
    standing = []
    for node in (candidates := SETS.groups[0].candidates):
        election = Election(node, 1.0, random.Random(0))
        election.faults = Counter(dict(zip(candidates, (Fault.BEHIND, Fault.DISK_FULL, Fault.INDEXES), strict=True)))
        for now in (0.0, 0.2):
            election.stand(now, SETS, SETS.all, "abc")
        standing.append(bool(election.standing))
    assert standing == [False, False, True]


@pytest.mark.parametrize(("delay", "is_behind"), [(0, False), (2, False), (8, True)])
def test_a_follower_is_behind_while_it_gets_committed_writes_late(delay, is_behind):
    lag, seen = LogLag(), []
    for tick in range(40):
        lag.update(tick / 2, {7: tick}, {7: tick - delay} if tick > delay else {})
        seen.append(lag.is_behind)
    assert set(seen[10:]) == {is_behind}
    lag.update(20.0, {7: 39}, {7: 39})
    assert not lag.is_behind

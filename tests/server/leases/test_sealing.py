"""A successor waits for committed writes that their leader has lost with its power."""

import pytest

from everwrite.server.leases.ledger import Ledger
from everwrite.server.leases.replica_sets import ReplicaSets
from everwrite.server.leases.sealing import Sealing
from everwrite.server.leases.takeover import Report
from everwrite.server.placement.ring import PARTITIONS_MIN, RingNode, initial_ring

SETS = ReplicaSets(initial_ring("region", [RingNode(name) for name in "abc"], PARTITIONS_MIN, 3))
A, B, C = (store << 16 for store in (1, 2, 3))
CUT = 50


@pytest.fixture(params=["proposed", "chosen"])
def sealing(request):
    """At `c`, after `b` has sealed the tenure of `a` at a position that only `b` has."""
    ledger = Ledger()
    ledger.propose(10, A, "a", None, 0, SETS.all)
    ledger.propose(100, B, "b", next(iter(ledger.tenures)), CUT, SETS.all)
    if request.param == "chosen":
        ledger.choose(next(iter(ledger.tenures)), SETS.all)
    return Sealing(ledger, "c", C)


def proposes(sealing, durable_stores=(1, 2, 3), **positions):
    reports = {node: Report(SETS.all, None, {A: at}) for node, at in positions.items()}
    return sealing.propose(SETS, reports, SETS.all, 150, 200, late=True, durable_stores=durable_stores)


def test_no_tenure_begins_until_the_only_holder_has_passed_the_writes_on(sealing):
    assert not proposes(sealing, a=40, c=40)
    assert (sealing.stranded, sealing.missing) == ({A: CUT}, {})
    assert not proposes(sealing, a=40, b=CUT, c=40)
    assert (sealing.stranded, sealing.missing) == ({}, {A: CUT})
    assert proposes(sealing, a=40, b=CUT, c=CUT)


def test_a_tenure_begins_once_the_holder_is_replaced_by_an_empty_node(sealing):
    assert proposes(sealing, a=40, b=40, c=40)


def test_a_weaker_durability_does_not_wait_for_a_silent_replica(sealing):
    assert proposes(sealing, durable_stores=(), a=40, c=40)

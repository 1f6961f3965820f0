"""A successor waits for committed writes that their leader has lost with its power."""

import pytest

from everwrite.api.database import open_database
from everwrite.server.common.placement.ring import PARTITIONS_MIN, RingNode, initial_ring
from everwrite.server.replication.leadership.ledger import Ledger
from everwrite.server.replication.leadership.positions import Positions
from everwrite.server.replication.leadership.replica_sets import ReplicaSets
from everwrite.server.replication.leadership.sealing import Sealing
from everwrite.server.replication.leadership.takeover import PositionReport

SETS = ReplicaSets(initial_ring("region", [RingNode(name) for name in "abc"], PARTITIONS_MIN, 3))
A, B, C = (store << 16 for store in (1, 2, 3))
CUT = 50


@pytest.fixture(params=["proposed", "chosen"])
def ledger(request):
    """After `b` has sealed the tenure of `a` at a position that only `b` has."""
    ledger = Ledger()
    ledger.propose(10, A, "a", None, 0, SETS.all)
    ledger.propose(100, B, "b", next(iter(ledger.tenures)), CUT, SETS.all)
    if request.param == "chosen":
        ledger.choose(next(iter(ledger.tenures)), SETS.all)
    return ledger


@pytest.fixture
def sealing(ledger):
    return Sealing(ledger, "c", C)


def proposes(sealing, durable_stores=(1, 2, 3), **positions):
    reports = {node: PositionReport(SETS.all, None, {A: at}) for node, at in positions.items()}
    return sealing.propose(SETS, reports, SETS.all, 150, 200, late=True, durable_stores=durable_stores)


def test_no_tenure_begins_until_the_only_holder_has_passed_the_writes_on(sealing):
    assert not proposes(sealing, a=40, c=40)
    assert (sealing.stranded, sealing.missing) == ({A: CUT}, {})
    assert not proposes(sealing, a=40, b=CUT, c=40)
    assert (sealing.stranded, sealing.missing) == ({}, {A: CUT})
    assert proposes(sealing, a=40, b=CUT, c=CUT)


@pytest.mark.parametrize("chosen", [False, True])
def test_after_the_holder_is_replaced_by_an_empty_node_a_majority_elects_again(sealing, ledger, chosen):
    assert proposes(sealing, a=40, b=40, c=40)
    if chosen:
        ledger.choose(next(iter(ledger.tenures)), SETS.all)
        assert {each[:3] for each in ledger.void() if each.origin == A} == {(A, CUT, 100)}
    reports = {node: PositionReport(SETS.all, None, {A: 40}) for node in "ab"}
    assert Sealing(ledger, "a", A).propose(SETS, reports, SETS.all, 250, 300, late=True, durable_stores=(1, 2, 3))


def test_a_weaker_durability_does_not_wait_for_a_silent_replica(sealing):
    assert proposes(sealing, durable_stores=(), a=40, c=40)


def test_a_fill_raises_the_cut_of_its_own_partitions_and_a_key_state_raises_none(tmp_path):
    with open_database(tmp_path) as store:
        Positions(store, "region", dict).note_joined({A: 90})
        Positions(store, "region", dict).note_filled([(A, 70, b""), (A, 80, b"\6")], b"\3")
        restarted = Positions(store, "region", dict)
        reports = {"b": PositionReport(SETS.all, restarted.known(), {A: 40}, restarted.prefixes())}
    reports["c"] = PositionReport(SETS.all, {}, {A: 40})
    ledger = Ledger()
    ledger.propose(10, A, "a", None, 0, SETS.all)
    assert Sealing(ledger, "b", B).propose(SETS, reports, SETS.all, 150, 200, late=True)
    assert {tenure.seals[0].cut: mask for tenure, mask in ledger.tenures.items()} == {70: 1, 80: 2, 40: SETS.all & ~3}

"""A new leader's quorum reads include a replica that has the end of each sealed log."""

from everwrite.server.common.placement.ring import PARTITIONS_MIN, RingNode, initial_ring
from everwrite.server.replication.leadership.replica_sets import ReplicaSets
from everwrite.server.replication.leadership.tails import minority_tails, readers
from everwrite.server.replication.leadership.takeover import PositionReport, Takeover
from everwrite.server.replication.protocol.wire.messages import Seal

NODES = dict(enumerate("xyhpq", 1))
SETS = ReplicaSets(initial_ring("region", [RingNode(name) for name in NODES.values()], PARTITIONS_MIN, 5))
X, CUT = 1 << 16, 50


def asked(alive, nodes=NODES, **positions):
    """Whom `p` asks after the tenure of `x` was sealed."""
    reports = {node: PositionReport(SETS.all, None, {X: at}) for node, at in positions.items()}
    tails = minority_tails(SETS, {Seal(X, 10, CUT, 100): SETS.all}, reports, SETS.all, {X: positions["p"]}, nodes)
    return set(readers(tails, tuple(NODES.values()), alive, 2))


def test_the_only_holder_is_asked_although_a_majority_without_it_is_alive():
    assert asked("qyh", h=CUT, p=40, q=40, y=40) == {"h", "q"}
    assert asked("yh", h=CUT, p=40, q=40, y=40) == {"h", "y"}


def test_nothing_is_read_while_no_holder_answers():
    assert asked("qy", h=CUT, p=40, q=40, y=40) == set()
    assert asked("qy", p=40, q=40, y=40) == set()


def test_any_majority_does_once_the_tail_is_safe():
    everyone = set(NODES.values())
    assert asked("qyh", h=CUT, p=40, q=CUT, y=40) == everyone
    assert asked("qy", p=CUT, q=40, y=40) == everyone
    assert asked("qy", nodes={}, p=40, q=40, y=40) == everyone
    assert asked("xqyh", x=0, h=40, p=40, q=40, y=40) == everyone


def test_partitions_that_serve_keep_their_reports_when_others_are_won():
    takeover, holder, other = (
        Takeover(),
        PositionReport(SETS.all, None, {X: CUT}),
        PositionReport(SETS.all, None, {X: 40}),
    )
    takeover.begin(0b011, 1)
    takeover.count("h", 1, holder)
    takeover.begin(0b110, 2)
    takeover.count("q", 2, other)
    assert takeover.reports_by_election() == [(0b001, {"h": holder, "q": other}), (0b110, {"q": other})]
    assert takeover.reports == {"q": other}
    takeover.keep(0b100)
    assert takeover.reports_by_election() == [(0b100, {"q": other})]


def test_a_cut_that_release_0_3_took_from_a_key_state_does_not_block_reads():
    reports = {node: PositionReport(SETS.all, {X: CUT if node == "h" else 40}, {X: 40}) for node in "yhpq"}
    [tail] = minority_tails(SETS, {Seal(X, 10, CUT, 100): SETS.all}, reports, SETS.all, {X: 40}, NODES)
    assert tail.holders == {"h"}

"""The takeover: a new leader collects its replicas' log positions, and catches up with them.

The previous lease is over before the replicas report, so a majority's positions cover every acknowledged write. A
partition then passes through three states:

    unconfirmed     it serves nothing until a majority has reported and the previous tenure is sealed
    catching up     it serves, but reads each key from a majority first, since the leader's store may lack writes
    caught up       it serves from the leader's store alone
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field

from everwrite.crdt.clock import covers
from everwrite.server.replication.leadership.replica_sets import ReplicaSets, decode_mask, majority
from everwrite.server.replication.protocol.wire.messages import LogPrefixes

__all__ = ["PositionReport", "Takeover", "split_by_position"]

Vector = Mapping[int, int]


@dataclass(slots=True)
class PositionReport:
    """A replica's log positions, from a `LeaseGrant`."""

    # The partitions of which the replica has every write that it acknowledged. Its report counts only for these.
    able: int
    # An upper bound on the writes that it may have acknowledged for a quorum. None while it may still acknowledge
    # leaderless writes, shortly after the region has grown from one node.
    known: Vector | None
    # How far it durably holds each origin's log.
    durable: Vector
    # How far it has every write to some partitions. A bootstrap can bring these ahead of `durable`.
    prefixes: LogPrefixes = field(default_factory=list)
    # A timestamp after the start of its process.
    started: int = 0

    def position(self, origin: int, partitions: int = -1) -> int:
        """The position up to which the replica has every write of `origin` to `partitions`.

        `partitions` must be one group of `split_by_position`.
        """
        reached = [at for each, at, mask in self.prefixes if each == origin and (decode_mask(mask) or -1) & partitions]
        return max([self.durable.get(origin, 0), *reached])


def split_by_position(partitions: int, reports: Iterable[PositionReport], origin: int) -> list[int]:
    """Divide `partitions` into groups in which each report has one position for `origin`."""
    groups = [partitions] if partitions else []
    for mask in {decode_mask(bitmap) for report in reports for each, _, bitmap in report.prefixes if each == origin}:
        groups = [part for group in groups for part in (group & mask, group & ~mask) if part]
    return groups


class Takeover:
    """Tracks the new tenures of this node until they are caught up."""

    def __init__(self) -> None:
        # The partitions that serve nothing yet. Invariant: a subset of `behind`.
        self.unconfirmed = 0
        # The partitions that are unconfirmed or catching up. Invariant: a subset of `Holder.tenure`.
        self.behind = 0
        # Answers to earlier rounds predate the newest tenure, and are ignored.
        self._first_round = 0
        # The reports since the newest tenure began, by node.
        self.reports: dict[str, PositionReport] = {}
        # For each election, its partitions and the reports since it. The last entry has `reports`.
        self._elections: list[tuple[int, dict[str, PositionReport]]] = []
        # The partitions that have passed the first step of `catch_up`, and this node's positions when the last one did.
        self._applied = 0
        self._mark: Vector = {}

    def begin(self, partitions: int, next_round: int) -> None:
        """Start the takeover of `partitions`, in which a tenure has begun.

        Only the answers from `next_round` on count: they are sent after the previous lease has ended.
        """
        self.unconfirmed |= partitions
        self.behind |= partitions
        self._first_round = next_round
        self.reports = {}
        earlier = [(mask & ~partitions, reports) for mask, reports in self.reports_by_election()]
        self._elections = [*earlier, (partitions, self.reports)]
        self._applied = 0

    def keep(self, partitions: int) -> None:
        """Forget the partitions outside this mask, whose tenures have ended."""
        self.unconfirmed &= partitions
        self.behind &= partitions

    def count(self, node: str, number: int, report: PositionReport) -> None:
        """Record the positions with which `node` has answered round `number`."""
        if number < self._first_round:
            return
        before = self.reports.get(node)
        # Keep the first `known` as the target of catching up: one that moved with each answer might never be reached.
        # It moves only when the replica has bootstrapped more partitions, and before the seal, whose cut may include
        # writes that the old leader has delivered since the first answer.
        if before is not None and before.known is not None and not (self.unconfirmed or report.able & ~before.able):
            report.known = before.known
        for _, reports in self._elections:
            reports[node] = report

    def reports_by_election(self) -> list[tuple[int, dict[str, PositionReport]]]:
        """The partitions `behind`, grouped by election, each group with the reports since its own tenure began.

        Partitions that already serve keep their reports when this node wins others, since they cannot wait for new
        ones.
        """
        return [(mask & self.behind, reports) for mask, reports in self._elections if mask & self.behind]

    def confirm(self, sets: ReplicaSets, sealed: int = -1) -> None:
        """Confirm those of the partitions `sealed` for which a majority has reported, so that they serve."""
        reported = majority(sets.writes, dict.fromkeys(self.reports, sets.all), self.unconfirmed & sealed)
        self.unconfirmed &= ~majority(sets.reads, {node: each.able for node, each in self.reports.items()}, reported)

    def catch_up(self, sets: ReplicaSets, applied: Vector, known: Callable[[], Vector], lacking: int = 0) -> None:
        """Remove from `behind` the partitions that are caught up, except those in `lacking`.

        That takes two steps. First this node's `applied` vector covers all that a majority knew. Then a majority
        durably holds what this node knew at that moment, which `known()` returns. Without the second step, the leader
        could show a write that only a minority has.
        """
        reports = self.reports.items()
        covered = {node: each.able for node, each in reports if each.known is not None and covers(applied, each.known)}
        found = majority(sets.reads, covered, self.behind & ~self.unconfirmed & ~lacking)
        if found & ~self._applied:
            self._applied |= found
            self._mark = known()
        holding = {node: sets.all for node, each in reports if covers(each.durable, self._mark)}
        self.behind &= ~majority(sets.writes, holding, self._applied & self.behind)

    def is_replicated(self, sets: ReplicaSets, context: Vector) -> bool:
        """Whether the reports show that a majority durably holds the updates in `context`."""
        holding = {node: sets.all for node, each in self.reports.items() if covers(each.durable, context)}
        return majority(sets.writes, holding, self.behind) == self.behind

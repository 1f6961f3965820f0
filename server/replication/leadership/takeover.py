"""What a new leader must learn before it may answer, and before it may answer from its own store alone."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field

from everwrite.crdt.clock import covers
from everwrite.server.replication.leadership.replica_sets import ReplicaSets, decode_mask, majority
from everwrite.server.replication.protocol.wire.messages import LogPrefixes

__all__ = ["Report", "Takeover", "split_by_position"]

Vector = Mapping[int, int]


@dataclass(slots=True)
class Report:
    """A replica's positions after the lease was won.

    `able`: the partitions for which its answers count. `known`: the newest writes that it may have acknowledged for a
    quorum; None while it may still acknowledge leaderless writes. `committed`: how far it durably holds each log.
    `prefixes`: how far it has all writes to some partitions, which a fill can have brought ahead of the log.
    `started`: a timestamp above the start of its process.
    """

    able: int
    known: Vector | None
    committed: Vector
    prefixes: LogPrefixes = field(default_factory=list)
    started: int = 0

    def position(self, origin: int, partitions: int = -1) -> int:
        """How far the replica has all writes of `origin` to `partitions`, a result of `split_by_position`."""
        reached = [at for each, at, mask in self.prefixes if each == origin and (decode_mask(mask) or -1) & partitions]
        return max([self.committed.get(origin, 0), *reached])


def split_by_position(partitions: int, reports: Iterable[Report], origin: int) -> list[int]:
    """Divide `partitions` into groups in which each report has one position for `origin`."""
    groups = [partitions] if partitions else []
    for mask in {decode_mask(bitmap) for report in reports for each, _, bitmap in report.prefixes if each == origin}:
        groups = [part for group in groups for part in (group & mask, group & ~mask) if part]
    return groups


class Takeover:
    """Tracks new tenures. `unconfirmed` partitions serve nothing yet; those `behind` ask a majority for each key."""

    def __init__(self) -> None:
        self.unconfirmed = self.behind = 0
        self._first_round = 0
        self._reports: dict[str, Report] = {}
        # For each election: its partitions, and the reports since it.
        self._elections: list[tuple[int, dict[str, Report]]] = []
        # The partitions of which this node has all that a majority knew, and its positions when it got there.
        self._applied = 0
        self._mark: Vector = {}

    def begin(self, partitions: int, next_round: int) -> None:
        """A tenure has begun. Only answers to later requests count: by then the previous lease is over."""
        self.unconfirmed |= partitions
        self.behind |= partitions
        self._first_round = next_round
        self._reports = {}
        earlier = [(mask & ~partitions, reports) for mask, reports in self.reports_by_election()]
        self._elections = [*earlier, (partitions, self._reports)]
        self._applied = 0

    def keep(self, partitions: int) -> None:
        """The tenures of all other partitions have ended."""
        self.unconfirmed &= partitions
        self.behind &= partitions

    def count(self, node: str, number: int, report: Report) -> None:
        """Take the positions with which `node` has answered the request `number`."""
        if number < self._first_round:
            return
        before = self._reports.get(node)
        # A target that moved with each answer might never be reached. It moves when the replica has filled more,
        # and until the seal, whose cut may include writes that the old leader has delivered since the first answer.
        if before is not None and before.known is not None and not (self.unconfirmed or report.able & ~before.able):
            report.known = before.known
        for _, reports in self._elections:
            reports[node] = report

    @property
    def reports(self) -> Mapping[str, Report]:
        """The reports since the last tenure began, by node."""
        return self._reports

    def reports_by_election(self) -> list[tuple[int, dict[str, Report]]]:
        """The partitions `behind`, with the reports since their own tenures began.

        Those that already serve cannot wait for new reports when this node wins other partitions.
        """
        return [(mask & self.behind, reports) for mask, reports in self._elections if mask & self.behind]

    def confirm(self, sets: ReplicaSets, sealed: int = -1) -> None:
        """Let those of the partitions `sealed` serve for which a majority has reported."""
        reported = majority(sets.writes, dict.fromkeys(self._reports, sets.all), self.unconfirmed & sealed)
        self.unconfirmed &= ~majority(sets.reads, {node: each.able for node, each in self._reports.items()}, reported)

    def catch_up(self, sets: ReplicaSets, applied: Vector, known: Callable[[], Vector], lacking: int = 0) -> None:
        """End the quorum reads where this node has all that a majority knew, and a majority has all that it had.

        They go on in the partitions `lacking`.
        """
        reports = self._reports.items()
        covered = {node: each.able for node, each in reports if each.known is not None and covers(applied, each.known)}
        found = majority(sets.reads, covered, self.behind & ~self.unconfirmed & ~lacking)
        if found & ~self._applied:
            self._applied |= found
            self._mark = known()
        holding = {node: sets.all for node, each in reports if covers(each.committed, self._mark)}
        self.behind &= ~majority(sets.writes, holding, self._applied & self.behind)

    def is_replicated(self, sets: ReplicaSets, context: Vector) -> bool:
        """Whether the logs have brought these updates to a majority, as far as the reports show."""
        holding = {node: sets.all for node, each in self._reports.items() if covers(each.committed, context)}
        return majority(sets.writes, holding, self.behind) == self.behind

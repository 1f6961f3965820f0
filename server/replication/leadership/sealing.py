"""A new leader's side of the seal: choosing the cut of the previous tenure, and counting acceptances."""

from __future__ import annotations

from collections.abc import Container, Mapping

from everwrite.server.common.placement.ring import quorum_of
from everwrite.server.replication.leadership.ledger import Ledger, cut_bounds
from everwrite.server.replication.leadership.replica_sets import Members, ReplicaSets, decode_mask, majority
from everwrite.server.replication.leadership.takeover import Report, split_by_position
from everwrite.server.replication.protocol.wire.messages import Seal, Tenure, TenureNews, Voters

__all__ = ["Sealing"]


class Sealing:
    """Proposes the tenures of `node`, which writes as `origin`.

    `proposed`: the partitions whose current tenure is in the ledger. `chosen`: those in which a majority has it.
    The last `propose` may have waited for log positions, by origin: `missing` ones, which another replica has
    reported, and `stranded` ones, which only a silent replica can have.
    """

    def __init__(self, ledger: Ledger, node: str, origin: int) -> None:
        self.proposed = self.chosen = 0
        self.missing: dict[int, int] = {}
        self.stranded: dict[int, int] = {}
        self._ledger, self._node, self._origin = ledger, node, origin
        self._accepted: dict[Tenure, dict[str, int]] = {}

    def keep(self, partitions: int) -> None:
        """The tenures of all other partitions have ended."""
        self.proposed &= partitions
        self.chosen &= partitions

    def superseded(self) -> int:
        """The proposed partitions in which another node has a newer tenure."""
        return self.proposed & sum(mask for each, mask in self._ledger.tenures.items() if each.origin != self._origin)

    def propose(
        self,
        sets: ReplicaSets,
        reports: Mapping[str, Report],
        partitions: int,
        floor: int,
        start: int,
        *,
        late: bool,
        durable_stores: Container[int] = (),
    ) -> bool:
        """Begin a tenure at the timestamp `start` wherever the cut can be chosen. Returns whether it has.

        `floor` is above all writes of earlier tenures. `late`: the replicas that are alive have had time to report.
        `durable_stores`: the ids of the replicas' stores, if a crash loses nothing that they have acknowledged.
        """
        before, self.missing, self.stranded = self.proposed, {}, {}
        partitions = majority(sets.writes, dict.fromkeys(reports, sets.all), partitions & ~before)
        known = self._ledger.tenures
        for previous, mask in [*known.items(), (None, ~sum(known.values()))]:
            if not partitions & mask or (previous is not None and previous.start >= start):
                continue
            for members, group in sets.reads.items():
                for part, able in _by_reports(members, reports, partitions & mask & group, previous):
                    cut = self._cut(sets, members, able, previous, part, floor, late=late)
                    if cut is None:
                        continue
                    committed = self._ledger.commit_position(previous.origin, part) if previous else 0
                    cut = min(max(cut, committed), start)
                    waivers = self._check_history(sets, members, able, previous, cut, part, durable_stores)
                    if waivers is not None:
                        self._ledger.propose(start, self._origin, self._node, previous, cut, part, waivers)
                        self._ledger.voters.update([_voters(able, previous, part, start)] if previous else ())
                        self.proposed |= part
        return self.proposed != before

    def count(self, node: str, news: TenureNews) -> None:
        """Take the ledger that `node` has stored."""
        for tenure, bitmap in news.tenures:
            if tenure.origin == self._origin and not tenure.chosen:
                votes = self._accepted.setdefault(tenure, {})
                votes[node] = votes.get(node, 0) | decode_mask(bitmap)

    def choose(self, sets: ReplicaSets, leased: int) -> bool:
        """Choose what a majority has accepted, where the lease is still valid. Returns whether there was any."""
        before = self.chosen
        self._accepted = {each: votes for each, votes in self._accepted.items() if each in self._ledger.tenures}
        for tenure, votes in self._accepted.items():
            if won := majority(sets.writes, votes, self._ledger.tenures[tenure] & self.proposed & leased):
                self._ledger.choose(tenure, won)
                self.chosen |= won
        return self.chosen != before

    def _cut(
        self,
        sets: ReplicaSets,
        members: Members,
        reports: Mapping[str, Report],
        previous: Tenure | None,
        partitions: int,
        floor: int,
        *,
        late: bool,
    ) -> int | None:
        """Where to seal `previous`; None while more reports, or more of its log, have to arrive."""
        if len(reports) < quorum_of(len(members)):
            return None
        if previous is None or not previous.origin:
            return 0
        end = max(floor, previous.start)
        positions = {
            node: min(max(report.position(previous.origin, partitions), previous.start), end)
            for node, report in reports.items()
        }
        needed, held = cut_bounds(members, previous.node, positions)
        # No node relays a dead leader's log in a sharded region. Catching up writes its keys back to a majority.
        unrelayed = late and previous.node not in reports and (sets.ring.sharded or sets.ring.target is not None)
        return needed if held >= needed or unrelayed else None

    def _check_history(
        self,
        sets: ReplicaSets,
        members: Members,
        reports: Mapping[str, Report],
        previous: Tenure | None,
        cut: int,
        partitions: int,
        durable_stores: Container[int],
    ) -> list[Seal] | None:
        """Waivers of the cuts that no replica reaches; None while it waits for one. Updates `missing` and `stranded`.

        The leader of an unsharded region sends writes before its own fsync. After a power loss a single replica may
        have them, so a quorum read can miss them.
        """
        if previous is None or sets.ring.sharded or sets.ring.target is not None:
            return []
        if (own := reports.get(self._node)) is None:
            return None
        earlier = [*previous.seals, *(seal for seal, mask in self._ledger.seals.items() if mask & partitions)]
        found, waivers = True, []
        for seal in (*earlier, newest := Seal(previous.origin, previous.start, cut, 0)):
            best = min(seal.cut, max(report.committed.get(seal.origin, 0) for report in reports.values()))
            if max(seal.start, own.committed.get(seal.origin, 0)) < best:
                self.missing[seal.origin], found = max(best, self.missing.get(seal.origin, 0)), False
            elif max(seal.start, best) < seal.cut and seal is not newest and _waiver(seal) not in earlier:
                if len(reports) == len(members):
                    waivers.append(_waiver(seal))
                elif seal.origin >> 16 in durable_stores:
                    self.stranded[seal.origin], found = seal.cut, False
        return waivers if found else None


def _voters(reports: Mapping[str, Report], previous: Tenure, partitions: int, end: int) -> Voters:
    started = max((report.started for node, report in reports.items() if node != previous.node), default=0)
    author = reports.get(previous.node)
    kept = max(author.position(previous.origin, partitions), previous.start) if author else 0
    return Voters(previous.origin, end, started, kept)


def _waiver(seal: Seal) -> Seal:
    """A copy of `seal` that keeps no writes, and voids the same ones. It records that nobody waits for the cut."""
    return Seal(seal.origin, seal.cut, seal.cut, seal.end)


def _by_reports(
    members: Members, reports: Mapping[str, Report], partitions: int, previous: Tenure | None
) -> list[tuple[int, dict[str, Report]]]:
    """Divide `partitions` by the members whose reports count for them, and by their positions."""
    groups = split_by_position(partitions, reports.values(), previous.origin if previous else 0)
    parts: list[tuple[int, dict[str, Report]]] = [(group, {}) for group in groups]
    for node in members if parts else ():
        if (report := reports.get(node)) is not None:
            counted = [(mask & report.able, {**able, node: report}) for mask, able in parts]
            parts = [each for each in (*counted, *((mask & ~report.able, able) for mask, able in parts)) if each[0]]
    return parts

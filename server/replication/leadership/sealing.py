"""The proposer of seals: a new leader chooses the cut of the previous tenure, and counts the acceptances.

This is one round of Paxos, with the new tenure's start as the ballot. The lease replaces the promise phase: an
acceptance counts only while the lease is valid, so it precedes every report to a later leader.
"""

from collections.abc import Container, Mapping

from everwrite.server.common.placement.ring import quorum_of
from everwrite.server.replication.leadership.ledger import Ledger, cut_and_held_position
from everwrite.server.replication.leadership.replica_sets import Members, ReplicaSets, decode_mask, majority
from everwrite.server.replication.leadership.takeover import PositionReport, split_by_position
from everwrite.server.replication.protocol.wire.messages import Seal, Tenure, TenureNews, Voters

__all__ = ["Sealing"]


class Sealing:
    """Proposes the tenures of `node`, which writes as `origin`."""

    def __init__(self, ledger: Ledger, node: str, origin: int) -> None:
        # The partitions whose current tenure this node has put into the ledger. Invariant: a subset of `Holder.tenure`.
        self.proposed = 0
        # Those in which a majority has accepted it under a valid lease. Invariant: a subset of `proposed`.
        self.chosen = 0
        # The positions, by origin, for which the last `propose` had to wait. Another replica has reported the `missing`
        # ones, so they can be fetched. Only a silent replica can have the `stranded` ones.
        self.missing: dict[int, int] = {}
        self.stranded: dict[int, int] = {}
        # By origin, the cuts that it has not proposed because another region has more.
        self.short_cuts: dict[int, int] = {}
        self._ledger, self._node, self._origin = ledger, node, origin
        # For each open proposal, the partitions in which each node has accepted it.
        self._accepted: dict[Tenure, dict[str, int]] = {}

    def keep(self, partitions: int) -> None:
        """Forget the partitions outside this mask, whose tenures have ended."""
        self.proposed &= partitions
        self.chosen &= partitions

    def superseded(self) -> int:
        """The proposed partitions in which another node has a newer tenure."""
        return self.proposed & sum(mask for each, mask in self._ledger.tenures.items() if each.origin != self._origin)

    def propose(
        self,
        sets: ReplicaSets,
        reports: Mapping[str, PositionReport],
        partitions: int,
        floor: int,
        start: int,
        *,
        late: bool,
        durable_stores: Container[int] = (),
        exported: Mapping[int, int] = {},
    ) -> bool:
        """Propose a tenure in those of `partitions` whose cut can be chosen. Returns whether there are any.

        Args:
            reports: The replicas' positions since the lease was won, by node.
            partitions: The partitions with a valid lease.
            floor: An upper bound on the timestamps of earlier tenures.
            start: The timestamp at which the new tenure begins; above `floor`.
            late: The live replicas have had time to report, so the others are presumed down.
            durable_stores: The ids of the replicas' stores, if a crash loses nothing that they have acknowledged.
            exported: Positions that other regions have, and that the cuts must reach.
        """
        before, self.missing, self.stranded, self.short_cuts = self.proposed, {}, {}, {}
        partitions = majority(sets.writes, dict.fromkeys(reports, sets.all), partitions & ~before)
        known = self._ledger.tenures
        # None stands for the partitions that have never had a tenure.
        for previous, mask in [*known.items(), (None, ~sum(known.values()))]:
            if not partitions & mask or (previous is not None and previous.start >= start):
                continue
            for members, group in sets.reads.items():
                for part, able in _by_reports(members, reports, partitions & mask & group, previous):
                    # After a rollback of all replicas, the floor is too low.
                    needed = exported.get(previous.origin, 0) if previous else 0
                    cut = self._cut(sets, members, able, previous, part, max(floor, needed), late=late)
                    if cut is None:
                        continue
                    committed = self._ledger.commit_position(previous.origin, part) if previous else 0
                    cut = min(max(cut, committed), start)
                    if previous and cut < needed:
                        self.short_cuts[previous.origin] = cut
                        continue
                    waivers = self._check_history(sets, members, able, previous, cut, part, durable_stores)
                    if waivers is not None:
                        self._ledger.propose(start, self._origin, self._node, previous, cut, part, waivers)
                        self._ledger.voters.update([_voters(able, previous, part, start)] if previous else ())
                        self.proposed |= part
        return self.proposed != before

    def count(self, node: str, news: TenureNews) -> None:
        """Count the proposals of this node in `news`, which `node` has stored durably, as its acceptances."""
        for tenure, bitmap in news.tenures:
            if tenure.origin == self._origin and not tenure.chosen:
                votes = self._accepted.setdefault(tenure, {})
                votes[node] = votes.get(node, 0) | decode_mask(bitmap)

    def choose(self, sets: ReplicaSets, leased: int) -> bool:
        """Choose the proposals that a majority has accepted, in the partitions still `leased`. Returns whether any."""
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
        reports: Mapping[str, PositionReport],
        previous: Tenure | None,
        partitions: int,
        floor: int,
        *,
        late: bool,
    ) -> int | None:
        """The cut that seals `previous`: the highest position that may be committed.

        Returns None until a majority has reported, and is known to hold that position. Once `late`, a sharded or
        rebalancing region waives the second condition if the old leader is silent.
        """
        if len(reports) < quorum_of(len(members)):
            return None
        if previous is None or not previous.origin:
            return 0
        end = max(floor, previous.start)
        positions = {
            node: min(max(report.position(previous.origin, partitions), previous.start), end)
            for node, report in reports.items()
        }
        needed, held = cut_and_held_position(members, previous.node, positions)
        # No node relays a dead leader's log in a sharded region. Catching up writes its keys back to a majority.
        unrelayed = late and previous.node not in reports and (sets.ring.sharded or sets.ring.target is not None)
        return needed if held >= needed or unrelayed else None

    def _check_history(
        self,
        sets: ReplicaSets,
        members: Members,
        reports: Mapping[str, PositionReport],
        previous: Tenure | None,
        cut: int,
        partitions: int,
        durable_stores: Container[int],
    ) -> list[Seal] | None:
        """Check that this node's log reaches the new cut and all earlier ones. Updates `missing` and `stranded`.

        The leader of an unsharded region sends writes before its own fsync. After a power loss a single replica may
        have them, so a quorum read could miss them. Returns None while the node has to wait for such writes. Otherwise
        it returns a *waiver* for each earlier cut that no replica reaches, so that later elections do not wait for it.
        """
        if previous is None or sets.ring.sharded or sets.ring.target is not None:
            return []
        if (own := reports.get(self._node)) is None:
            return None
        earlier = [*previous.seals, *(seal for seal, mask in self._ledger.seals.items() if mask & partitions)]
        found, waivers = True, []
        for seal in (*earlier, newest := Seal(previous.origin, previous.start, cut, end=0)):
            best = min(seal.cut, max(report.durable.get(seal.origin, 0) for report in reports.values()))
            if max(seal.start, own.durable.get(seal.origin, 0)) < best:
                self.missing[seal.origin], found = max(best, self.missing.get(seal.origin, 0)), False
            elif max(seal.start, best) < seal.cut and seal is not newest and _waiver(seal) not in earlier:
                if len(reports) == len(members):
                    waivers.append(_waiver(seal))
                elif seal.origin >> 16 in durable_stores:
                    self.stranded[seal.origin], found = seal.cut, False
        return waivers if found else None


def _voters(reports: Mapping[str, PositionReport], previous: Tenure, partitions: int, end: int) -> Voters:
    """The facts about the `reports` that decided the seal of `previous`, for `Ledger.voters`."""
    started = max((report.started for node, report in reports.items() if node != previous.node), default=0)
    author = reports.get(previous.node)
    kept = max(author.position(previous.origin, partitions), previous.start) if author else 0
    return Voters(previous.origin, end, started, kept)


def _waiver(seal: Seal) -> Seal:
    """A copy of `seal` that voids the same writes but keeps none, which records that no leader waits for its cut."""
    return Seal(seal.origin, start=seal.cut, cut=seal.cut, end=seal.end)


def _by_reports(
    members: Members, reports: Mapping[str, PositionReport], partitions: int, previous: Tenure | None
) -> list[tuple[int, dict[str, PositionReport]]]:
    """Split `partitions` into parts in which the same reports count and each has one position, with those reports."""
    groups = split_by_position(partitions, reports.values(), previous.origin if previous else 0)
    parts: list[tuple[int, dict[str, PositionReport]]] = [(group, {}) for group in groups]
    for node in members:
        if (report := reports.get(node)) is not None:
            counted = [(mask & report.able, {**able, node: report}) for mask, able in parts]
            parts = [each for each in (*counted, *((mask & ~report.able, able) for mask, able in parts)) if each[0]]
    return parts

"""The ledger: a node's record of its region's tenures, seals and commit positions.

A leader's write under its lease is *ordered*, and is in one of three states:

    uncommitted     its tenure is not sealed, and it is beyond the leader's known commit position
    committed       it is at or below the commit position, or at or below the cut of its tenure's seal
    void            it is beyond that cut, and every replica rolls it back

A `Tenure` is identified by its `start`, a timestamp above all writes of earlier leaders. A `Seal(origin, start, cut,
end)` closes the tenure that began at `start`: its ordered writes in (start, cut] are committed, and those in (cut, end]
are void. `end` is the successor's start. Both records are defined in protocol/wire/messages.py.

A seal is proposed with the next tenure. It is *chosen*, as in Paxos, once the proposer has seen a majority store it
while its lease was valid. Ledgers merge in any order, by taking the higher value for each partition.
docs/internals/protocols/tenures.md has the rules.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from typing import Final, NamedTuple

from everwrite.server.common.placement.ring import quorum_of
from everwrite.server.replication.leadership.replica_sets import decode_mask, encode_mask
from everwrite.server.replication.protocol.wire.messages import Seal, Tenure, TenureNews, Voters

__all__ = ["ENDLESS", "Ledger", "Writes", "cut_and_held_position", "majority_position", "write_ranges"]

ENDLESS: Final = (1 << 64) - 1  # above every timestamp


class Writes(NamedTuple):
    """A range of ordered writes: those of `origin` to `partitions`, with timestamps in (after, upto]."""

    origin: int
    after: int
    upto: int
    partitions: int


class Ledger:
    """The tenures, seals and commit positions of a region. Each of its dicts maps a value to a mask of partitions."""

    def __init__(self) -> None:
        # The newest known tenure of each partition, proposed or chosen. Invariant: the masks are disjoint, and a
        # partition only ever moves to a tenure with a higher start, or from a proposal to its chosen form.
        # A tenure with origin 0 has no leader and no writes to seal. Earlier releases stored one at a downgrade.
        self.tenures: dict[Tenure, int] = {}
        # The chosen seals. A seal never changes; its mask grows until `forget` drops it.
        self.seals: dict[Seal, int] = {}
        # For each seal, facts about the replicas that decided its cut. `VoidWrites` judges from them whether one lost
        # data. A seal from a `FormerLedger` has none.
        self.voters: set[Voters] = set()
        # By the origin of a leader, its commit positions: while its lease was valid, it saw that a majority of each
        # write set durably had its writes up to there.
        # Invariant: the masks of one origin are disjoint, and a partition's position never decreases.
        self.commits: dict[int, dict[int, int]] = {}
        # `tenures` and `seals` as of the last `take_changes`.
        self._reported: tuple[dict[Tenure, int], dict[Seal, int]] = {}, {}

    def accept(self, tenure: Tenure, partitions: int) -> int:
        """Adopt a tenure in those of `partitions` where it is newer than the known one, and return them."""
        return _raise_to(self.tenures, tenure, partitions)

    def propose(
        self,
        start: int,
        origin: int,
        node: str,
        previous: Tenure | None,
        cut: int,
        partitions: int,
        waivers: Iterable[Seal] = (),
    ) -> None:
        """Begin a tenure at the timestamp `start`, which proposes to seal `previous` at `cut`.

        It also proposes the seals that `previous` still carries, because a majority may have accepted them. `waivers`
        are further seals to propose; see `Sealing._check_history`.
        """
        seals: tuple[Seal, ...] = ()
        if previous is not None and previous.origin:
            seal = Seal(previous.origin, previous.start, cut=max(cut, previous.start), end=start)
            seals = (*previous.seals, *waivers, seal)
        self.accept(Tenure(start, origin, node, chosen=False, seals=seals), partitions)

    def choose(self, tenure: Tenure, partitions: int) -> None:
        """Mark a proposed tenure as chosen in `partitions`, where a majority has accepted it. Its seals take effect."""
        self.accept(Tenure(tenure.start, tenure.origin, tenure.node, chosen=True, seals=()), partitions)
        for seal in tenure.seals:
            self.seals[seal] = self.seals.get(seal, 0) | partitions

    def commit(self, origin: int, timestamp: int, partitions: int) -> int:
        """Raise a leader's commit position. Returns the partitions in which it has risen."""
        return _raise_to(self.commits.setdefault(origin, {}), timestamp, partitions)

    def commit_position(self, origin: int, partitions: int) -> int:
        """The highest known commit position of a leader in any of `partitions`."""
        return max((at for at, mask in self.commits.get(origin, {}).items() if mask & partitions), default=0)

    def merge(self, news: TenureNews, forgotten: int = 0) -> tuple[bool, bool]:
        """Merge another node's tenures and seals, except the seals that end before the timestamp `forgotten`.

        Returns whether anything has changed, and whether a proposal was accepted. An acceptance is a vote, which has to
        be stored durably.
        """
        tenures = [(tenure, decode_mask(bitmap)) for tenure, bitmap in news.tenures]
        seals = [(seal, new) for seal, bitmap in news.seals if (new := decode_mask(bitmap) & ~self.seals.get(seal, 0))]
        self.voters.update(news.voters)
        skipped = [
            *_seal_skipped(self.tenures.items(), self.seals.items(), self._with_voters(seals)),
            *_seal_skipped(tenures, seals, self._with_voters(self.seals.items())),
        ]
        # A voter has forgotten the skipped tenures, so any of their writes may have been acknowledged.
        self.voters.update(Voters(seal.origin, seal.end, seal.end, seal.start) for seal, _ in skipped)
        adopted = [tenure for tenure, mask in tenures if self.accept(tenure, mask)]
        changed = bool(adopted)
        for seal, mask in (*seals, *skipped):
            if seal.end >= forgotten and (new := mask & ~self.seals.get(seal, 0)):
                self.seals[seal], changed = self.seals.get(seal, 0) | new, True
        return changed, any(not tenure.chosen for tenure in adopted)

    def _with_voters(self, seals: Iterable[tuple[Seal, int]]) -> list[tuple[Seal, int]]:
        """Leave out the seals that a copied directory has brought, which may belong to another chain of tenures."""
        decided = {(each.origin, each.end) for each in self.voters}
        return [(seal, mask) for seal, mask in seals if (seal.origin, seal.end) in decided]

    def merge_commits(self, positions: Iterable[tuple[int, int, bytes]]) -> bool:
        """Merge the result of another ledger's `commit_news`. Returns whether any position has risen."""
        return sum(self.commit(origin, timestamp, decode_mask(bitmap)) for origin, timestamp, bitmap in positions) > 0

    def forget(self, before: int) -> None:
        """Drop the seals that end before a timestamp, and the commit positions of sealed tenures."""
        self.seals = {seal: mask for seal, mask in self.seals.items() if seal.end >= before}
        self.voters = {each for each in self.voters if each.end >= before}
        leaders = {origin for origin, _, _ in self.unsealed()}
        self.commits = {origin: positions for origin, positions in self.commits.items() if origin in leaders}

    def news(self, *, durable: bool) -> TenureNews:
        """The tenures and seals as a message."""
        return self._message(self.tenures, self.seals, durable=durable)

    def take_changes(self, *, durable: bool) -> TenureNews:
        """A message with the changes since the last call.

        It repeats all open proposals, since an earlier vote for them may not have been durable.
        """
        (tenures, seals), self._reported = self._reported, (dict(self.tenures), dict(self.seals))
        return self._message(
            {each: mask for each, mask in self.tenures.items() if not each.chosen or mask & ~tenures.get(each, 0)},
            {seal: mask for seal, mask in self.seals.items() if mask != seals.get(seal)},
            durable=durable,
        )

    def _message(self, tenures: Mapping[Tenure, int], seals: Mapping[Seal, int], *, durable: bool) -> TenureNews:
        ends = {seal.end for group in (seals, *(tenure.seals for tenure in tenures)) for seal in group}
        return TenureNews(
            [(tenure, encode_mask(mask)) for tenure, mask in tenures.items()],
            [(seal, encode_mask(mask)) for seal, mask in seals.items()],
            durable,
            sorted(each for each in self.voters if each.end in ends),
        )

    def commit_news(self, only: int | None = None) -> list[tuple[int, int, bytes]]:
        """The commit positions of one origin or of all, as (origin, timestamp, bitmap)."""
        chosen = self.commits.items() if only is None else [(only, self.commits.get(only, {}))]
        return [(origin, at, encode_mask(mask)) for origin, positions in chosen for at, mask in positions.items()]

    def unsealed(self) -> Iterator[tuple[int, int, int]]:
        """(origin, start, partitions) of the tenures without a chosen seal."""
        for tenure, mask in self.tenures.items():
            if tenure.origin:
                yield tenure.origin, tenure.start, mask
            for seal in tenure.seals:
                yield seal.origin, seal.start, mask

    def uncommitted(self) -> list[Writes]:
        """The writes that are not known to be committed or void."""
        found: defaultdict[tuple[int, int], int] = defaultdict(int)
        for origin, start, partitions in self.unsealed():
            rest = partitions
            for position, mask in self.commits.get(origin, {}).items():
                if position > start and mask & rest:
                    found[origin, position] |= mask & rest
                    rest &= ~mask
            if rest:
                found[origin, start] |= rest
        return [Writes(origin, after, ENDLESS, mask) for (origin, after), mask in found.items()]

    def void(self) -> list[Writes]:
        """The writes beyond the cuts of the chosen seals, which never take effect."""
        return [Writes(seal.origin, seal.cut, seal.end, mask) for seal, mask in self.seals.items()]

    def void_beyond(self, known: Iterable[Writes]) -> list[Writes]:
        """The part of `void` that is not in `known`, an earlier result of it or that of another ledger."""
        masks: defaultdict[tuple[int, int, int], int] = defaultdict(int)
        for writes in self.void():
            masks[writes[:3]] |= writes.partitions
        for writes in known:
            masks[writes[:3]] &= ~writes.partitions
        return [Writes(*span, mask) for span, mask in masks.items() if mask]

    def committed_within(self, writes: Writes) -> list[tuple[Writes, int]]:
        """Split newly voided `writes` by the position up to which they had been committed.

        That position is normally `writes.after`, the cut. A higher one shows that the seal has voided committed writes.
        """
        origin, positions = writes.origin, {writes.after: writes.partitions}
        cuts = [(seal.cut, mask) for seal, mask in self.seals.items() if seal.origin == origin]
        for at, mask in (*self.commits.get(origin, {}).items(), *cuts):
            if writes.after < at < writes.upto:
                _raise_to(positions, at, mask & writes.partitions)
        return [(writes._replace(partitions=mask), at) for at, mask in positions.items()]


def write_ranges(writes: Iterable[Writes], bits: int) -> list[tuple[int, int, int, bytes]]:
    """`writes` as the ranges of `OrderedWrites`, with bitmaps of 2 ** `bits` partitions."""
    every, size = (1 << (1 << bits)) - 1, ((1 << bits) + 7) // 8
    return [(origin, after, upto, (mask & every).to_bytes(size, "little")) for origin, after, upto, mask in writes]


def _seal_skipped(
    tenures: Iterable[tuple[Tenure, int]], sealed: Iterable[tuple[Seal, int]], seals: Iterable[tuple[Seal, int]]
) -> Iterator[tuple[Seal, int]]:
    """Seals that void every chosen tenure which one of `seals` has skipped: it began between that seal's start and end.

    Chosen tenures form a chain, so a seal skips one only if a voter has lost data. `tenures` and `sealed` are the
    tenures to check: the unsealed ones, and those that are known by their seals.
    """
    chosen = [(each.origin, each.start, mask) for each, mask in tenures if each.chosen and each.origin]
    chosen += [(each.origin, each.start, mask) for each, mask in sealed if each.cut > each.start]
    for seal, partitions in seals:
        for origin, start, mask in chosen:
            if seal.start < start < seal.end and origin != seal.origin and mask & partitions:
                yield Seal(origin, start, cut=start, end=seal.end), mask & partitions


def majority_position(positions: Iterable[int]) -> int:
    """The highest position that a majority of these replicas has reached."""
    descending = sorted(positions, reverse=True)
    return descending[quorum_of(len(descending)) - 1]


def cut_and_held_position(members: Iterable[str], leader: str, reported: Mapping[str, int]) -> tuple[int, int]:
    """The cut that seals the tenure of `leader`, and the position up to which a majority is known to hold its log.

    `reported` has a majority's positions in that log. The cut is the highest position that may be committed, assuming
    that silent replicas are as far as the best report. The second value only decides whether to wait; in it, a silent
    `leader` counts as holding its own writes.
    """
    names, best = list(members), max(reported.values())
    maybe_committed = majority_position(reported.get(name, best) for name in names)
    held = majority_position(reported.get(name, best if name == leader else 0) for name in names)
    return maybe_committed, held


def _raise_to[Value: (int, Tenure)](values: dict[Value, int], value: Value, partitions: int) -> int:
    """Assign `value` to those of `partitions` that have a lower one or none, and return them. Masks stay disjoint."""
    for other, mask in list(values.items()):
        if other >= value:
            partitions &= ~mask
        elif mask & ~partitions:
            values[other] = mask & ~partitions
        else:
            del values[other]
    if partitions:
        values[value] = values.get(value, 0) | partitions
    return partitions

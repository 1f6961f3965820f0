"""A data node's side of home leases: it renews those of its region, and takes over homes that have failed.

Sans-I/O; docs/internals/protocols/homes.md has the protocol. A takeover has three rounds, each of which needs a
majority of the move's `voters`: a poll, which changes nothing; a candidacy, which collects the cut; the first lease.

Invariant: a lease counts from the sending of its request, and ends before any voter's promise does.
"""

import math
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from msgspec.structs import replace

from everwrite.api.database import Database
from everwrite.crdt.clock import merge
from everwrite.server.replication.protocol.stable_positions import lack_of_writes
from everwrite.server.requests.homes.home_table import HomeTable
from everwrite.server.requests.homes.in_sync import SyncMeter
from everwrite.server.requests.homes.lease_grantor import LEASE_SECONDS, HomeGrantor, HomeLeaseRequest, HomeVote
from everwrite.server.requests.homes.moves import Move, complete

__all__ = ["ROUND_SECONDS", "TICK_SECONDS", "HomeHolder", "Round", "Standing", "with_next_voters"]

# Allows for clocks whose rates differ by 8%.
HELD_SECONDS: Final = 0.9 * LEASE_SECONDS
RENEW_SECONDS: Final = 1.0
TICK_SECONDS: Final = 0.25
CALM_TICK_SECONDS: Final = 1.0
# An isolated home pauses long before its lease ends, since its writes would be set aside. Probes tell it in time.
SILENCE_SECONDS: Final = 1.0
PROBE_SECONDS: Final = 0.5
ROUND_SECONDS: Final = 2.0
# After a partition heals, the home gets this long to renew before others stand for election.
SETTLE_SECONDS: Final = 2.0
# Between the turns of regions, so that they rarely compete.
STAGGER_SECONDS: Final = 0.75
# A home whose cut comes no closer for this long gives up its lease: the only region with those writes may have failed.
STALL_SECONDS: Final = 10.0


class Standing(NamedTuple):
    """A node's chances in an election. `reachable`: the voters that a node reaches, with its own region only if that
    can execute writes.

    `eligible`: its region may become a home. `rank`: its turn among the nodes of its region, from 0.
    """

    reachable: Collection[str]
    eligible: bool = True
    rank: int = 0


@dataclass(slots=True)
class Round:
    """A request for all nodes of `regions`, with the votes so far."""

    sent_at: float
    request: HomeLeaseRequest
    regions: list[str]
    agreed: defaultdict[bytes, set[str]] = field(default_factory=lambda: defaultdict(set))
    applied: dict[int, int] = field(default_factory=dict)

    @property
    def is_probe(self) -> bool:
        """Whether it asks for nothing, so that one node of each region is enough."""
        return not (self.request.wanted or self.request.polled)


class HomeHolder:
    """Keeps `table.leases`, on the table's clock. `timestamp()` gives a new timestamp of the store.

    `changed()` is called after the table has changed, and `elected(move)` after this node has completed a takeover.
    """

    def __init__(
        self,
        store: Database,
        table: HomeTable,
        grantor: HomeGrantor,
        *,
        region: str,
        timestamp: Callable[[], int],
        changed: Callable[[], object],
        elected: Callable[[Move], object],
    ) -> None:
        self._store, self._table, self._grantor, self._region = store, table, grantor, region
        self._timestamp, self._changed, self._elected = timestamp, changed, elected
        self._last = Round(-math.inf, HomeLeaseRequest([], []), [])
        # By prefix: since when a majority is reachable; what its cut lacks, and since when.
        self._quorate_since: dict[bytes, float] = {}
        self._lacks: dict[bytes, tuple[object, float]] = {}
        # By region, when the first of its unanswered rounds was sent.
        self._unanswered: dict[str, float] = {}
        # By region, when it last answered, plus the time for which this node has stalled since.
        self._heard_at: dict[str, float] = {}
        self._ticked_at = self._probed_at = -math.inf
        # While there are `_successors`.
        self._meter: SyncMeter | None = None
        self.tick_seconds = TICK_SECONDS

    def tick(self, now: float, standing: Standing) -> Round | None:
        """The round to send now, if any. Call it again within `tick_seconds`, and after the table has changed."""
        if (stalled := now - self._ticked_at - self.tick_seconds) > 0:
            self._heard_at = {region: min(now, at + stalled) for region, at in self._heard_at.items()}
        self._ticked_at, self.tick_seconds = now, CALM_TICK_SECONDS
        self._review_silence(now)
        request, probed = HomeLeaseRequest([], []), list[Move]()
        self._unanswered = {region: at for region, at in self._unanswered.items() if region in standing.reachable}
        heard = [region for region in standing.reachable if now < self._unanswered.get(region, now) + ROUND_SECONDS]
        for move in self._table.automatic():
            vacant_at = self._grantor.vacant_at(now, move)
            # While another region renews its lease, noticing a majority one calm tick late delays no election.
            if move.region == self._region or vacant_at <= now + CALM_TICK_SECONDS + SETTLE_SECONDS:
                self.tick_seconds = TICK_SECONDS
            if self._region not in standing.reachable or not _is_majority(standing.reachable, move.voters):
                # Renewals that cannot succeed would still keep the voters that they reach from electing another home.
                self._quorate_since.pop(move.prefix, None)
                continue
            settled_at = self._quorate_since.setdefault(move.prefix, now) + SETTLE_SECONDS
            if self._is_own(now, move):
                # A link that only sends looks reachable until its timeout. A request without the move renews nothing.
                (request.wanted if _is_majority(heard, move.voters) else probed).append(move)
            elif self._may_stand(move, standing) and now >= max(vacant_at, settled_at) + self._delay(move, standing):
                request.polled.append(move)
        successors = self._successors()
        self._meter = (self._meter or SyncMeter(now)) if successors else None
        if not (moves := [*request.wanted, *request.polled, *probed]):
            return None
        in_sync = self._meter.report(now, successors) if self._meter else {}
        request = replace(request, region=self._region, in_sync=in_sync)
        is_settled = not probed and request.in_sync.keys() == successors and all(map(self._table.holds_lease, moves))
        interval = RENEW_SECONDS if is_settled else TICK_SECONDS
        if request == self._last.request and now < self._last.sent_at + interval - TICK_SECONDS / 2:
            return self._probe(now)
        self._last = Round(now, request, sorted({region for move in moves for region in move.voters}))
        self._unanswered = dict.fromkeys(self._last.regions, now) | self._unanswered
        if self._meter:
            self._meter.sample(now, self._written())
        return self._last

    def _probe(self, now: float) -> Round | None:
        if now < max(self._last.sent_at, self._probed_at) + PROBE_SECONDS - TICK_SECONDS / 2:
            return None
        self._probed_at = now
        return Round(now, HomeLeaseRequest([], []), [name for name in self._last.regions if name != self._region])

    def _review_silence(self, now: float) -> None:
        heard = {self._region, *(region for region, at in self._heard_at.items() if now < at + SILENCE_SECONDS)}
        own = (move for move in self._table.automatic() if move.region == self._region)
        if (unheard := {move.prefix for move in own if not _is_majority(heard, move.voters)}) != self._table.unheard:
            self._table.unheard = unheard
            self._changed()

    def _successors(self) -> set[str]:
        """The regions that a voter without the keys could elect in place of this one."""
        own = (move for move in self._table.automatic() if move.region == self._region)
        return {region for move in own for region in self._table.measured_regions(move)}

    def _written(self) -> dict[int, int]:
        """This node's positions in those of its region's logs that it can pass on."""
        stores = {self._store.store_id}
        if not self._table.is_sharded(self._region):
            stores.update(self._table.stores_of(self._region))
        return {origin: at for origin, at in self._store.applied.items() if origin >> 16 in stores}

    def receive(self, now: float, sent: Round, region: str, votes: Mapping[str, HomeVote]) -> None:
        """Count the votes of a region, by node. Raises what writing to the store raises."""
        self._unanswered.pop(region, None)
        self._heard_at[region] = now
        if self._table.unheard:
            self._review_silence(now)
        if newer := [move for vote in votes.values() for move in vote.newer]:
            self._table.learn(newer)
            self._changed()
        applied = {node: vote.applied for node, vote in votes.items() if vote.applied and node in vote.members}
        if self._meter and sent.request.wanted and region in self._successors():
            self._meter.confirm(region, self._certain_cut(region, votes))
        if applied and any(move.cut is None for move in sent.request.wanted):
            cut = self._table.cut_from(region, applied, self._region)
            sent.applied = merge(sent.applied, self._table.residency.obtainable(region, cut))
        for move in (*sent.request.wanted, *sent.request.polled):
            if not _region_agrees(votes, move.prefix):
                continue
            agreed = sent.agreed[move.prefix]
            won_before = self._suffice(agreed, move)
            agreed.add(region)
            if not won_before and self._suffice(agreed, move) and self._table.newest(move.prefix) == move:
                self._won(now, sent, move)

    def _certain_cut(self, region: str, votes: Mapping[str, HomeVote]) -> dict[int, int]:
        """The positions that a region would put into its own cut, whichever majority of its nodes voted."""
        applied = {node: vote.applied for node, vote in votes.items() if node in vote.members}
        majority = max((len(vote.members) for vote in votes.values()), default=0) // 2 + 1
        if len(applied) < majority:
            return {}
        if self._table.is_sharded(region):
            return self._table.cut_from(region, applied, region)
        origins = merge({}, *applied.values())
        return {origin: sorted(each.get(origin, 0) for each in applied.values())[-majority] for origin in origins}

    def _suffice(self, agreed: Collection[str], move: Move) -> bool:
        # Other sharded regions add nothing of the former home's log to the cut, so this region has to.
        needs_own = move.cut is None and any(map(self._table.is_sharded, agreed))
        return _is_majority(agreed, move.voters) and (self._region in agreed or not needs_own)

    def _won(self, now: float, sent: Round, move: Move) -> None:
        if move in sent.request.polled:
            if now < sent.sent_at + ROUND_SECONDS:
                candidacy = self._table.begin(move.prefix, self._region, self._timestamp(), fenced=True)
                self._grantor.adopt(replace(candidacy, voters=move.voters))
        elif move.cut is None:
            self._grantor.adopt(completed := complete(move, sent.applied))
            self._elected(completed)
        else:
            lease = move.order, sent.sent_at + HELD_SECONDS
            self._table.leases[move.prefix] = max(lease, self._table.leases.get(move.prefix, lease))
            self._changed()

    def _is_own(self, now: float, move: Move) -> bool:
        if move.region != self._region:
            return False
        if move.cut is None:
            # Only its author completes a candidacy, so that an epoch has one cut.
            return move.by == self._store.store_id
        if (lack := lack_of_writes(self._store, move.cut)) is None:
            return True
        progress = move.order, lack.origin, lack.held
        if move.prefix not in self._lacks or self._lacks[move.prefix][0] != progress:
            self._lacks[move.prefix] = progress, now
        return now < self._lacks[move.prefix][1] + STALL_SECONDS

    def _may_stand(self, move: Move, standing: Standing) -> bool:
        has_stalled = move.acknowledged and move.region == self._region
        if has_stalled and (move.has_witness or self._table.must_be_in_sync(move, move.last_writer, self._region)):
            # Elected by a voter without the keys, it would drop the old home's backlog from the planned move's cut.
            return False
        stores = self._table.may_store(self._region, move.prefix)
        return (
            standing.eligible
            and self._region in move.voters
            and stores
            and not self._table.has_late_writes(move, led=False)
        )

    def _delay(self, move: Move, standing: Standing) -> float:
        # A fenced region may have missed the writes of its successor, so it stands only if no other region does.
        fenced = {fence.region for fence in self._table.open_fences(move) if fence.cut is not None}
        candidates = {*standing.reachable} & {*move.voting_regions}
        turns = sorted(candidates, key=lambda region: (region in fenced, region == move.region, region))
        delay = turns.index(self._region) * STAGGER_SECONDS + min(standing.rank, 2) * TICK_SECONDS
        return delay + (self._region in fenced) * ROUND_SECONDS


def with_next_voters(move: Move, regions: Collection[str], by: int) -> Move:
    """The move that follows `move`, with its voters one step closer to `regions`. `by`: the id of this node's store.

    One voter changes at a time, so old and new majorities intersect. Removals come first, because an expelled region
    only raises the quorum. The epoch rises as little as possible, so that a concurrent candidacy wins.
    """
    voters = {*move.voters}
    voters ^= {min(voters - {*regions} or {*regions} - voters)}
    return replace(move, epoch=move.epoch + 1, by=by, voters=tuple(sorted(voters)))


def _is_majority(present: Collection[str], members: Collection[str]) -> bool:
    return 2 * sum(member in present for member in members) > len(members)


def _region_agrees(votes: Mapping[str, HomeVote], prefix: bytes) -> bool:
    """Whether a majority of a region's data nodes agrees, by every view of them: its ring may be changing."""
    agreeing = {node for node, vote in votes.items() if prefix in vote.granted}
    views = [vote.members for vote in votes.values() if vote.members]
    return bool(views) and all(_is_majority(agreeing, members) for members in views)

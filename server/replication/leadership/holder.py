"""The lease holder: a leader's side of a lease, which counts the grants that it has received.

A node sends its requests in numbered *rounds*. It holds a valid lease on a partition while it has unexpired grants from
itself and from a majority of each of the partition's write sets. The lease is timed from when the request was sent,
whereas a grantor times its promise from when the request arrived, so the lease ends first.

A *tenure* is a period in which no other node can have led a partition. It outlasts a lapse of the lease if a majority
of the grantors have promised the partition to no other node in between.
"""

import math
from dataclasses import dataclass
from functools import lru_cache
from typing import Final

from everwrite.server.common.placement.ring import Ring
from everwrite.server.replication.leadership.replica_sets import Members, ReplicaSets, majority, unanimous

__all__ = ["Holder", "Vote"]

# The holder relies on only this fraction of a grant's duration, so the nodes' clock rates may differ by 8%.
TRUSTED_FRACTION: Final = 0.92


@dataclass(slots=True)
class _Round:
    """A request that was sent, and whose grants can still make the lease valid."""

    # The requested partitions that are still wanted.
    partitions: int
    # When a lease from this round expires.
    until: float
    # The leader's timestamps under that lease stay below this.
    ceiling: int
    # The partitions outside the tenure that this node promised itself before the request left, which makes a single
    # further grant decisive among three replicas. 0 while this node is on probation or in quarantine, or while an
    # earlier ring's write sets still have to grant. A ring change clears it.
    own_promise: int = 0


@dataclass(slots=True)
class Vote:
    """One grantor's latest answer. Its sets of partitions are bit masks.

    The fields up to `forgotten` describe the `LeaseGrant`. `Holder.count` fills in the others.
    """

    # The connection on which the grant arrived. Answers on one connection arrive in order, and none is lost.
    connection: int
    # The partitions that the grantor has promised to this node.
    granted: int
    # Those that were missing from its previous promise to this node, so that another node may have led them.
    fresh: int
    # The grantor started less than one duration ago, and may have forgotten a promise that is still in force. Such a
    # vote counts only if all replicas agree; see `_unanimous`.
    probation: bool
    # `Grantor.floor`: an upper bound on the timestamps of the earlier leaders that the grantor remembers.
    floor: int
    # Replaces the ceilings that the grantor forgot in its restart: the highest that it would have accepted at startup,
    # which is its wall clock then, plus `max_clock_drift_ms` and one duration.
    forgotten: int
    # The partitions that the grantor has promised to this node without a break since a moment at which the lease was
    # valid. A tenure continues while a quorum of votes is unbroken. Invariant: a subset of `granted`.
    unbroken: int = 0
    # The partitions in which this grant and `_Round.own_promise` together were a majority; see `was_decided_by`.
    decisive: int = 0
    # Copied from the round that the grant answers. The vote counts while `now < until`.
    until: float = 0.0
    ceiling: int = 0

    @property
    def bound(self) -> int:
        """An upper bound on the timestamps written under this grantor's earlier promises, remembered or not."""
        return max(self.floor, self.forgotten)


class Holder:
    """Counts the grants of leases of `duration` seconds to `node`.

    Call `follow` with the ring first. Then call `begin_round` for each request and `count` for each answer. `evaluate`
    derives the public attributes from the votes.
    """

    def __init__(self, node: str, duration: float) -> None:
        # The partitions in which this node has a tenure. Their lease may have lapsed.
        self.tenure = 0
        # The partitions with a valid lease. Invariant: a subset of `tenure`.
        self.valid = 0
        # The lease on `valid` expires at `until`, and allows timestamps below `ceiling`. Without one, both are 0.
        self.until = 0.0
        self.ceiling = 0
        # An upper bound on the timestamps of earlier leaders. A new leader serves only once its clock has passed it.
        # It never decreases.
        self.floor = 0
        # The replica sets of the current ring; None before `follow`.
        self.sets: ReplicaSets | None = None
        self._node, self._duration = node, duration
        # Write sets of recent rings that still have to grant, as (until when, members, partitions). Oldest first.
        self._old_sets: list[tuple[float, Members, int]] = []
        # No lease is valid before this time. Set when the previous ring is unknown: after a missed ring, or a start
        # under any ring but the first.
        self._quarantined_until = -math.inf
        self._rounds: dict[int, _Round] = {}  # by number
        # The vote that counts, by grantor. Invariant: a grantor in `_probation_votes` is also here.
        self._votes: dict[str, Vote] = {}
        # The latest votes of restarted grantors whose last vote from before the restart is still valid. That older vote
        # stays in `_votes` until it expires, since a vote on probation would not count.
        self._probation_votes: dict[str, Vote] = {}

    def valid_at(self, now: float, wall_ms: int, ring: Ring | None) -> int:
        """The mask of the partitions with a valid lease at this moment; 0 unless `ring` is the one that was followed.

        The wall clock is checked too: read after `now`, it reveals a pause of the process in between.
        """
        live = now < self.until and wall_ms << 16 < self.ceiling
        return self.valid if live and self.sets is not None and self.sets.ring is ring else 0

    def follow(self, now: float, sets: ReplicaSets) -> None:
        """Switch to the replica sets of a new ring.

        A node that still uses the previous ring may hold a lease from that ring's sets. For one duration, a majority of
        those sets therefore has to grant too.
        """
        before, self.sets = self.sets, sets
        for sent in self._rounds.values():
            sent.own_promise = 0
        for vote in self._votes.values():
            vote.decisive = 0
        if before is not None and sets.ring.epoch == before.ring.epoch + 1:
            for members, partitions in before.writes.items():
                if dropped := partitions & ~sets.writes.get(members, 0):
                    self._old_sets.append((now + self._duration, members, dropped))
        elif sets.ring.epoch > 1:
            # The previous ring's sets are unknown, so wait until every lease from them has expired.
            self._quarantined_until = now + self._duration
            self.keep(0)

    def begin_round(self, now: float, number: int, wanted: int, timestamp: int) -> int:
        """Record a request for `wanted` that is about to be sent at the HLC time `timestamp`. Returns its ceiling."""
        seconds = self._duration * TRUSTED_FRACTION
        self.keep(wanted)
        self._rounds = {each: sent for each, sent in self._rounds.items() if sent.until > now}
        self._rounds[number] = _Round(wanted, now + seconds, timestamp + (int(seconds * 1000) << 16))
        return self._rounds[number].ceiling

    def keep(self, partitions: int) -> None:
        """End the lease and the tenure of all partitions outside this mask.

        Call it before a request releases them: the grantors may then promise them to another node at once.
        """
        self.tenure &= partitions
        self.valid &= partitions
        for sent in self._rounds.values():
            sent.partitions &= partitions
        for vote in (*self._votes.values(), *self._probation_votes.values()):
            vote.granted &= partitions
            vote.unbroken &= partitions

    def requested(self, number: int) -> int:
        """The partitions of round `number` that are still wanted; 0 if the round is too old to count."""
        return self._rounds[number].partitions if number in self._rounds else 0

    def count(self, now: float, node: str, number: int, vote: Vote) -> None:
        """Record the answer of `node` to round `number`. Call `evaluate` afterwards."""
        sent, counted = self._rounds.get(number), self._votes.get(node)
        previous = self._probation_votes.get(node, counted)
        if sent is None:
            # The answer is too late to count, but it may be the only one that reports a break.
            if previous is not None:
                previous.unbroken &= vote.granted & ~vote.fresh
            return
        vote.granted &= sent.partitions
        vote.until, vote.ceiling = sent.until, sent.ceiling

        # This node's own vote is counted before the request leaves.
        ring_has_settled = not self._old_sets and now >= self._quarantined_until
        if node == self._node and not vote.probation and ring_has_settled:
            sent.own_promise = vote.granted & ~self.tenure
        elif sent.own_promise and not vote.probation and self.sets is not None:
            both = {self._node: sent.own_promise, node: vote.granted}
            vote.decisive = majority(self.sets.writes, both, sent.own_promise)

        # After a reconnect the promise counts as broken, since an answer that reported a break may have been lost.
        if previous is not None and previous.connection == vote.connection:
            vote.unbroken = previous.unbroken & vote.granted & ~vote.fresh
        # No other node can have led where the lease is valid now, whatever this grantor promised before.
        if now < self.until:
            vote.unbroken |= vote.granted & self.valid

        self._probation_votes.pop(node, None)
        if vote.probation and counted is not None and not counted.probation and counted.until > now:
            self._probation_votes[node] = vote
        else:
            self._votes[node] = vote

    def evaluate(self, now: float) -> int:
        """Update the public attributes from the unexpired votes. Returns the partitions whose tenure begins."""
        if self._old_sets:
            self._old_sets = [each for each in self._old_sets if each[0] > now]
        for node in list(self._probation_votes):
            if self._votes[node].until <= now:
                self._votes[node] = self._probation_votes.pop(node)
        live = {node: vote for node, vote in self._votes.items() if vote.until > now}
        granted = self._leased(live) if now >= self._quarantined_until else 0
        # A lease continues a tenure only if a quorum has kept its promise without a break.
        continued = self.tenure & self._quorum(live, unbroken=True) if granted else 0
        begun = granted & ~continued
        if begun:
            self.floor = max(self.floor, self._lowest_floor(live, begun))
            for vote in (*self._votes.values(), *self._probation_votes.values()):
                vote.unbroken &= ~begun
        self.valid = granted
        self.tenure |= granted
        for vote in live.values():
            vote.unbroken |= vote.granted & granted
        self.until, self.ceiling = self._extent(live) if granted else (0.0, 0)
        return begun

    def was_decided_by(self, now: float, node: str, partitions: int) -> bool:
        """Whether the last grant of `node` completed the majority for all of `partitions`.

        If so, every earlier lease had ended when that grant was sent. The log positions in it then cover all
        acknowledged writes, which saves the takeover a round trip.
        """
        vote = self._votes.get(node)
        if vote is None or vote.until <= now or node in self._probation_votes:
            return False
        return not partitions & ~(vote.decisive & vote.granted)

    def next_time(self, now: float) -> float | None:
        """When `evaluate` may give another result without a new vote."""
        times = (self.until, self._quarantined_until, *(each[0] for each in self._old_sets[:1]))
        return min((at for at in times if at > now), default=None)

    def _lowest_floor(self, live: dict[str, Vote], partitions: int) -> int:
        """The lowest upper bound on earlier leaders' timestamps in `partitions` that the votes prove.

        Any quorum intersects the quorum of each earlier leader, so its highest bound is safe. Choosing the quorum with
        the lowest bounds shortens the new leader's wait for its clock.
        """
        floors = []
        assert self.sets is not None, "follow comes first"
        if _unanimous(self.sets, {node: vote.granted for node, vote in live.items()}, partitions) == partitions:
            # All replicas have voted, so the previous leader's own floor is among these, and `forgotten` is not needed.
            floors.append(max(vote.floor for vote in live.values()))
        for bound in {vote.bound for vote in live.values()}:
            below = {node: vote for node, vote in live.items() if vote.bound <= bound}
            if not partitions & ~self._quorum(below):
                floors.append(bound)
        return min(floors)

    def _extent(self, live: dict[str, Vote]) -> tuple[float, int]:
        """The expiry and the ceiling of the lease: those of the newest round from which on the votes cover `valid`."""
        for until in sorted({vote.until for vote in live.values()}, reverse=True):
            recent = {node: vote for node, vote in live.items() if vote.until >= until}
            if not self.valid & ~self._leased(recent):
                return until, min(vote.ceiling for vote in recent.values())
        raise AssertionError("the votes that made the lease valid are among them")

    def _leased(self, votes: dict[str, Vote]) -> int:
        """The partitions that a quorum of `votes` has granted, and this node too.

        `_unanimous` relies on every leader having promised the partitions to itself.
        """
        own = votes.get(self._node)
        return own.granted & self._quorum(votes) if own is not None and own.granted else 0

    def _quorum(self, votes: dict[str, Vote], *, unbroken: bool = False) -> int:
        """The partitions that a quorum of `votes` has granted; with `unbroken`, has promised without a break."""
        assert self.sets is not None, "follow comes first"
        ballots = [(node, vote.unbroken if unbroken else vote.granted, vote.probation) for node, vote in votes.items()]
        return _tally(self.sets, tuple(self._old_sets), tuple(ballots))


# Cached, because every renewal counts the same few votes again.
@lru_cache(maxsize=128)
def _tally(
    sets: ReplicaSets, old_sets: tuple[tuple[float, Members, int], ...], ballots: tuple[tuple[str, int, bool], ...]
) -> int:
    """The partitions with a quorum in the current and the old write sets.

    Each ballot is (grantor, granted partitions, whether it is on probation).
    """
    masks = {node: mask for node, mask, _ in ballots}
    trusted = {node: mask for node, mask, probation in ballots if not probation}
    asked = 0
    for each in masks.values():
        asked |= each
    found = majority(sets.writes, trusted, asked)
    for _, members, partitions in old_sets:
        found = majority({members: partitions}, trusted, found)
    return found | _unanimous(sets, masks, asked & ~found)


def _unanimous(sets: ReplicaSets, masks: dict[str, int], partitions: int) -> int:
    """Those of `partitions` that every replica has granted, on probation or not. Applies only to the first ring.

    Under that ring, every earlier leader is one of the replicas. It has either restarted, which ended its lease, or
    still remembers its promise to itself. A new region can thus elect a leader without waiting for probation to end.
    """
    return unanimous(sets.writes, masks, partitions) if sets.ring.epoch == 1 else 0

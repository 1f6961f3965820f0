"""A leader's side of leases: which partitions a majority has granted, until when, and since when without a break.

A *tenure* is a stretch in which no other node can have led a partition. It survives a lapse of the lease if the
grantors have promised the partition to nobody else meanwhile.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from functools import lru_cache
from typing import Final

from everwrite.server.common.placement.ring import Ring
from everwrite.server.replication.leadership.replica_sets import Members, ReplicaSets, majority, unanimous

__all__ = ["Holder", "Vote"]

# The holder relies on this part of a grant's duration, so the monotonic clocks may run at rates 8% apart.
TRUSTED_PART: Final = 0.92


@dataclass(slots=True)
class _Round:
    partitions: int
    until: float
    ceiling: int
    # Vacant partitions that this node promised itself before the request left, under a ring that had settled.
    own: int = 0


@dataclass(slots=True)
class Vote:
    """A grant. `fresh`: what was not promised to this node before. `probation`: the grantor has just started.

    `floor` bounds the timestamps of earlier leaders that the grantor remembers, `forgotten` those of the leaders before
    its start.
    """

    connection: int
    granted: int
    fresh: int
    probation: bool
    floor: int
    forgotten: int
    # Filled in by `Holder`. `steady`: promised without a break since a moment at which the lease was valid.
    steady: int = 0
    decisive: int = 0  # completed a quorum when it was granted, so every earlier lease was over by then
    until: float = 0.0
    ceiling: int = 0

    @property
    def bound(self) -> int:
        """A timestamp above all writes under this grantor's earlier promises."""
        return max(self.floor, self.forgotten)


class Holder:
    """Counts the grants of leases of `duration` seconds to `node`.

    After `evaluate`: `tenure` are the partitions in a tenure, `valid` those of them with a valid lease. That lease ends
    at `until` and allows timestamps below `ceiling`. The leader's timestamps must be above `floor`.
    """

    def __init__(self, node: str, duration: float) -> None:
        self.tenure = self.valid = 0
        self.until = 0.0
        self.ceiling = self.floor = 0
        self._node, self._duration = node, duration
        self.sets: ReplicaSets | None = None
        self._dropped: list[tuple[float, Members, int]] = []  # sets of earlier rings, and until when they count
        self._quarantined_until = -math.inf
        self._rounds: dict[int, _Round] = {}
        self._votes: dict[str, Vote] = {}
        # Of restarted grantors, while the last vote of the earlier process still counts.
        self._standby: dict[str, Vote] = {}

    def valid_at(self, now: float, wall_ms: int, ring: Ring | None) -> int:
        """The partitions with a valid lease under the current `ring`. The wall clock shows a pause since `now`."""
        live = now < self.until and wall_ms << 16 < self.ceiling
        return self.valid if live and self.sets is not None and self.sets.ring is ring else 0

    def follow(self, now: float, sets: ReplicaSets) -> None:
        """Go by another ring. A node that still uses an older one may hold a lease from its sets."""
        before, self.sets = self.sets, sets
        for sent in self._rounds.values():
            sent.own = 0
        for vote in self._votes.values():
            vote.decisive = 0
        if before is not None and sets.ring.epoch == before.ring.epoch + 1:
            for members, partitions in before.writes.items():
                if dropped := partitions & ~sets.writes.get(members, 0):
                    self._dropped.append((now + self._duration, members, dropped))
        elif sets.ring.epoch > 1:
            # The sets of the rings in between are unknown.
            self._quarantined_until = now + self._duration
            self.keep(0)

    def begin_round(self, now: float, number: int, wanted: int, timestamp: int) -> int:
        """Note a request that is about to be sent, at the HLC time `timestamp`. Returns its ceiling."""
        seconds = self._duration * TRUSTED_PART
        self.keep(wanted)
        self._rounds = {each: sent for each, sent in self._rounds.items() if sent.until > now}
        self._rounds[number] = _Round(wanted, now + seconds, timestamp + (int(seconds * 1000) << 16))
        return self._rounds[number].ceiling

    def keep(self, partitions: int) -> None:
        """Stop counting on all other partitions. This must precede their release."""
        self.tenure &= partitions
        self.valid &= partitions
        for sent in self._rounds.values():
            sent.partitions &= partitions
        for vote in (*self._votes.values(), *self._standby.values()):
            vote.granted &= partitions
            vote.steady &= partitions

    def requested(self, number: int) -> int:
        """What the request `number` asked for and is still wanted; nothing once an answer would be too late."""
        return self._rounds[number].partitions if number in self._rounds else 0

    def count(self, now: float, node: str, number: int, vote: Vote) -> None:
        """Take the answer of `node` to the request `number`. Call `evaluate` afterwards."""
        sent, counted = self._rounds.get(number), self._votes.get(node)
        before = self._standby.get(node, counted)
        if sent is None:
            # Too late to count, but it may be the only answer that tells of a break.
            if before is not None:
                before.steady &= vote.granted & ~vote.fresh
            return
        vote.granted &= sent.partitions
        vote.until, vote.ceiling = sent.until, sent.ceiling
        if node == self._node and not (vote.probation or self._dropped) and now >= self._quarantined_until:
            sent.own = vote.granted & ~self.tenure
        elif sent.own and not vote.probation and self.sets is not None:
            vote.decisive = majority(self.sets.writes, {self._node: sent.own, node: vote.granted}, sent.own)
        # On a new connection an answer that told of a break may have been lost.
        if before is not None and before.connection == vote.connection:
            vote.steady = before.steady & vote.granted & ~vote.fresh
        if now < self.until:
            vote.steady |= vote.granted & self.valid
        self._standby.pop(node, None)
        waits = vote.probation and counted is not None and not counted.probation and counted.until > now
        (self._standby if waits else self._votes)[node] = vote

    def evaluate(self, now: float) -> int:
        """Bring the attributes up to date. Returns the partitions whose tenure has just begun."""
        if self._dropped:
            self._dropped = [each for each in self._dropped if each[0] > now]
        for node in [node for node in self._standby if self._votes[node].until <= now] if self._standby else ():
            self._votes[node] = self._standby.pop(node)
        live = {node: vote for node, vote in self._votes.items() if vote.until > now}
        granted = self._leased(live) if now >= self._quarantined_until else 0
        begun = granted and granted & ~(self.tenure & self._quorum(live, steady=True))
        if begun:
            self.floor = max(self.floor, self._lowest_floor(live, begun))
            for vote in (*self._votes.values(), *self._standby.values()):
                vote.steady &= ~begun
        self.valid = granted
        self.tenure |= granted
        for vote in live.values():
            vote.steady |= vote.granted & granted
        self.until, self.ceiling = self._extent(live) if granted else (0.0, 0)
        return begun

    def was_decided_by(self, now: float, node: str, partitions: int) -> bool:
        """Whether no earlier lease on `partitions` was valid when `node` sent its last grant, nor has been since."""
        vote = self._votes.get(node)
        if vote is None or vote.until <= now or node in self._standby:
            return False
        return not partitions & ~(vote.decisive & vote.granted)

    def next_time(self, now: float) -> float | None:
        """When `evaluate` may give another result without a new vote."""
        times = (self.until, self._quarantined_until, *(each[0] for each in self._dropped[:1]))
        return min((at for at in times if at > now), default=None)

    def _lowest_floor(self, live: dict[str, Vote], partitions: int) -> int:
        """Any quorum meets that of each earlier leader, so the one with the lowest floors will do."""
        floors = []
        assert self.sets is not None, "follow comes first"
        if _unanimous(self.sets, {node: vote.granted for node, vote in live.items()}, partitions) == partitions:
            floors.append(max(vote.floor for vote in live.values()))
        for bound in {vote.bound for vote in live.values()}:
            below = {node: vote for node, vote in live.items() if vote.bound <= bound}
            if not partitions & ~self._quorum(below):
                floors.append(bound)
        return min(floors)

    def _extent(self, live: dict[str, Vote]) -> tuple[float, int]:
        """The end and the ceiling of the newest round that covers all of `valid`."""
        for until in sorted({vote.until for vote in live.values()}, reverse=True):
            recent = {node: vote for node, vote in live.items() if vote.until >= until}
            if not self.valid & ~self._leased(recent):
                return until, min(vote.ceiling for vote in recent.values())
        raise AssertionError("the votes that made the lease valid are among them")

    def _leased(self, votes: dict[str, Vote]) -> int:
        """What a quorum has granted, this node included: `_unanimous` relies on each leader's promise to itself."""
        own = votes.get(self._node)
        return own.granted & self._quorum(votes) if own is not None and own.granted else 0

    def _quorum(self, votes: dict[str, Vote], *, steady: bool = False) -> int:
        """What a quorum of `votes` has granted, or with `steady` has promised without a break."""
        assert self.sets is not None, "follow comes first"
        ballots = [(node, vote.steady if steady else vote.granted, vote.probation) for node, vote in votes.items()]
        return _tally(self.sets, tuple(self._dropped), tuple(ballots))


# Every renewal counts the same few votes again.
@lru_cache(maxsize=128)
def _tally(
    sets: ReplicaSets, dropped: tuple[tuple[float, Members, int], ...], ballots: tuple[tuple[str, int, bool], ...]
) -> int:
    """The partitions with a quorum. `ballots`: each grantor, its partitions, and whether it is on probation."""
    masks = {node: mask for node, mask, _ in ballots}
    trusted = {node: mask for node, mask, probation in ballots if not probation}
    asked = 0
    for each in masks.values():
        asked |= each
    found = majority(sets.writes, trusted, asked)
    for _, members, partitions in dropped:
        found = majority({members: partitions}, trusted, found)
    return found | _unanimous(sets, masks, asked & ~found)


def _unanimous(sets: ReplicaSets, masks: dict[str, int], partitions: int) -> int:
    """Under the first ring any earlier leader is a replica, so forgotten promises are harmless if all agree."""
    return unanimous(sets.writes, masks, partitions) if sets.ring.epoch == 1 else 0

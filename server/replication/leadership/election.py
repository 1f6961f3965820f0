"""The election policy: when a node stands as a candidate, withdraws, and hands leadership over.

All nodes derive the same order of candidates for each replica set, by fitness and then by `CandidateOrder`. They stand
one after the other in that order, so that votes rarely split. This affects only liveness: safety rests on the grants.
"""

import math
import random
from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Final

from everwrite.server.replication.leadership.fitness import Fault
from everwrite.server.replication.leadership.replica_sets import CandidateOrder, Members, ReplicaSets, majority

__all__ = ["Election"]

# In units of the lease duration.
STAGGER: Final = 0.125  # the delay between candidates, in their order of preference
HANDOVER_STAGGER: Final = 0.375  # the same after a handover, which a slow successor would otherwise cause again
BACK_OFF: Final = (0.125, 0.375)  # how long a contested candidate persists, and then pauses
PATIENCE: Final = 2.0  # how long an uncontested candidate persists, and a leader whose lease has lapsed
STABLE: Final = 4.0  # how long the preferred node must be healthy before it gets leadership back
PROVEN: Final = 2.0  # how long a node must be fitter before it replaces a leader that can still serve
SETTLE: Final = 2.0  # how long after an election a leader stays, so that no request waits for two takeovers


@dataclass(slots=True)
class _Eligible:
    """The partitions that another node last reported as able to lead, and its faults then."""

    partitions: int
    faults: int
    since: float  # it has reported the same without a gap since this time
    heard_at: float  # of the last report, which is stale after one lease duration


class Election:
    """The election policy of `node`, for leases of `duration` seconds.

    Stalls of an event loop excuse at most `busy_timeout` seconds of a lapse of the lease. In all methods, `alive` are
    the other nodes that can take part in a quorum.
    """

    def __init__(self, node: str, duration: float, rng: random.Random, busy_timeout: float = 0.0) -> None:
        # The partitions in which this node is a candidate. Its lease requests ask for them.
        self.standing = 0
        self.faults: Counter[str] = Counter()  # by node, including this one; see fitness.py
        self._node, self._duration, self._rng, self._busy_timeout = node, duration, rng, busy_timeout
        self._eligible: dict[str, _Eligible] = {}  # by node
        # For each group with vacant partitions, the time from which this node waits its turn. In the future after a
        # withdrawal.
        self._vacant_since: dict[CandidateOrder, float] = {}
        # For each group in which this node stands, when it withdraws.
        self._give_up_at: dict[CandidateOrder, float] = {}
        # When this node's next turn to stand comes; infinite if it awaits none.
        self._stand_at = math.inf
        # The vacant partitions that were handed over. They use `HANDOVER_STAGGER`.
        self._released = 0
        # The partitions of each leader during a ring change; otherwise empty.
        self._incumbents: Mapping[str, int] = {}
        self._won_at = -math.inf  # when this node last began a tenure
        self._lapsed_at = math.inf  # since when its lease has lapsed; infinite while it has not
        self._stalled_at = -math.inf  # when it or a grantor was last stalled

    def heard(self, now: float, node: str, eligible: int) -> None:
        """Record that `node` is able to lead the partitions `eligible`."""
        before, faults = self._eligible.get(node), self.faults[node]
        is_recent = before is not None and now - before.heard_at < self._duration
        if before is not None and is_recent and (before.partitions, before.faults) == (eligible, faults):
            before.heard_at = now
        else:
            self._eligible[node] = _Eligible(eligible, faults, now, now)

    def note_leaders(self, sets: ReplicaSets, leaders: Mapping[str, int]) -> None:
        """Record the partitions that each node leads, this one included.

        During a ring change, partitions enter a replica set a few at a time. The set's current leader is then the
        preferred candidate for them.
        """
        self._incumbents = leaders if sets.ring.target is not None else {}

    def won(self, now: float) -> None:
        """Record that this node has begun a tenure."""
        self._won_at = now

    def released(self, partitions: int) -> None:
        """Record that a leader has handed these partitions over, so that a preferred candidate is known to be alive."""
        self._released |= partitions

    def rival(self, now: float, sets: ReplicaSets, node: str, partitions: int) -> None:
        """Withdraw where `node` requests the same `partitions` and is preferred: two candidates split the vote."""
        for group in sets.groups:
            contended = group.partitions & partitions & self.standing
            if contended and self._node in group.candidates and node in self._ahead(group):
                self._withdraw(group, now)

    def contested(self, now: float, partitions: int) -> None:
        """Give up soon on `partitions`, which a grantor has refused: a split vote lasts until one withdraws."""
        for group, at in self._give_up_at.items():
            if group.partitions & partitions & self.standing:
                self._give_up_at[group] = min(at, now + self._back_off())

    def quorate(self, sets: ReplicaSets, partitions: int, alive: Collection[str]) -> int:
        """Those of `partitions` in which this node reaches a majority of the replicas.

        A candidacy in the others could not win, and would tie up the promises of the reachable replicas.
        """
        return partitions and majority(sets.reads, dict.fromkeys((self._node, *alive), sets.all), partitions)

    def stand(self, now: float, sets: ReplicaSets, vacant: int, alive: Collection[str]) -> None:
        """Update `standing`, given the `vacant` partitions: those without a leader that this node is able to lead."""
        self._stand_at = math.inf
        vacant = self.quorate(sets, vacant, alive)
        self.standing &= vacant
        self._released &= vacant
        if not vacant:
            self._vacant_since, self._give_up_at = {}, {}
            return
        groups = [group for group in sets.groups if group.partitions & vacant]
        self._vacant_since = {group: self._vacant_since.get(group, now) for group in groups}
        self._give_up_at = {
            group: self._give_up_at.get(group, now + PATIENCE * self._duration)
            for group in groups
            if group.partitions & self.standing
        }
        for group in groups:
            if now >= self._give_up_at.get(group, math.inf):
                self._withdraw(group, now)
            # The number of live candidates whose turn comes first.
            rank = sum(node in alive and not self._declines(now, node, group) for node in self._ahead(group))
            rank += self.faults[self._node] > 0  # faults are news, which others may not have yet
            stagger = HANDOVER_STAGGER if group.partitions & self._released else STAGGER
            at = self._vacant_since[group] + rank * stagger * self._duration
            if at <= now:
                self.standing |= group.partitions & vacant
                self._give_up_at.setdefault(group, now + PATIENCE * self._duration)
            else:
                self._stand_at = min(self._stand_at, at)

    def abandoned(self, now: float, sets: ReplicaSets, lapsed: int, alive: Collection[str]) -> int:
        """Those of the partitions with a `lapsed` lease whose tenure this node should give up.

        A leader keeps requesting the lease for `PATIENCE` durations. If it hears no majority and no recent stall
        explains that, it gives up at once: its requests may still arrive, and would block an election.
        """
        self._lapsed_at = min(self._lapsed_at, now) if lapsed else math.inf
        stalled_at = min(self._stalled_at, self._lapsed_at + self._busy_timeout)
        if now >= max(self._lapsed_at, stalled_at) + PATIENCE * self._duration:
            return lapsed
        return lapsed & ~self.quorate(sets, lapsed, alive) if now >= stalled_at + self._duration else 0

    def excuse_lapse(self, now: float) -> None:
        """Record that this node or a grantor was stalled until `now`, so that a lapse of the lease counts from then."""
        self._stalled_at = now

    def to_hand_over(self, now: float, sets: ReplicaSets, led: int, alive: Collection[str]) -> int:
        """Those of the partitions `led` that this node should hand over to a fitter candidate.

        An equally fit one that is preferred gets them in two cases: the replica set has two leaders, or the region is
        sharded and the load should be spread again.
        """
        found, own = 0, self.faults[self._node]
        rebalances = now >= self._won_at + SETTLE * self._duration and sets.ring.target is None and len(sets.groups) > 1
        for group in sets.groups:
            partitions = group.partitions & led
            divided = partitions != group.partitions  # this node leads only a part of the replica set
            if not partitions or not (own or divided or rebalances):
                continue
            for node in self._ahead(group):
                if self.faults[node] < own:
                    stable = PROVEN if own < Fault.DECLINES else 0.0
                elif divided or rebalances:
                    stable = 0.0 if divided else STABLE
                else:
                    continue
                if node in alive and self._accepts(now, node, partitions, stable * self._duration):
                    found |= partitions
        return found

    def next_time(self) -> float:
        """When `stand` has to be called again; infinite if never."""
        return min((self._stand_at, *self._give_up_at.values()))

    def _ahead(self, group: CandidateOrder) -> Members:
        """The candidates that are preferred to this node."""
        candidates, led, faults = group.candidates, self._incumbents, self.faults
        if led or faults:
            shares = {node: (led.get(node, 0) & group.partitions).bit_count() for node in candidates}
            candidates = tuple(sorted(candidates, key=lambda node: (faults[node], -shares[node])))
        return candidates[: candidates.index(self._node)]

    def _withdraw(self, group: CandidateOrder, now: float) -> None:
        self.standing &= ~group.partitions
        self._vacant_since[group] = now + self._back_off()
        self._give_up_at.pop(group, None)

    def _back_off(self) -> float:
        return self._duration * self._rng.uniform(*BACK_OFF)

    def _declines(self, now: float, node: str, group: CandidateOrder) -> bool:
        """Whether `node` has recently reported that it will lead none of the group's partitions."""
        known = self._eligible.get(node)
        return known is not None and now - known.heard_at < self._duration and not known.partitions & group.partitions

    def _accepts(self, now: float, node: str, partitions: int, stable: float) -> bool:
        """Whether `node` has been ready to lead all of `partitions` for at least `stable` seconds."""
        known = self._eligible.get(node)
        return (
            known is not None
            and now - known.heard_at < self._duration
            and not partitions & ~known.partitions
            and known.faults == self.faults[node]
            and now - known.since >= stable
        )

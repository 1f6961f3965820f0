"""When a node stands for election, and when it hands leadership over. Safety does not depend on any of it."""

from __future__ import annotations

import math
import random
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Final

from everwrite.server.replication.leadership.replica_sets import Group, Members, ReplicaSets, majority

__all__ = ["Election"]

# In units of the lease duration.
STAGGER: Final = 0.125  # between candidates, in their order of preference
HANDOVER_STAGGER: Final = 0.375  # the same after a handover, which a slow successor would otherwise cause again
BACK_OFF: Final = (0.125, 0.375)  # how long a contested candidate persists, and then pauses
PATIENCE: Final = 2.0  # of an uncontested candidate, and of a leader whose lease has lapsed
STABLE: Final = 4.0  # how long the preferred node must be healthy before it gets leadership back
SETTLE: Final = 2.0  # how long after an election a leader stays, so that no request waits for two takeovers


@dataclass(slots=True)
class _Eligible:
    partitions: int
    since: float
    heard_at: float


class Election:
    """The election policy of `node`, for leases of `duration` seconds. `standing`: the partitions that it runs for.

    Stalls excuse at most `busy_timeout` seconds of a lapse of its lease.
    """

    def __init__(self, node: str, duration: float, rng: random.Random, busy_timeout: float = 0.0) -> None:
        self.standing = 0
        self._node = node
        self._duration = duration
        self._rng = rng
        self._eligible: dict[str, _Eligible] = {}
        self._vacant_since: dict[Group, float] = {}
        self._give_up_at: dict[Group, float] = {}
        self._released = 0
        self._won_at = -math.inf
        self._incumbents: Mapping[str, int] = {}
        self._stand_at = self._lapsed_at = math.inf
        self._busy_timeout, self._stalled_at = busy_timeout, -math.inf

    def heard(self, now: float, node: str, eligible: int) -> None:
        """`node` is able and willing to lead these partitions."""
        before = self._eligible.get(node)
        if before is not None and before.partitions == eligible and now - before.heard_at < self._duration:
            before.heard_at = now
        else:
            self._eligible[node] = _Eligible(eligible, now, now)

    def note_leaders(self, sets: ReplicaSets, leaders: Mapping[str, int]) -> None:
        """`leaders` has the partitions that each node leads, this one included.

        During a ring change partitions enter a replica set a few at a time. They go to the leader that it has.
        """
        self._incumbents = leaders if sets.ring.target is not None else {}

    def won(self, now: float) -> None:
        """This node has begun a tenure."""
        self._won_at = now

    def released(self, partitions: int) -> None:
        """Their leader has handed these partitions over, so the preferred candidate is known to be alive."""
        self._released |= partitions

    def rival(self, now: float, sets: ReplicaSets, node: str, partitions: int, *, willing: bool) -> None:
        """`node` asks for `partitions`. Two candidates split the vote, so only the preferred one goes on."""
        for group in sets.groups if partitions & self.standing else ():
            contended = group.partitions & partitions & self.standing
            if contended and self._node in group.candidates and node in self._ahead(group, willing=willing):
                self._withdraw(group, now)

    def contested(self, now: float, partitions: int) -> None:
        """A grantor has promised `partitions` to another node. Both may lack a majority until one gives up."""
        for group, at in self._give_up_at.items() if partitions & self.standing else ():
            if group.partitions & partitions & self.standing:
                self._give_up_at[group] = min(at, now + self._back_off())

    def quorate(self, sets: ReplicaSets, partitions: int, alive: Collection[str]) -> int:
        """Those of `partitions` in which this node hears a majority. In others it would only hold their promises."""
        return partitions and majority(sets.reads, dict.fromkeys((self._node, *alive), sets.all), partitions)

    def stand(self, now: float, sets: ReplicaSets, vacant: int, alive: Collection[str], *, willing: bool) -> None:
        """Update `standing`. `vacant`: the partitions without a leader that this node is able to lead."""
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
            ahead = self._ahead(group, willing=willing)
            rank = sum(node in alive and not self._declines(now, node, group) for node in ahead) + (not willing)
            stagger = HANDOVER_STAGGER if group.partitions & self._released else STAGGER
            at = self._vacant_since[group] + rank * stagger * self._duration
            if at <= now:
                self.standing |= group.partitions & vacant
                self._give_up_at.setdefault(group, now + PATIENCE * self._duration)
            else:
                self._stand_at = min(self._stand_at, at)

    def abandoned(self, now: float, sets: ReplicaSets, lapsed: int, alive: Collection[str]) -> int:
        """Those of the tenures with a `lapsed` lease that this node should stop renewing.

        A leader that hears no majority steps down at once: its requests may still arrive, and block an election.
        """
        self._lapsed_at = min(self._lapsed_at, now) if lapsed else math.inf
        stalled_at = min(self._stalled_at, self._lapsed_at + self._busy_timeout)
        if now >= max(self._lapsed_at, stalled_at) + PATIENCE * self._duration:
            return lapsed
        return lapsed & ~self.quorate(sets, lapsed, alive) if now >= stalled_at + self._duration else 0

    def excuse_lapse(self, now: float) -> None:
        """This node or a grantor could not take part in renewals until `now`, so a lapse counts from then."""
        self._stalled_at = now

    def to_hand_over(self, now: float, sets: ReplicaSets, led: int, alive: Collection[str], *, willing: bool) -> int:
        """Those of the partitions `led` that another node should lead.

        A leader stays while it is willing. Only a sharded region moves leadership back, to spread the load, and any
        region does so to reunite a replica set that has two leaders.
        """
        found, settled = 0, now >= self._won_at + SETTLE * self._duration
        for group in sets.groups if led else ():
            partitions = group.partitions & led
            if not partitions:
                continue
            divided = partitions != group.partitions
            if not willing:
                ahead, stable = group.candidates, 0.0
            elif divided or (settled and sets.ring.target is None and len(sets.groups) > 1):
                ahead, stable = self._ahead(group, willing=True), 0.0 if divided else STABLE * self._duration
            else:
                continue
            if any(node in alive and self._accepts(now, node, partitions, stable) for node in ahead):
                found |= partitions
        return found

    def next_time(self) -> float:
        """When `stand` has something to do; infinite if never."""
        return min((self._stand_at, *self._give_up_at.values()))

    def _ahead(self, group: Group, *, willing: bool) -> Members:
        candidates, led = group.candidates, self._incumbents
        if led:
            candidates = tuple(sorted(candidates, key=lambda node: -(led.get(node, 0) & group.partitions).bit_count()))
        return candidates[: candidates.index(self._node)] if willing else candidates

    def _withdraw(self, group: Group, now: float) -> None:
        self.standing &= ~group.partitions
        self._vacant_since[group] = now + self._back_off()
        self._give_up_at.pop(group, None)

    def _back_off(self) -> float:
        return self._duration * self._rng.uniform(*BACK_OFF)

    def _declines(self, now: float, node: str, group: Group) -> bool:
        known = self._eligible.get(node)
        return known is not None and now - known.heard_at < self._duration and not known.partitions & group.partitions

    def _accepts(self, now: float, node: str, partitions: int, stable: float) -> bool:
        known = self._eligible.get(node)
        return (
            known is not None
            and now - known.heard_at < self._duration
            and not partitions & ~known.partitions
            and now - known.since >= stable
        )

"""Filling partitions from their current replicas: the scheduler's most urgent caller. Sans-I/O.

Once every stream carries a partition, the node receives all later writes to it. Earlier ones are at or below a0, its
applied vector of that moment. It reconciles the partition thoroughly with `len(current) - quorum + 1` current replicas
that have adopted the ring and applied a0. Every quorum includes one of them, so the node then has every acknowledged
write and delete.

A replica that is itself unfilled counts only when all replicas were asked. Two replicas that are cut off from each
other never reach a0 in each other's log. After a refusal such a replica is asked without the origins that it lacks, and
counts only for the writes of the other nodes.

The replicas do not follow the log of a node outside of the ring, such as one that waits to join, although this node may
be configured to. Such a node takes no writes, so its log is not required once its last ones have timed out.

States are copied ahead of their transactions' logs, and a partition waits for those once, after its copy. The logs lag
while each change of a missing key costs a round trip, so a wait before each message would grow with every job.
"""

import math
from collections.abc import Callable, Collection, Iterable, Mapping, Set
from dataclasses import dataclass, field, replace
from typing import Any, Final

from everwrite.api.database import Database
from everwrite.api.reconciled import Reconciled
from everwrite.server.common.placement.ring import Assignment, Ring, quorum_of
from everwrite.server.replication.protocol.identity.expulsions import nodes_out
from everwrite.server.replication.protocol.reports import origin_names
from everwrite.server.replication.protocol.ring.membership import Membership, NodeState
from everwrite.server.replication.replicator.repair.fill_horizon import FillHorizon
from everwrite.server.replication.replicator.repair.scheduler import REPEAT_SECONDS, Job, connected_peers

__all__ = ["Fills"]

# How late a busy node may time a write out.
LATE_SECONDS: Final = 0.5
LOG_POLL_SECONDS: Final = 0.1


@dataclass(frozen=True, slots=True)
class _Source:
    """A replica that was reconciled with: whether it had filled and verified the partition, and the nodes in whose
    logs it had not reached a0."""

    filled: bool
    verified: bool
    behind: frozenset[str]


@dataclass(slots=True, eq=False)
class _Fill:
    """The progress of one partition.

    `after` is a0, or None until every stream carries the partition, which was at `opened_at`. `reached_at` says, for
    the origins of the region's other stores, by when the applied vector had reached a0. `repeat_at` has the
    replicas of which a fence has refused a state, and when to ask them again: None until `Fills.due` tells the time.
    `awaited` is None until the copy has ended, and then has the positions of its transactions.
    """

    assignment: Assignment
    after: Mapping[int, int] | None = None
    opened_at: float = 0.0
    reached_at: Mapping[int, float] = field(default_factory=dict)
    sources: dict[str, _Source] = field(default_factory=dict)
    repeat_at: dict[str, float | None] = field(default_factory=dict)
    awaited: frozenset[tuple[int, int]] | None = None

    def is_complete(self, own: str, gone: Collection[str]) -> bool:
        """Whether every acknowledged write is here. `gone`: expelled nodes, which are not asked."""
        others = set(self.assignment.current) - {own}
        filled = [source for name, source in self.sources.items() if name in others and source.filled]
        needed = self.needed(own)
        if self.after is None or (len(filled) < needed and not others - {*gone} <= self.sources.keys()):
            return False
        # A source has all of its own writes.
        behind = {name for source in filled for name in source.behind} - self.sources.keys()
        return all(sum(name not in source.behind for source in filled) >= needed for name in behind)

    def candidates(self, own: str) -> list[str]:
        """The replicas that may still contribute."""
        done = {name for name, each in self.sources.items() if each.filled and each.behind <= self.sources.keys()}
        return sorted(set(self.assignment.current) - {own} - done)

    def needed(self, own: str) -> int:
        """The number of filled replicas to reconcile with."""
        current = self.assignment.current
        return min(len(current) - quorum_of(len(current)) + 1, len(set(current) - {own}))


class Fills:
    """The partitions that this node holds but has not filled.

    `request_timeout`: the seconds for which a write waits for its quorum.
    """

    def __init__(self, store: Database, membership: Membership, horizon: FillHorizon, request_timeout: float) -> None:
        self._store = store
        self._membership = membership
        self._own = membership.identity
        self._peers = membership.peers
        self._horizon = horizon
        self._write_seconds = request_timeout + LATE_SECONDS
        self._fills: dict[int, _Fill] = {}
        self._refused: set[str] = set()  # replicas whose job has failed, perhaps because they had not reached a0
        # By origin: the position at the last opening, and the first opening that found it there.
        self._positions: dict[int, tuple[int, float]] = {}
        self._first_opened_at = math.inf
        self._outside_since: dict[str, float] = {}  # since when a neighbour has known that it is not in the ring
        self._waits_until = math.inf

    def __bool__(self) -> bool:
        return bool(self._fills)

    @property
    def partitions(self) -> Set[int]:
        """The unfilled partitions."""
        return self._fills.keys()

    def status(self, busy: Collection[int]) -> list[dict[str, Any]]:
        """For each partition, its sources so far and the nodes that it waits for."""
        own, unconfirmed = self._own.node, self._unconfirmed()
        names, applied = origin_names(self._store), self._store.applied

        def waits_for(fill: _Fill) -> list[str]:
            if fill.awaited is not None:
                return sorted({"/".join(names[o]) for o, at in fill.awaited if o in names and applied.get(o, 0) < at})
            return unconfirmed if fill.after is None else fill.candidates(own)

        return [
            {
                "partition": partition,
                "filled_from": sorted(fill.sources),
                "needed": fill.needed(own),
                "waits_for": waits_for(fill),
                "under_way": partition in busy,
            }
            for partition, fill in sorted(self._fills.items())
        ]

    def follow(self, ring: Ring, partitions: Iterable[int]) -> None:
        """Fill exactly `partitions` by a new ring. Progress is kept where the step and its replicas are the same."""
        before, self._fills = self._fills, {}
        self._refused.clear()
        self._outside_since = {name: at for name, at in self._outside_since.items() if name not in ring.nodes}
        for partition in partitions:
            assignment, fill = ring.assignments[partition], before.get(partition)
            if (
                fill is None
                or fill.assignment.current != assignment.current
                or fill.assignment.since < assignment.since
            ):
                fill = _Fill(assignment)
            fill.assignment = assignment
            self._fills[partition] = fill

    def open(self, now: float) -> bool:
        """Take a0 for the new fills once every stream carries them; returns whether it did."""
        opening = [fill for fill in self._fills.values() if fill.after is None]
        if not opening or self._unconfirmed():
            return False
        after = dict(self._store.applied)
        foreign = {origin: stamp for origin, stamp in after.items() if origin >> 16 != self._store.store_id}
        # Followers of this node's log must learn that it lacks the partitions' earlier changes.
        self._store.note_gap(foreign)
        remote = {origin for origin, (region, _) in origin_names(self._store).items() if region != self._own.region}
        for origin in foreign.keys() - remote:
            if origin not in self._positions or self._positions[origin][0] != after[origin]:
                self._positions[origin] = after[origin], now
        self._first_opened_at = min(self._first_opened_at, now)
        reached_at = {origin: at for origin, (_, at) in self._positions.items()}
        for fill in opening:
            fill.after, fill.opened_at, fill.reached_at = after, now, reached_at
        return True

    def complete(
        self, now: float, ahead: Mapping[int, int], admits: Callable[[float, Mapping[int, int]], bool]
    ) -> list[int]:
        """The partitions that have every acknowledged write by now, and need not wait for a log.

        `ahead`: the transaction positions of the copied states. `admits`: see `StateGate.admits`.
        """
        gone = nodes_out(self._store, self._own.region, self._neighbours()) if self._fills else ()
        for fill in self._fills.values():
            if fill.awaited is None and fill.is_complete(self._own.node, gone):
                fill.awaited = frozenset(ahead.items())
        awaited = {fill.awaited for fill in self._fills.values() if fill.awaited is not None}
        reached = {positions for positions in awaited if admits(now, dict(positions))}
        if reached != awaited:
            self._waits_until = min(self._waits_until, now + LOG_POLL_SECONDS)
        return [partition for partition, fill in self._fills.items() if fill.awaited in reached]

    def gained(self, partitions: Iterable[int]) -> set[int]:
        """Those of `partitions` that a ring change gives to this node. It refills the others after a loss."""
        return {each for each in partitions if self._own.node not in self._fills[each].assignment.current}

    def with_verified_source(self, partitions: Iterable[int]) -> set[int]:
        """Those of `partitions` that were copied from a replica that had filled and verified them."""
        return {each for each in partitions if any(source.verified for source in self._fills[each].sources.values())}

    def remove(self, partitions: Iterable[int]) -> None:
        """Forget partitions that the store has marked as filled."""
        for partition in partitions:
            del self._fills[partition]

    def next_time(self) -> float | None:
        """When a fill that waits for writes to time out, for a log or for its repetition, becomes due."""
        return self._waits_until if self._waits_until < math.inf else None

    def tick(self, now: float) -> bool:
        """Whether `next_time` has come."""
        if now < self._waits_until:
            return False
        self._waits_until = math.inf
        return True

    # -- as a caller of the scheduler -------------------------------------------------------------

    def due(self, now: float, name: str) -> Set[int]:
        """The partitions that a reconciliation with this replica would advance."""
        state = self._membership.states.get(name)
        if state is None or not self._fills:
            return set()
        ring = self._membership.ring
        absent = set(ring.data_nodes() if ring else ()) - connected_peers(self._membership).keys() - {self._own.node}
        due, settled_at = set(), self._outsiders_end_at(now)
        for partition, fill in self._fills.items():
            if not self._contributes(name, state, partition, fill):
                continue
            ready_at = self._writes_end_at(name, fill) if absent or name in self._refused else now
            if (repeat_at := fill.repeat_at.get(name, now)) is None:
                repeat_at = fill.repeat_at[name] = now + REPEAT_SECONDS
            ready_at = max(ready_at, settled_at, repeat_at)
            if ready_at <= now:
                due.add(partition)
            else:
                self._waits_until = min(self._waits_until, ready_at)
        return due

    def job(self, name: str, partitions: frozenset[int]) -> Job:
        """A thorough reconciliation, once the replica has reached a0."""
        ring, state = self._membership.ring, self._membership.states[name]
        assert ring is not None, "a fill without a ring"
        fills = {partition: self._fills[partition] for partition in partitions}
        behind = frozenset[str]().union(*(self._behind(name, fill) for fill in fills.values()))
        after = self._required(fills.values(), behind)
        # A node outside of the ring has no writes in flight any more: see `_writes_end_at`.
        verified, lagging = state.filled - state.unverified, behind.intersection(ring.nodes)
        sources = {p: _Source(p in state.filled, p in verified, lagging) for p in partitions}

        def done(result: Reconciled) -> None:
            for partition, fill in fills.items():
                if partition not in result.refused:
                    fill.sources[name] = sources[partition]
                elif self._has_quorum(partition, fill):
                    fill.repeat_at[name] = None
                else:
                    # The repair of a tainted state needs a quorum, which must not be waiting for this fill.
                    fill.sources[name] = replace(sources[partition], verified=False)

        def failed() -> None:
            if after and partitions <= self._fills.keys():
                self._refused.add(name)

        on_horizon = self._horizon.raise_to
        return Job(on_done=done, on_failure=failed, on_horizon=on_horizon, after=after, thorough=True, ahead=True)

    def _has_quorum(self, partition: int, fill: _Fill) -> bool:
        """Whether the connected replicas that have filled a partition are a quorum."""
        current, states = fill.assignment.current, self._membership.states
        others = states.keys() & self._neighbours().values() & {*current}
        return sum(partition in states[other].filled for other in others) >= quorum_of(len(current))

    def _contributes(self, name: str, state: NodeState, partition: int, fill: _Fill) -> bool:
        own, current = self._own.node, fill.assignment.current
        if fill.after is None or fill.awaited is not None or name not in current or state.epoch < fill.assignment.since:
            return False
        if partition in state.filled:
            source = fill.sources.get(name)
            if source is None or not source.filled:
                return True
            return bool(source.behind.difference(self._behind(name, fill), fill.sources))
        # When too few replicas are filled, all of them together have what is left.
        states = self._membership.states
        filled = sum(other in states and partition in states[other].filled for other in current if other != own)
        return name not in fill.sources and filled < fill.needed(own)

    def _writes_end_at(self, name: str, fill: _Fill) -> float:
        """When the writes at or below a0 that the replica is not required to have are acknowledged or timed out.

        Such a write may count an acknowledgement of this node, whose stream skipped it. It began before this node's
        position passed it, so a node that has been dead for a while delays only the first fill of this process.
        """
        if name in self._refused:
            return fill.opened_at + self._write_seconds
        required = self._neighbours()
        unrequired = [at for origin, at in fill.reached_at.items() if origin not in required]
        return max([self._first_opened_at, *unrequired]) + self._write_seconds

    def _outsiders_end_at(self, now: float) -> float:
        """When the writes that neighbours outside of the ring took as members are acknowledged or timed out."""
        ring, states = self._membership.ring, self._membership.states
        for name in self._neighbours().values():
            if ring is not None and name not in ring.nodes and name in states and states[name].epoch == ring.epoch:
                self._outside_since.setdefault(name, now)
        return max(self._outside_since.values(), default=-math.inf) + self._write_seconds

    def _required(self, fills: Iterable[_Fill], behind: frozenset[str]) -> dict[int, int]:
        """The vector that a source must have applied: a0 in the logs of other regions, and in those of the connected
        neighbours except `behind` and those outside of the ring."""
        near = {origin: name for origin, name in self._neighbours().items() if name not in self._outside_since}
        far = {p.origin >> 16 for p in self._peers if p.region != self._own.region and p.origin is not None}
        after: dict[int, int] = {}
        for fill in fills:
            for origin, timestamp in (fill.after or {}).items():
                if (origin in near and near[origin] not in behind) or origin >> 16 in far:
                    after[origin] = max(after.get(origin, 0), timestamp)
        return after

    def _behind(self, name: str, fill: _Fill) -> frozenset[str]:
        """The neighbours in whose logs a replica that has refused a job has still not reached a0."""
        if name not in self._refused:
            return frozenset()
        acked, near = connected_peers(self._membership)[name].acked, self._neighbours()
        lacking = {near[o] for o, stamp in (fill.after or {}).items() if o in near and acked.get(o, 0) < stamp}
        return frozenset(lacking - {name})

    def _neighbours(self) -> dict[int, str]:
        """The connected nodes of the region, by their current origins."""
        linked = (p for p in self._peers if p.region == self._own.region and p.receiver is not None)
        return {peer.origin: str(peer.node) for peer in linked if peer.origin is not None}

    def _unconfirmed(self) -> list[str]:
        """The peers whose streams do not yet carry all partitions of this node."""
        wanted = self._membership.wanted()
        return sorted(str(p) for p in self._peers if p.receiver is not None and not p.receiver.carries(wanted))

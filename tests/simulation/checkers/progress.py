"""The liveness check of every run: a connected majority commits within a bound, whatever happens to the other nodes.

It only observes, and draws no random numbers. Whether nodes are connected is read from the simulated network.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterable, Sequence
from itertools import combinations
from typing import TYPE_CHECKING, Final, NamedTuple

from everwrite.server.common.placement.region_paths import MESH
from everwrite.server.common.placement.ring import Ring, quorum_of
from everwrite.server.replication.leadership.ledger import majority_position

if TYPE_CHECKING:
    from tests.simulation.harness.node import Node
    from tests.simulation.harness.scenario import Scenario

POLL_SECONDS: Final = 0.25
# A dead connection is noticed after 6 s, and a dial and an election follow.
BOUND_SECONDS: Final = 10.0

WriteSets = tuple[tuple[str, ...], ...]  # of a partition: two while it moves


class Stalled(AssertionError):
    """Nodes that could have committed have not."""


class _Sample(NamedTuple):
    timestamp: int  # of the node's newest write
    at: float
    leading: int


class ProgressWatch:
    """Raises `Stalled` from an event of the scenario's world. For nodes that have been undisturbed for `bound` seconds:

    - With leases, a majority of a partition's replicas has had a leader whose writes were acknowledged by a majority.
    - Without, the writes of each node in such a majority were.
    - Two such regions have each other's writes. Where hubs relay them, all regions have to be undisturbed.
    """

    def __init__(self, scenario: Scenario, bound: float) -> None:
        self._scenario, self._world, self._bound = scenario, scenario.world, bound
        self._samples: dict[Node, list[_Sample]] = {}  # of its current process
        self._conditions: dict[Node, object] = {}
        self._disturbed_at = defaultdict[object, float](float)  # by node, and by set of two nodes
        self._committed_at = defaultdict[tuple[str, int], float](float)  # by region and partition
        self._sets_seen_at = defaultdict[tuple[str, int], dict[WriteSets, float]](dict)  # likewise
        self._write_sets: dict[str, tuple[Ring, dict[WriteSets, list[int]]]] = {}
        self._world.after(POLL_SECONDS, self._poll)

    @property
    def _nodes(self) -> list[Node]:
        """With those of other regions, which some modes keep apart."""
        return list(dict.fromkeys([*self._scenario.nodes, *self._scenario.nodes[0].peers]))

    def _poll(self) -> None:
        self._world.after(POLL_SECONDS, self._poll)
        self._sample()
        regions = defaultdict[str, list["Node"]](list)
        for node in self._nodes:
            regions[node.identity.region].append(node)
        members = {name: self._check_region(name, nodes) for name, nodes in regions.items()}
        if self._world.now > self._bound:
            self._check_between_regions(members)

    def _sample(self) -> None:
        now = self._world.now
        for pair in self._scenario.network.impaired():
            self._disturbed_at[pair] = now
        for node in self._nodes:
            condition = node.life, node.skew_ms
            if condition != self._conditions.get(node) or not node.is_sound:
                self._conditions[node], self._disturbed_at[node], self._samples[node] = condition, now, []
            if node.awake:
                sample = _Sample(node.store.last_timestamp, now, node.replicator.leases.shown.leading)
                self._samples[node].append(sample)

    def _check_region(self, region: str, nodes: list[Node]) -> list[Node]:
        """Returns the region's data nodes."""
        rings = [ring for node in nodes if node.up and (ring := node.replicator.membership.ring) is not None]
        if len(nodes) == 1 or not rings:
            return nodes
        ring = max(rings, key=lambda each: each.epoch)
        leased = any(node.up and node.replicator.leases.shown.leased for node in nodes)
        for sets, partitions in self._sets_of(region, ring).items():
            replicas = [node for node in nodes if any(node.identity.node in each for each in sets)]
            for node in (each for each in replicas if each.awake):
                sample = self._newest_within(node, _acknowledged(node, sets))
                for partition in partitions if leased else ():
                    if sample.leading >> partition & 1:
                        self._committed_at[region, partition] = max(self._committed_at[region, partition], sample.at)
                if not leased and self._is_overdue(sample.at) and (calm := self._majority(sets, replicas, node)):
                    raise Stalled(self._text(f"no majority has acknowledged the writes of {node}", calm))
            for partition in partitions if leased else ():
                seen_at = self._sets_seen_at[region, partition]
                seen_at[sets] = self._world.now
                # Nodes that have only just become a majority, by a ring change, have had no time to commit.
                recent = tuple(each for old, at in seen_at.items() if not self._is_overdue(at) for each in old)
                if self._is_overdue(self._committed_at[region, partition]) and (calm := self._majority(recent, nodes)):
                    raise Stalled(self._text(f"no leader has committed in partition {partition}", calm))
        members = [node for node in nodes if node.identity.node in ring.data_nodes()]
        alarmed = [node for node in members if node.awake and node.replicator.leases.stalled]
        if alarmed and self._is_undisturbed(members):
            since = min(self._committed_at[region, partition] for partition in range(ring.partitions))
            assert self._world.now - since > self._bound / 2, f"{alarmed} report a stall, though the region commits"
        return members

    def _check_between_regions(self, members: dict[str, list[Node]]) -> None:
        everyone = [node for nodes in members.values() for node in nodes]
        is_mesh = all(node.topology == MESH for node in everyone)
        for here, there in combinations(members.values(), 2):
            if not self._is_undisturbed(calm := [*here, *there] if is_mesh else everyone):
                continue
            for writers, readers in ((here, there), (there, here)):
                for node in writers:
                    position = max(each.store.applied.get(node.store.origin, 0) for each in readers)
                    if self._is_overdue(self._newest_within(node, position).at):
                        raise Stalled(self._text(f"the writes of {node} have not reached {readers}", calm))

    def _sets_of(self, region: str, ring: Ring) -> dict[WriteSets, list[int]]:
        if region not in self._write_sets or self._write_sets[region][0].epoch != ring.epoch:
            grouped = defaultdict[WriteSets, list[int]](list)
            for partition in range(ring.partitions):
                grouped[tuple(tuple(sorted(each)) for each in ring.write_sets(partition))].append(partition)
            self._write_sets[region] = ring, grouped
        return self._write_sets[region][1]

    def _newest_within(self, node: Node, position: int) -> _Sample:
        """The last sample at which the node had written nothing beyond `position`."""
        samples = self._samples[node]
        count = bisect_right(samples, position, key=lambda sample: sample.timestamp)
        return samples[count - 1] if count else samples[0]._replace(leading=0)

    def _majority(self, sets: WriteSets, replicas: list[Node], including: Node | None = None) -> Sequence[Node]:
        """Undisturbed nodes that are a majority of each set; empty if there are none."""
        for size in range(1, len(replicas) + 1):
            for group in combinations(replicas, size):
                names = {node.identity.node for node in group}
                is_quorum = all(len(names.intersection(each)) >= quorum_of(len(each)) for each in sets)
                if is_quorum and including in (None, *group) and self._is_undisturbed(group):
                    return group
        return ()

    def _is_undisturbed(self, nodes: Sequence[Node]) -> bool:
        parts: Iterable[object] = (*nodes, *map(frozenset, combinations(nodes, 2)))
        return all(self._is_overdue(self._disturbed_at[each]) for each in parts)

    def _is_overdue(self, since: float) -> bool:
        return self._world.now - since > self._bound

    def _text(self, what: str, calm: Sequence[Node]) -> str:
        return f"at {self._world.now:.2f} {what} for {self._bound:g} s, though {list(calm)} are connected"


def _acknowledged(node: Node, sets: WriteSets) -> int:
    """The position of its log that the node knows to be on a majority of each set."""
    positions = {peer.node: peer.acked.get(node.store.origin, 0) for peer in node.replicator.membership.members()}
    positions[node.identity.node] = node.store.last_timestamp
    return min(majority_position(positions.get(name, 0) for name in each) for each in sets)

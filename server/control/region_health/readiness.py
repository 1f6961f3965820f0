"""The part of a node's readiness that depends on its replicas: whether it can read every partition."""

from collections import Counter
from collections.abc import Iterator, Set
from typing import TYPE_CHECKING

from everwrite.errors import Unavailable
from everwrite.server.common.placement.ring import Ring
from everwrite.server.common.settings.consistency import Level
from everwrite.server.requests.quorum.global_quorum import GlobalQuorum

if TYPE_CHECKING:
    from everwrite.server.replication.protocol.ring.membership import Membership
    from everwrite.server.requests.quorum.coordinator import Coordination

__all__ = ["ReplicaCheck"]


class ReplicaCheck:
    """Checks that the node can read every partition at `level`, its default consistency level."""

    def __init__(self, coordination: Coordination, membership: Membership, across: GlobalQuorum, level: Level) -> None:
        self._across = across
        self._coordination = coordination
        self._membership = membership
        self._level = level
        self._counted: Ring | None = None
        self._read_sets = Counter[frozenset[str]]()

    def __call__(self) -> Iterator[str]:
        """The reasons why it cannot."""
        ring, region = self._membership.ring, self._coordination.region
        if ring is None:
            yield "the node has not received the ring of its region yet"
            if lost := self._membership.lost:
                yield (
                    f"its data was placed by ring {lost.epoch}, but the ring file is missing: start a node "
                    "of the region that has it, or run `everwrite ring recover`"
                )
            return
        if region.recovering:
            yield "the node is catching up with its region"
        alive = {name for name, living in zip(region.members, region.alive, strict=True) if living}
        level = self._level.within_region
        if short := self._short_sets(ring, alive):
            absent = ", ".join(sorted(frozenset[str]().union(*short) - alive))
            yield (
                f"{sum(short.values())} of {ring.partitions} partitions have too few replicas for {level.name} "
                f"(down or catching up: {absent})"
            )
        if self._level.of_regions:
            try:
                self._across.admit()
            except Unavailable:
                yield f"too few regions are reachable for {self._level.name}"

    def is_quorum(self, neighbours: Set[str]) -> bool:
        """Whether this node and these others are enough replicas of every partition."""
        ring = self._membership.ring
        return ring is not None and not self._short_sets(ring, {self._membership.identity.node, *neighbours})

    def _short_sets(self, ring: Ring, alive: Set[str]) -> dict[frozenset[str], int]:
        return {
            replicas: count
            for replicas, count in self._partitions_by_read_set(ring).items()
            if len(replicas & alive) < self._level.within_region.required(len(replicas))
        }

    def _partitions_by_read_set(self, ring: Ring) -> Counter[frozenset[str]]:
        if ring is not self._counted:
            self._counted = ring
            self._read_sets = Counter(frozenset(ring.read_set(partition)) for partition in range(ring.partitions))
        return self._read_sets

"""A node's view of its region's leaders, for operators and clients."""

from collections.abc import Mapping
from dataclasses import dataclass, field

from everwrite.server.replication.protocol.effects import LeadersChanged

__all__ = ["Leadership"]


@dataclass(frozen=True, slots=True)
class Leadership:
    """A snapshot of what `node` knows about its region's leaders."""

    node: str
    partitions: int = 0  # their number in the region
    shown: LeadersChanged = field(default_factory=LeadersChanged)  # the last one that `Leases` emitted
    counters: Mapping[str, int] = field(default_factory=dict)  # `Leases.statistics`
    stores: Mapping[str, int] = field(default_factory=dict)  # the store id of each node of the region, this one too

    @property
    def active(self) -> bool:
        """Whether the region uses leases. If not, it has no leaders and needs none."""
        return self.shown.leased

    @property
    def leaders(self) -> dict[str, int]:
        """The partitions of each known leader, as bit masks; this node included."""
        own = {self.node: self.shown.leading} if self.shown.leading else {}
        return dict(self.shown.leaders) | own

    @property
    def sole_leader(self) -> str | None:
        """The node that leads all partitions, if one does."""
        return next((node for node, mask in self.leaders.items() if mask.bit_count() == self.partitions), None)

    @property
    def without_leader(self) -> int:
        """The number of partitions whose leader this node can reach neither directly nor through another node."""
        led = sum(mask.bit_count() for mask in (*self.leaders.values(), *dict(self.shown.relays).values()))
        return self.partitions - led if self.active else 0

    def statistics(self) -> dict[str, int]:
        """Counters and gauges by name."""
        return {**self.counters, "partitions_without_leader": self.without_leader}

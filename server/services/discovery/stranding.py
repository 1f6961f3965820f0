"""Decides whether a node is stranded: on the minority side of what may be a partition. Sans-I/O."""

import math
from collections.abc import Iterable
from typing import Final

from everwrite.server.common.placement.ring import Ring
from everwrite.server.replication.protocol.effects import LeadersChanged

__all__ = ["Persisting", "is_cut_off"]

# After a longer gap between two observations the node was paused, and its view is out of date.
PAUSE_SECONDS: Final = 0.9


def is_cut_off(ring: Ring, node: str, shown: LeadersChanged, neighbours: Iterable[str]) -> bool:
    """Whether each of the node's partitions has no known leader, and a majority outside of its living `neighbours`.

    That is never so for the voters of an election. For a node without data, all partitions count.
    """
    led, living = shown.valid, {node, *neighbours}
    for _, mask in (*shown.leaders, *shown.relays):
        led |= mask

    def is_lost(partition: int) -> bool:
        replicas = set(ring.read_set(partition))
        return not led >> partition & 1 and 2 * len(replicas - living) > len(replicas)

    return shown.leased and all(map(is_lost, ring.holdings(node) or range(ring.partitions)))


class Persisting:
    """Debounces a condition: it counts once it has been observed for `seconds` without a pause."""

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self._due = math.inf
        self._observed = -math.inf

    def observe(self, holds: bool, now: float) -> bool:
        """Record whether the condition holds at `now`, in seconds, and return whether it counts."""
        if not holds:
            self._due = math.inf
        elif self._due == math.inf or self._observed < min(self._due, now - PAUSE_SECONDS):
            self._due = now + self._seconds
        self._observed = now
        return now >= self._due

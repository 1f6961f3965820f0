"""Decides when the nodes of a new region begin with replica groups or spares. Sans-I/O.

A node with an empty directory cannot tell whether its region is new, or already runs on the first ring of an earlier
release. So it has no ring until a peer sends one, or until all of the region's data nodes turn out to be waiting too.
Other regions may remember a first ring of this one, so they get time to send it. If they are cut off for longer, the
new ring *supersedes* the one that they remember: it is founded only when no data node is left that uses the other.
"""

from collections.abc import Collection, Iterable
from typing import Final

from everwrite.server.common.placement.ring import Ring
from everwrite.server.common.placement.spares import first_rings
from everwrite.server.replication.protocol.wire.messages import Hello

__all__ = ["PATIENCE_SECONDS", "Founding", "supersedes"]

# How long the nodes wait for regions that they have not met, and for the ring that follows a region's hello.
PATIENCE_SECONDS: Final = 10.0
NEWS_SECONDS: Final = 0.5


def supersedes(ring: Ring, other: Ring) -> bool:
    """Whether both are first rings of the same settings, `ring` with replica groups or spares and `other` without."""
    if (ring.epoch, other.epoch) != (1, 1) or other.grouped or ring.digest() == other.digest():
        return False
    return any(each.digest() == ring.digest() for each in first_rings(other))


class Founding:
    """The wait of `node`, with peers in `regions`. `ring` is the first ring of a new region, `earlier` a plain one."""

    def __init__(self, node: str, ring: Ring, earlier: Ring, regions: Iterable[str]) -> None:
        self.ring = ring
        self._earlier = earlier
        self._awaited = set(earlier.data_nodes()) - {node}
        self._unmet = set(regions) - {ring.region}
        self._news_at = 0.0
        self.due_at: float | None = None

    def greeted(self, now: float, hello: Hello) -> None:
        """Take a peer's hello, which may set `due_at`: the time at which the node adopts `ring`."""
        if hello.region != self.ring.region:
            if hello.region in self._unmet:
                self._unmet.remove(hello.region)
                self._news_at = now + NEWS_SECONDS
        elif hello.members and not hello.ring:  # a node that joins, or has lost its ring, names no members
            self._awaited.discard(hello.node)
        if self._awaited:
            return
        if not self._unmet:
            self.due_at = max(now, self._news_at)
        elif self.due_at is None:
            self.due_at = now + PATIENCE_SECONDS

    def next_time(self, connected: Collection[str]) -> float | None:
        """`due_at`, unless a data node is not `connected`: another region may have sent it a ring since its hello."""
        return self.due_at if all(node in connected for node in self._earlier.data_nodes()) else None

    def expected(self, ring: Ring) -> Ring:
        """The first ring that the configuration gives in the layout of a peer's `ring`."""
        return next((each for each in first_rings(self._earlier) if each.digest() == ring.digest()), self.ring)

"""Decides when the nodes of a new region begin with replica groups. Sans-I/O.

A node with an empty directory cannot tell whether its region is new, or already runs on the first ring of an earlier
release. So it has no ring until a peer sends one, or until the region's other data nodes turn out to be waiting too.
"""

from __future__ import annotations

from typing import Final

from everwrite.server.peers.messages import Hello
from everwrite.server.placement.ring import Ring, quorum_of

__all__ = ["PATIENCE_SECONDS", "Founding"]

# How long a majority waits for the other nodes, one of which may have the region's ring and data.
PATIENCE_SECONDS: Final = 10.0


class Founding:
    """The wait of `node`. `ring` is the first ring if the region is new, and `earlier` if it is not."""

    def __init__(self, node: str, ring: Ring, earlier: Ring) -> None:
        self.ring: Final = ring
        self._earlier = earlier
        self._waiting = {node}
        self.due_at: float | None = None

    def greeted(self, now: float, hello: Hello) -> None:
        """Take a peer's hello, which may set `due_at`: the time at which the node adopts `ring`."""
        # A node that joins, or has lost its ring, names no members.
        if hello.region != self.ring.region or hello.ring or not hello.members:
            return
        self._waiting.add(hello.node)
        holders = self.ring.data_nodes()
        waiting = len(self._waiting.intersection(holders))
        if waiting == len(holders):
            self.due_at = now
        elif waiting >= quorum_of(len(holders)) and self.due_at is None:
            self.due_at = now + PATIENCE_SECONDS

    def expected(self, ring: Ring) -> Ring:
        """The first ring that the configuration gives in the layout of a peer's `ring`."""
        return self.ring if ring.grouped else self._earlier

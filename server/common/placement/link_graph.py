"""Which node cannot reach which, and the choice of gateways by that. Pure: no I/O, no clock.

Without lost links, roles are assigned by rendezvous hashing (Thaler and Ravishankar, *Using name-based mappings to
increase hit rates*, IEEE/ACM Trans. Netw. 6(1), 1998): when a node goes, only its own roles move.
"""

import hashlib
from functools import lru_cache
from typing import NamedTuple

__all__ = ["LinkGraph", "Place", "gateway_of"]


class Place(NamedTuple):
    """Where a node is in the cluster."""

    region: str
    node: str


# Of the same few nodes whenever a link is arranged.
@lru_cache(maxsize=4096)
def gateway_of(followed: Place, alive: frozenset[str]) -> str:
    """The one of the nodes `alive` that the hash assigns to `followed`."""
    return max(alive, key=lambda node: (_weight(node, followed), node))


def _weight(node: str, followed: Place) -> bytes:
    return hashlib.blake2b(f"{node}\0{followed.region}\0{followed.node}".encode(), digest_size=8).digest()


class LinkGraph(NamedTuple):
    """A snapshot of the lost links that concern one region. A link that is not listed is taken to work."""

    # (A, B): A cannot connect to B.
    lost: frozenset[tuple[Place, Place]] = frozenset()
    # (A, B): their link was lost recently, so A is B's gateway only as a last resort.
    held_down: frozenset[tuple[Place, Place]] = frozenset()
    # (node, region): every link between the node and that other region is lost.
    cut_off: frozenset[tuple[Place, str]] = frozenset()
    # The nodes that were cut off from the region a moment ago. Their remaining lost links are about to be retried.
    returning: frozenset[Place] = frozenset()
    # The nodes that cannot store what they receive.
    failing: frozenset[Place] = frozenset()

    def is_lost(self, one: Place, other: Place) -> bool:
        """Whether the link is lost in either direction."""
        return (one, other) in self.lost or (other, one) in self.lost

    def gateway(self, followed: Place, region: str, nodes: frozenset[str]) -> str:
        """The one of the `nodes` of `region` that receives the log of a node of another region."""
        if (self.lost or self.held_down or self.failing) and followed not in self.returning:
            ranks = {node: self._rank(Place(region, node), followed) for node in nodes}
            best = min(ranks.values())
            nodes = frozenset(node for node, rank in ranks.items() if rank == best)
        return gateway_of(followed, nodes)

    def speaker(self, neighbour: Place, target: str, nodes: frozenset[str]) -> str:
        """The one of the `nodes` that sends the region `target` the log of a neighbour that cannot do so itself."""
        linked = frozenset(node for node in nodes if (Place(neighbour.region, node), target) not in self.cut_off)
        return gateway_of(neighbour, linked or nodes)

    def _rank(self, node: Place, followed: Place) -> tuple[bool, ...]:
        """Lower is better. A gateway dials, so its own direction matters most."""
        link = node, followed
        if link in self.lost:
            return (True,)
        return False, node in self.failing, (followed, node) in self.lost, link in self.held_down

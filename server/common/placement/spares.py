"""Keeps a region whole on one replica set until it is spread: its further data nodes are spares.

A spare has the role `api` in the ring, so it stores nothing and forwards commands. Its slot tells it from an API node.
"""

from collections.abc import Collection, Iterable
from dataclasses import replace
from itertools import count

from everwrite.server.common.placement.replica_groups import grouped_ring, racks_of
from everwrite.server.common.placement.ring import SPARE_SLOT, Ring, RingNode, initial_ring

__all__ = ["first_rings", "kept_whole", "promoted", "whole_ring"]


def whole_ring(ring: Ring) -> Ring | None:
    """The first ring with the nodes of `ring` and one replica set; None if `ring` has only one."""
    nodes = kept_whole(ring.nodes.values(), (), ring.replication_factor)
    return initial_ring(ring.region, nodes, ring.partitions, ring.replication_factor) if ring.sharded else None


def first_rings(ring: Ring) -> list[Ring]:
    """The layouts in which a region with the nodes of `ring` can have begun, starting with `ring`."""
    return [each for each in (ring, grouped_ring(ring), whole_ring(ring)) if each is not None]


def kept_whole(nodes: Iterable[RingNode], holders: Collection[str], replicas: int) -> tuple[RingNode, ...]:
    """The nodes, sorted by name, of which at most `replicas` store data: the `holders`, and then those of new racks."""
    found = {node.name: node for node in sorted(nodes, key=lambda node: node.name)}
    chosen = [node for node in found.values() if node.name in holders]
    others = [node for node in found.values() if node.name not in holders and (node.spare or "data" in node.roles)]
    while others and len(chosen) < replicas:
        # A node that was just added was meant to take the free place.
        node = min(others, key=lambda node: (racks_of([node]) <= racks_of(chosen), node.spare))
        others.remove(node)
        chosen.append(node)
        found[node.name] = promoted(node)
    taken = {node.slot for node in others}
    slots = (slot for number in count(1) if (slot := f"{SPARE_SLOT}{number}") not in taken)
    found |= {node.name: replace(node, roles=("api",), slot=next(slots)) for node in others if not node.spare}
    return tuple(found.values())


def promoted(node: RingNode) -> RingNode:
    """A spare as a data node; any other node as it is."""
    return replace(node, roles=("data",), slot="") if node.spare else node

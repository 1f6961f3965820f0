"""Divides a region's data nodes into disjoint replica groups.

A leader of a group replicates to the same followers for all of its partitions, so its batches are as large as in a
region of one group. A node's group is recorded in its slot, and `ring.place` gives each group its partitions.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import replace
from itertools import count, product

from everwrite.server.common.placement.ring import Ring, RingNode, group_slot, initial_ring

__all__ = ["grouped_ring", "racks_of", "regrouped"]

_Groups = dict[int, list[RingNode]]


def grouped_ring(ring: Ring) -> Ring | None:
    """The first ring of a new region with the nodes of `ring`; None if replica groups do not suit them.

    They need two groups, and equal weights, because the members of a group store the same keys.
    """
    nodes = regrouped(ring.nodes.values(), ring.replication_factor)
    holders = [node for node in nodes if node.group]
    if ring.replication_factor < 2 or len({n.group for n in holders}) < 2 or len({n.weight for n in holders}) > 1:
        return None
    return initial_ring(ring.region, nodes, ring.partitions, ring.replication_factor)


def regrouped(nodes: Iterable[RingNode], replicas: int) -> tuple[RingNode, ...]:
    """The nodes, sorted by name, with each data node in one of as many groups of `replicas` nodes as possible.

    Nodes stay in their groups where they can, and those left over enlarge groups. Every group spans `replicas` racks,
    or all of them if there are fewer.
    """
    listed = sorted(nodes, key=lambda node: node.name)
    holders = [node for node in listed if "data" in node.roles]
    racks = min(replicas, len(racks_of(holders)))
    attempts = (_form(holders, number, replicas) for number in range(len(holders) // replicas, 1, -1))
    spread = (groups for groups in attempts if _spread(groups, racks))
    slots = _slots(next(spread, {min((node.group for node in holders if node.group), default=1): holders}))
    return tuple(replace(node, slot=slots.get(node.name, "" if node.group else node.slot)) for node in listed)


def racks_of(nodes: Iterable[RingNode]) -> set[tuple[str, str]]:
    """The failure domains of these nodes. A node without a rack is one by itself."""
    return {(node.rack, "" if node.rack else node.name) for node in nodes}


def _form(holders: Sequence[RingNode], number: int, replicas: int) -> _Groups:
    """`number` groups, around the oldest members of the largest present ones."""
    sizes = Counter(node.group for node in holders if node.group)
    kept = sorted(sizes, key=lambda group: (-min(sizes[group], replicas), group))[:number]
    by_age = sorted(holders, key=lambda node: (len(node.slot), node.slot))
    groups = {group: [node for node in by_age if node.group == group][:replicas] for group in kept}
    unused = (group for group in count(1) if group not in kept)
    groups |= {next(unused): [] for _ in range(number - len(kept))}
    placed = {node.name for members in groups.values() for node in members}
    crowded = Counter(node.rack for node in holders if node.rack)
    # The largest racks first, while the most groups can take one of their nodes.
    spare = sorted((node for node in holders if node.name not in placed), key=lambda n: (-crowded[n.rack], n.rack))
    for any_rack in (False, True):
        for node in list(spare):
            short = [
                group
                for group, members in groups.items()
                if len(members) < replicas and (any_rack or not racks_of([node]) <= racks_of(members))
            ]
            if short:
                groups[min(short, key=lambda group: (len(groups[group]), group))].append(node)
                spare.remove(node)
    for node in sorted(spare, key=lambda node: node.group not in kept):
        smallest = min(groups, key=lambda group: (len(groups[group]), group))
        groups[node.group if node.group in kept else smallest].append(node)
    return groups


def _spread(groups: _Groups, racks: int) -> bool:
    """Swap members between groups until each spans `racks` racks. Returns whether that has succeeded.

    A node that changes its group copies a whole share, so swaps that displace the fewest nodes come first.
    """

    def span(members: Iterable[RingNode]) -> int:
        return min(racks, len(racks_of(members)))

    def swapped(group: int, leaving: RingNode, coming: RingNode) -> list[RingNode]:
        return [coming if node is leaving else node for node in groups[group]]

    def cost(swap: tuple[int, RingNode, int, RingNode]) -> tuple[int, bool]:
        one, ours, other, theirs = swap
        return (ours.group == one) + (theirs.group == other), racks_of([ours]) <= racks_of(groups[other])

    while narrow := [group for group, members in groups.items() if span(members) < racks]:
        swaps = [
            (one, ours, other, theirs)
            for one, other in product(narrow, groups)
            for ours, theirs in product(groups[one], groups[other])
            if one != other
            and span(swapped(one, ours, theirs)) > span(groups[one])
            and span(swapped(other, theirs, ours)) >= span(groups[other])
        ]
        if not swaps:
            return False
        one, ours, other, theirs = min(swaps, key=cost)
        groups[one], groups[other] = swapped(one, ours, theirs), swapped(other, theirs, ours)
    return True


def _slots(groups: _Groups) -> dict[str, str]:
    """The slot of each member by name. One that stays in its group keeps it, and so its partitions."""
    slots: dict[str, str] = {}
    for group, members in groups.items():
        taken = {node.slot for node in members}
        free = (slot for member in count(1) if (slot := group_slot(group, member)) not in taken)
        slots |= {node.name: node.slot if node.group == group else next(free) for node in members}
    return slots

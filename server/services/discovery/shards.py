"""A sharded region as Redis Cluster clients expect it: primaries with slot ranges, and their replicas. Sans-I/O."""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import groupby
from typing import Final

from everwrite.server.common.placement.ring import Ring
from everwrite.server.services.discovery.groups import Group, Member

__all__ = ["SLOTS", "Shard", "primaries_by_node", "shards_of"]

SLOTS: Final = 16384


@dataclass(frozen=True, slots=True)
class Shard:
    """A primary with its replicas, and its slots as pairs of the first and the last."""

    group: Group
    ranges: tuple[tuple[int, int], ...] = ((0, SLOTS - 1),)

    @property
    def slot_count(self) -> int:
        """The number of its slots."""
        return sum(last - first + 1 for first, last in self.ranges)


def primaries_by_node(ring: Ring, owners: Sequence[str]) -> dict[str, str]:
    """The primary of each data node's shard. `owners`: the primary of each partition.

    In Redis a replica has one primary. A node that leads nothing gets the one with which it shares the most partitions.
    """
    primaries = {owner: owner for owner in owners}
    for node in ring.data_nodes():
        shared = Counter(owners[partition] for partition in sorted(ring.holdings(node)))
        primaries.setdefault(node, max(shared, key=shared.__getitem__, default=owners[0]))
    return primaries


def shards_of(
    ring: Ring, owners: Sequence[str], members: Mapping[str, Member], epochs: Mapping[str, int]
) -> list[Shard]:
    """The shards, ordered by their first slot. `members` and `epochs` are by node; every owner must be a member."""
    width, start = SLOTS // len(owners), 0
    ranges: dict[str, list[tuple[int, int]]] = {}
    for owner, run in groupby(owners):
        end = start + width * len(list(run))
        ranges.setdefault(owner, []).append((start, end - 1))
        start = end
    primaries = primaries_by_node(ring, owners)
    shards = []
    for owner, owned in ranges.items():
        nodes = (member for node, member in members.items() if primaries.get(node) == owner)
        shards.append(Shard(Group.of(members[owner], nodes, epochs.get(owner, 0)), tuple(owned)))
    return shards

"""Which replica each partition of a feed is read from. Sans-I/O."""

from collections import defaultdict
from collections.abc import Sequence
from functools import reduce
from operator import or_

from msgspec.structs import replace

from everwrite.errors import CursorError
from everwrite.feed.cursor import Shard, join_shards
from everwrite.server.common.placement.ring import Ring

__all__ = ["Planner", "mask_of"]


def mask_of(shard: Shard, ring: Ring) -> int:
    """The shard's partitions as a bit mask."""
    return int.from_bytes(shard.partitions, "little") if shard.partitions else (1 << ring.partitions) - 1


class Planner:
    """Divides cursors among the nodes of `ring`."""

    def __init__(self, ring: Ring) -> None:
        self.ring = ring
        self._all = (1 << ring.partitions) - 1
        self._by_replicas: defaultdict[frozenset[str], int] = defaultdict(int)
        for partition in range(ring.partitions):
            self._by_replicas[frozenset(ring.read_set(partition))] |= 1 << partition

    def plan(self, shards: Sequence[Shard], usable: Sequence[str]) -> dict[str, Shard] | None:
        """One shard for each node to read from; None if some partition has no `usable` replica (best first).

        Partitions stay with the node of their shard while they can, because only that one knows its bookmark. Raises
        `CursorError` unless the shards cover this ring's partitions.
        """
        ring = self.ring
        masks = [mask_of(shard, ring) for shard in shards]
        if reduce(or_, masks) != self._all or any(
            len(each.partitions) * 8 not in (0, ring.partitions) for each in shards
        ):
            raise CursorError(f"the cursor is of another cluster: this one has {ring.partitions} partitions")
        names = {f"{ring.region}/{node}": node for node in usable}
        kept = {names[shard.node] for shard in shards if shard.node in names}
        assigned: defaultdict[str, int] = defaultdict(int)
        for shard, mask in zip(shards, masks, strict=True):
            for replicas, partitions in self._by_replicas.items():
                if not partitions & mask:
                    continue
                node = names.get(shard.node)
                if node not in replicas:
                    candidates = [each for each in usable if each in replicas]
                    if not candidates:
                        return None
                    node = next((each for each in candidates if each in kept or each in assigned), candidates[0])
                assigned[node] |= partitions & mask
        return {
            node: self._shard(node, wanted, [shard for shard, mask in zip(shards, masks, strict=True) if mask & wanted])
            for node, wanted in assigned.items()
        }

    def _shard(self, node: str, mask: int, sources: Sequence[Shard]) -> Shard:
        name = f"{self.ring.region}/{node}"
        bitmap = b"" if mask == self._all else mask.to_bytes(self.ring.partitions // 8, "little")
        if len(sources) == 1 and sources[0].node == name:
            return replace(sources[0], partitions=bitmap)
        return replace(join_shards(sources, bitmap), node=name)

"""The replica sets of a ring: majorities over them, and each set's order of candidates.

A set of partitions is a bit mask, so one integer operation covers all partitions.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from everwrite.server.common.placement.ring import Ring, quorum_of

__all__ = ["CandidateOrder", "ReplicaSets", "decode_mask", "encode_mask", "majority", "mask_of", "unanimous"]

# How far above the average a node may lead partitions for the sake of a shared follower.
LOAD_SLACK: Final = 1.1

Members = tuple[str, ...]  # the sorted names of a replica set's nodes
# Each replica set, with the partitions that need a quorum of it.
Sets = Mapping[Members, int]


class CandidateOrder(NamedTuple):
    """The partitions of one replica set, and its members in the order in which they stand for election."""

    partitions: int
    candidates: Members


class ReplicaSets:
    """The replica sets of one ring, each with the mask of its partitions. Immutable."""

    def __init__(self, ring: Ring) -> None:
        self.ring = ring
        self.all = (1 << ring.partitions) - 1  # the mask of all partitions
        reads: defaultdict[Members, int] = defaultdict(int)
        writes: defaultdict[Members, int] = defaultdict(int)
        for partition in range(ring.partitions):
            reads[tuple(sorted(ring.read_set(partition)))] |= 1 << partition
            for members in ring.write_sets(partition):
                writes[tuple(sorted(members))] |= 1 << partition
        # The sets of which a read needs a majority. Each partition is in exactly one.
        self.reads: Sets = dict(reads)
        # The sets of which a write or a lease needs a majority. A moving partition can be in two: the old and the new.
        self.writes: Sets = dict(writes)
        # One for each read set.
        self.groups = _spread(reads, {name: node.rack for name, node in ring.nodes.items() if ring.grouped})
        # Whether every write set has several members, so that no node is a majority by itself.
        self.all_replicated = all(len(members) > 1 for members in writes)

    def coordinated_by(self, node: str) -> int:
        """The partitions that `node` may lead: those whose read set it is in."""
        return sum(partitions for members, partitions in self.reads.items() if node in members)


def _spread(reads: Sets, racks: Mapping[str, str]) -> list[CandidateOrder]:
    """Order each set's candidates so that all nodes lead about the same number of partitions.

    Sets are assigned largest first. A leader whose sets share a follower needs only that follower for its quorums. So,
    with the nodes arranged in a circle, a member that has room is ranked by its distance to the next member of the set.
    Ties go to the node and then the rack with the least load, so that replica groups on the same hosts get different
    leaders.
    """
    places = {name: place for place, name in enumerate(sorted({name for members in reads for name in members}))}
    load_max = LOAD_SLACK * sum(partitions.bit_count() for partitions in reads.values()) / max(len(places), 1)
    load: Counter[str] = Counter()
    rack_load: Counter[str] = Counter()
    groups = []
    for members, partitions in sorted(reads.items(), key=lambda item: (-item[1].bit_count(), item[0])):
        ranks = []
        for name, following in zip(members, members[1:] + members[:1], strict=True):
            has_room = load[name] + partitions.bit_count() <= load_max
            distance = (places[following] - places[name]) % len(places)
            ranks.append((distance if has_room else len(places), load[name], rack_load[racks.get(name, "")], name))
        candidates = tuple(name for *_, name in sorted(ranks))
        load[candidates[0]] += partitions.bit_count()
        rack_load[racks.get(candidates[0], "")] += partitions.bit_count()
        groups.append(CandidateOrder(partitions, candidates))
    return groups


def majority(sets: Sets, votes: Mapping[str, int], partitions: int) -> int:
    """Those of `partitions` for which a majority of each of their `sets` has voted. `votes` has each node's mask."""
    for members, affected in sets.items():
        if affected & partitions:
            partitions &= ~affected | _at_least(quorum_of(len(members)), [votes.get(name, 0) for name in members])
    return partitions


def unanimous(sets: Sets, votes: Mapping[str, int], partitions: int) -> int:
    """Those of `partitions` for which every member of each of their sets has voted."""
    for members, affected in sets.items():
        if affected & partitions:
            for name in members:
                partitions &= ~affected | votes.get(name, 0)
    return partitions


def _at_least(count: int, masks: Sequence[int]) -> int:
    """The bits that are set in at least `count` of `masks`."""
    reached = [-1] + [0] * count  # reached[n]: the bits that are set in at least n of the masks so far
    for mask in masks:
        for times in range(count, 0, -1):
            reached[times] |= reached[times - 1] & mask
    return reached[count]


def mask_of(partitions: Iterable[int]) -> int:
    """The mask of these partition numbers."""
    return sum(1 << partition for partition in partitions)


def encode_mask(mask: int) -> bytes:
    """A mask as a bitmap, least significant bit first, without trailing zero bytes."""
    return mask.to_bytes((mask.bit_length() + 7) // 8, "little")


def decode_mask(bitmap: bytes) -> int:
    """The inverse of `encode_mask`."""
    return int.from_bytes(bitmap, "little")

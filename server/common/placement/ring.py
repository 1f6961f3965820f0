"""The ring of a region: which nodes hold which partition of its keys, as a document that all of its nodes agree on.

A partition is the set of keys whose Merkle leaf begins with the same `bits` bits. A ring is immutable; a change of
placement is a row of rings whose epochs count up by one, each of which changes some partitions by one step:
STABLE(current), JOINING(current, next), SWITCHING(current, next), STABLE(next). Steps of neighbouring rings are
compatible: every write quorum of either meets every read quorum of both (docs/internals/protocols/ring.md).

Placement is weighted rendezvous hashing (Thaler and Ravishankar 1998; weights after Schindelhauer and Schomaker 2005),
among all data nodes or within each replica group (replica_groups.py).
"""

import enum
import hashlib
import math
import re
import struct
from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, replace
from fractions import Fraction
from functools import cached_property, lru_cache
from itertools import accumulate, pairwise
from typing import Annotated, Final

import msgspec

from everwrite.errors import ProtocolError
from everwrite.server.common.util.addresses import NAME_PATTERN, split_address
from everwrite.util.quantities import plural

__all__ = [
    "MOVES_MAX",
    "NODES_MAX",
    "PARTITIONS",
    "PARTITIONS_MAX",
    "PARTITIONS_MIN",
    "REPLICAS_MAX",
    "REPLICATION_FACTOR",
    "ROWS_BYTES_MAX",
    "SPARE_SLOT",
    "WEIGHT_MAX",
    "WEIGHT_MIN",
    "Assignment",
    "Phase",
    "Ring",
    "RingNode",
    "bitmap_of",
    "fault_of_node",
    "group_slot",
    "includes",
    "initial_ring",
    "partitions_in",
    "place",
    "quorum_of",
]

PARTITIONS: Final = 256
PARTITIONS_MIN: Final = 16
PARTITIONS_MAX: Final = 4096
REPLICATION_FACTOR: Final = 3
REPLICAS_MAX: Final = 16
# Of all partitions together. With the other limits it keeps a document within a Hello.
ROWS_BYTES_MAX: Final = 6 * PARTITIONS_MAX
# Members are bits of a mask of 64 bits where requests are counted, and so is a node that the ring doesn't name.
NODES_MAX: Final = 63
# Partitions that may be on the move at once.
MOVES_MAX: Final = 256
WEIGHT_MIN: Final = 0.001
WEIGHT_MAX: Final = 1000.0
ROLES: Final = ("data", "api")

# A name, and a number when another node has taken that name's slot.
SLOT_PATTERN: Final = NAME_PATTERN.removesuffix(r"\Z") + r"(\.[1-9][0-9]{0,5})?\Z"
# Followed by a number; see spares.py.
SPARE_SLOT: Final = "spare-node."

_GROUP_SLOT: Final = re.compile(r"replica-group-([1-9][0-9]?)\.[1-9][0-9]?")
_VERSION: Final = 1
_NOBODY: Final = 0xFF


class Phase(enum.IntEnum):
    """Where a partition is on its way from `current` to `next`."""

    STABLE = 0
    JOINING = 1
    SWITCHING = 2


@dataclass(frozen=True)
class RingNode:
    """A node of the region.

    `address` (HOST:PORT, or empty: not known) is where others reach it, `weight` its share of the keys beside the
    others', `rack` what it shares a fate with (empty: nothing). `slot` is what placement knows it by (empty: its name):
    a node that takes another's place has that one's, and so exactly its partitions.
    """

    name: str
    address: str = ""
    weight: float = 1.0
    rack: str = ""
    roles: tuple[str, ...] = ("data",)
    slot: str = ""

    @property
    def placed_as(self) -> str:
        """The name that its scores are made of."""
        return self.slot or self.name

    @property
    def spare(self) -> bool:
        """Whether it could store data, but stores none while its region is kept whole."""
        return self.slot.startswith(SPARE_SLOT)

    @property
    def group(self) -> int:
        """The number of the replica group that its slot names, from 1; 0: none."""
        found = _GROUP_SLOT.fullmatch(self.slot)
        return int(found[1]) if found else 0


def group_slot(group: int, member: int) -> str:
    """The slot of a member of a replica group. Both are numbered from 1."""
    return f"replica-group-{group}.{member}"


@dataclass(frozen=True)
class Assignment:
    """Who holds one partition. `next` is empty while it is STABLE.

    `since` is the epoch that brought the partition into this step (0: STABLE). Who joins has to be filled from then
    on: what it had filled before under an older plan doesn't count.
    """

    current: tuple[str, ...]
    next: tuple[str, ...] = ()
    phase: Phase = Phase.STABLE
    since: int = 0


class _NodeOnWire(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    name: str
    address: str
    weight: float
    rack: str
    roles: tuple[str, ...]
    slot: str


class _MoveOnWire(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    partition: int
    next: bytes
    phase: Phase
    since: int


class _VersionOnWire(msgspec.Struct, array_like=True):
    version: int


class _RingOnWire(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    version: int
    region: str
    epoch: Annotated[int, msgspec.Meta(ge=1, lt=1 << 48)]
    bits: Annotated[int, msgspec.Meta(ge=4, le=12)]
    replication_factor: int
    nodes: list[_NodeOnWire]
    target: bytes | None
    current: bytes
    moves: list[_MoveOnWire]


_decoder: Final = msgspec.msgpack.Decoder(_RingOnWire)


@dataclass(frozen=True)
class Ring:
    """One document of a region's ring. `target` names the nodes that shall be left when the change under way is done;
    None: no change is under way. Rings of one region and epoch are equal wherever they are."""

    region: str
    epoch: int
    partitions: int
    replication_factor: int
    nodes: Mapping[str, RingNode]
    assignments: tuple[Assignment, ...]
    target: tuple[str, ...] | None = None

    @property
    def bits(self) -> int:
        """How many leading bits of a key's place make its partition."""
        return self.partitions.bit_length() - 1

    @cached_property
    def sharded(self) -> bool:
        """Whether some data node doesn't hold all partitions."""
        return any(len(self.holdings(name)) < self.partitions for name in self.data_nodes())

    @cached_property
    def grouped(self) -> bool:
        """Whether its nodes form replica groups, or will once the change under way is done."""
        return any(self.nodes[name].group for name in (self.nodes if self.target is None else self.target))

    @cached_property
    def _holdings(self) -> dict[str, frozenset[int]]:
        found: dict[str, set[int]] = {name: set() for name in self.nodes}
        for partition, assignment in enumerate(self.assignments):
            for name in (*assignment.current, *assignment.next):
                found[name].add(partition)
        return {name: frozenset(partitions) for name, partitions in found.items()}

    def holdings(self, node: str) -> frozenset[int]:
        """The partitions that a node holds or is to be filled with; none of a node that isn't in the ring."""
        return self._holdings.get(node, frozenset())

    def coordinators(self, partition: int) -> tuple[str, ...]:
        """The nodes that take commands for a partition, once they are filled."""
        return self.read_set(partition)

    def read_set(self, partition: int) -> tuple[str, ...]:
        """The nodes of which a quorum answers a read."""
        assignment = self.assignments[partition]
        return assignment.next if assignment.phase is Phase.SWITCHING else assignment.current

    def write_sets(self, partition: int) -> tuple[tuple[str, ...], ...]:
        """The sets of nodes of each of which a quorum has to hold a write."""
        assignment = self.assignments[partition]
        return (assignment.current, assignment.next) if assignment.next else (assignment.current,)

    @cached_property
    def cache_nodes(self) -> tuple[str, ...]:
        """The names of the nodes that store no keys and aren't to, sorted: they cache what others read."""
        return tuple(
            sorted(name for name, node in self.nodes.items() if "data" not in node.roles and not self.holdings(name))
        )

    def owners(self, nodes: Iterable[str]) -> tuple[str, ...]:
        """Of these nodes of the ring the one that caches each partition's keys, as `place` places what is stored."""
        among = tuple(self.nodes[name] for name in sorted(nodes))
        return tuple(chosen[0] for chosen in _place(among, self.partitions, 1))

    def data_nodes(self) -> tuple[str, ...]:
        """The names of the nodes that store keys, sorted. Those that are leaving are among them until they have."""
        return self._data_nodes

    @cached_property
    def _data_nodes(self) -> tuple[str, ...]:
        return tuple(sorted(name for name, node in self.nodes.items() if "data" in node.roles or self.holdings(name)))

    def voters(self) -> tuple[str, ...]:
        """The names of the nodes a majority of which chooses the next document, sorted.

        They hold partitions already: one that isn't filled yet must not be needed. Where a majority of those that are
        to stay is smaller, only these vote, so that nodes that are removed because they are dead don't stand in the
        way; but not where so few are to stay that it would come to depend on one or two.
        """
        return self._voters

    @cached_property
    def _voters(self) -> tuple[str, ...]:
        holders = {name for assignment in self.assignments for name in assignment.current}
        staying = holders if self.target is None else holders.intersection(self.target)
        fewer = quorum_of(len(staying)) < quorum_of(len(holders)) <= len(staying)
        return tuple(sorted(staying if fewer else holders))

    def settled_by(self, nodes: Collection[str]) -> bool:
        """Whether these voters are enough to choose the next document."""
        return len(nodes) >= quorum_of(len(self.voters()))

    def following(self, document: bytes) -> Ring:
        """The ring in a document, if it can come after this one. Raises `ProtocolError`."""
        ring = Ring.decode(document)
        if (ring.region, ring.epoch, ring.partitions) != (self.region, self.epoch + 1, self.partitions):
            raise ProtocolError(
                f"a ring {ring.epoch} of region {ring.region} with {ring.partitions} partitions can't follow ring "
                f"{self.epoch} of region {self.region} with {self.partitions}"
            )
        return ring

    def leaving(self) -> tuple[str, ...]:
        """The names of the nodes that shall be gone when the change under way is done, sorted."""
        return () if self.target is None else tuple(sorted(self.nodes.keys() - set(self.target)))

    def vacated(self) -> set[str]:
        """The leaving nodes that hold no partition any more."""
        return {name for name in self.leaving() if not self.holdings(name)}

    def moving(self) -> tuple[int, ...]:
        """The partitions that are between two placements."""
        return self._moving

    @cached_property
    def _moving(self) -> tuple[int, ...]:
        return tuple(number for number, each in enumerate(self.assignments) if each.phase is not Phase.STABLE)

    def encode(self) -> bytes:
        """The document as docs/internals/formats/ring.md lays it out. Equal rings have equal bytes."""
        return self._document

    # Each ring is told on many links, and heard on as many.
    @cached_property
    def _document(self) -> bytes:
        names = sorted(self.nodes)
        index = {name: number for number, name in enumerate(names)}
        width = self.replication_factor
        return msgspec.msgpack.encode(
            _RingOnWire(
                _VERSION, self.region, self.epoch, self.bits, width,
                [_node_on_wire(self.nodes[name]) for name in names],
                None if self.target is None else bytes(sorted(index[name] for name in self.target)),
                b"".join(
                    bytes(index[name] for name in each.current).ljust(width, bytes([_NOBODY]))
                    for each in self.assignments
                ),
                [
                    _MoveOnWire(number, bytes(index[name] for name in each.next), each.phase, each.since)
                    for number, each in enumerate(self.assignments) if each.phase is not Phase.STABLE
                ],
            )
        )  # fmt: skip

    @staticmethod
    def is_newer(document: bytes) -> bool:
        """Whether a document begins with a version above the known one."""
        try:
            return msgspec.msgpack.decode(document, type=_VersionOnWire).version > _VERSION
        except msgspec.DecodeError:
            return False

    # Each node tells its region's ring at each greeting: it is the same one nearly always.
    @staticmethod
    @lru_cache(maxsize=16)
    def decode(document: bytes) -> Ring:
        """The ring in a document. Raises `ProtocolError` that says what is wrong with it."""
        try:
            wire = _decoder.decode(document)
            ring = _from_wire(wire)
        except (msgspec.MsgspecError, ValueError, RecursionError) as error:
            raise ProtocolError(f"a ring document of {plural(len(document), 'byte')} isn't valid: {error}") from None
        # One ring, one digest: what isn't in its one form could be agreed on twice.
        if ring.encode() != document:
            raise ProtocolError(f"a ring document of {plural(len(document), 'byte')} isn't in its canonical form")
        return ring

    def digest(self) -> bytes:
        """16 bytes that name the content, addresses left out: a node may know its own by another name."""
        return self._digest

    @cached_property
    def _digest(self) -> bytes:
        plain = {name: replace(node, address="") for name, node in self.nodes.items()}
        content = replace(self, nodes=plain)
        return hashlib.blake2b(content.encode(), digest_size=16).digest()


def quorum_of(replicas: int) -> int:
    """How many of so many replicas are a majority."""
    return replicas // 2 + 1


def bitmap_of(partitions: Iterable[int], count: int) -> bytes:
    """`count` bits in whole bytes, those of `partitions` set; partition 0 is the lowest bit of the first byte."""
    return _bitmap_of(frozenset(partitions), count)


# Each link and each event asks for the same few sets again while a ring changes.
@lru_cache(maxsize=64)
def _bitmap_of(partitions: frozenset[int], count: int) -> bytes:
    bitmap = bytearray((count + 7) // 8)
    for partition in partitions:
        if not 0 <= partition < count:
            raise ValueError(f"there is no partition {partition} among {count}")
        bitmap[partition >> 3] |= 1 << (partition & 7)
    return bytes(bitmap)


@lru_cache(maxsize=16)
def partitions_in(bitmap: bytes) -> frozenset[int]:
    """The partitions whose bits are set in a bitmap of `bitmap_of`."""
    return frozenset(
        number << 3 | bit for number, byte in enumerate(bitmap) if byte for bit in range(8) if byte >> bit & 1
    )


def includes(bitmap: bytes, partitions: bytes) -> bool:
    """Whether a bitmap has all that another one has; an empty one stands for all partitions."""
    if not bitmap or not partitions:
        return not bitmap
    return len(bitmap) == len(partitions) and partitions_in(partitions) <= partitions_in(bitmap)


# ---- placement ----


def place(nodes: Iterable[RingNode], partitions: int, replication_factor: int) -> tuple[tuple[str, ...], ...]:
    """The replicas of each partition, best first: a function of nothing but its arguments, in whatever order.

    Each node has a score for each partition, and a partition goes to its highest ones, as many of different racks as
    there are. So a node that comes, goes or changes its weight takes or gives up at most one replica of each partition
    and none moves between two others. If all nodes are in replica groups, each group gets a share of the partitions by
    its total weight, and places them in that way among its members.
    """
    holders = tuple(sorted((node for node in nodes if "data" in node.roles), key=lambda node: node.name))
    if not holders:
        raise ValueError("a ring needs at least one node that stores data")
    sizes = Counter(node.group for node in holders)
    if 0 in sizes or min(sizes.values()) < replication_factor:
        return _place(holders, partitions, replication_factor)
    return _place_in_groups(holders, partitions, replication_factor)


@lru_cache(maxsize=8)
def _place_in_groups(holders: tuple[RingNode, ...], partitions: int, replicas: int) -> tuple[tuple[str, ...], ...]:
    groups = {n: tuple(node for node in holders if node.group == n) for n in sorted({node.group for node in holders})}
    weights = {n: sum((Fraction(node.weight) for node in members), Fraction()) for n, members in groups.items()}
    # Groups take their shares in the order of their numbers, so a new one takes from all and nothing else moves. A
    # number that is no longer used takes its turn too, and hands its share on at the end.
    average = sum(weights.values(), Fraction()) / len(weights)
    shares = {1: list(range(partitions))}
    for number in range(2, max(groups) + 1):
        shares[number] = []
        _even_out(shares, {each: weights.get(each, average) for each in shares})
    _even_out(shares, weights)
    placement: dict[int, tuple[str, ...]] = {}
    for number, members in groups.items():
        within = _place(members, partitions, replicas)
        placement |= {partition: within[partition] for partition in shares[number]}
    return tuple(placement[partition] for partition in range(partitions))


def _even_out(shares: Mapping[int, list[int]], weights: Mapping[int, Fraction]) -> None:
    """Move partitions from the ends of the shares that are too large, until each matches its weight (none: 0)."""
    scale = Fraction(sum(map(len, shares.values()))) / sum(weights.values())
    bounds = [round(total * scale) for total in accumulate(weights.values(), initial=Fraction())]
    quotas = {number: end - start for number, (start, end) in zip(weights, pairwise(bounds), strict=True)}
    spare: list[int] = []
    for number, share in shares.items():
        spare += share[quotas.get(number, 0) :]
        del share[quotas.get(number, 0) :]
    for number, quota in quotas.items():
        lacking = quota - len(shares[number])
        shares[number].extend(spare[:lacking])
        del spare[:lacking]


# Asked for again at each step of a change.
@lru_cache(maxsize=8)
def _place(holders: tuple[RingNode, ...], partitions: int, replication_factor: int) -> tuple[tuple[str, ...], ...]:
    scores = [_scores(node, partitions) for node in holders]
    placement = []
    for partition in range(partitions):
        ranked = sorted(range(len(holders)), key=lambda number: -scores[number][partition])
        # Taking each rack's best before any rack's second best is greedy on a matroid: one node more or less changes
        # one replica at most. "Highest scores that keep racks apart" in any other order may shift several.
        seen: dict[str, int] = {}
        depth = []
        for number in ranked:
            rack = holders[number].rack
            seen[rack] = seen.get(rack, -1) + 1
            depth.append(seen[rack] if rack else 0)
        chosen = sorted(range(len(ranked)), key=lambda rank: (depth[rank], rank))[:replication_factor]
        placement.append(tuple(holders[ranked[rank]].name for rank in sorted(chosen)))
    return tuple(placement)


def _scores(node: RingNode, partitions: int) -> list[float]:
    """-weight / ln(h) with h even in (0, 1): the greatest of several is a node's with a probability as its weight."""
    stream = hashlib.shake_128(b"everwrite ring\0" + node.placed_as.encode()).digest(8 * partitions)
    # 52 bits and a half: neither 0 nor, rounded, 1.
    return [
        -node.weight / math.log(((value >> 12) + 0.5) / (1 << 52)) for value in struct.unpack(f"<{partitions}Q", stream)
    ]


def initial_ring(
    region: str,
    nodes: Iterable[RingNode],
    partitions: int = PARTITIONS,
    replication_factor: int = REPLICATION_FACTOR,
) -> Ring:
    """The ring of epoch 1. Each node makes it from its configuration, and all make the same.

    Raises `ValueError` when a number is out of its range, a node isn't well formed or none stores data.
    """
    return _initial_ring(region, tuple(nodes), partitions, replication_factor)


# Several nodes of one process make the same one.
@lru_cache(maxsize=32)
def _initial_ring(region: str, listed: tuple[RingNode, ...], partitions: int, replication_factor: int) -> Ring:
    by_name = {node.name: node for node in listed}
    if len(by_name) < len(listed):
        raise ValueError("two nodes have one name")
    _check_numbers(partitions, replication_factor)
    for node in listed:
        if fault := fault_of_node(node):
            raise ValueError(fault)
    placement = place(listed, partitions, replication_factor)
    ring = Ring(region, 1, partitions, replication_factor, by_name, tuple(Assignment(each) for each in placement))
    _check(ring)
    return ring


# ---- checks ----


def fault_of_node(node: RingNode) -> str | None:
    """What is wrong with a node's entry, as a sentence that names it; None: nothing."""
    if not re.fullmatch(NAME_PATTERN, node.name):
        return f'"{node.name[:80]}" is not a valid node name: must be 1 to 63 of a-z, 0-9 and -'
    if node.rack and not re.fullmatch(NAME_PATTERN, node.rack):
        return f'node {node.name}: rack "{node.rack[:80]}" must be 1 to 63 of a-z, 0-9 and -'
    if not WEIGHT_MIN <= node.weight <= WEIGHT_MAX:
        return f"node {node.name}: weight {node.weight} must be from {WEIGHT_MIN} to {WEIGHT_MAX}"
    if not node.roles or len(set(node.roles)) < len(node.roles) or not set(node.roles) <= set(ROLES):
        return f"node {node.name}: roles {list(node.roles)[:4]} must be some of {list(ROLES)}, each once"
    if node.slot and (node.slot == node.name or not re.fullmatch(SLOT_PATTERN, node.slot)):
        return f'node {node.name}: slot "{node.slot[:80]}" must be another name, with or without a number behind a dot'
    if node.address:
        try:
            split_address(node.address)
        except ValueError as error:
            return f'node {node.name}: address "{node.address[:300]}" {error}'
    return None


def _check_numbers(partitions: int, replication_factor: int) -> None:
    if not PARTITIONS_MIN <= partitions <= PARTITIONS_MAX or partitions & (partitions - 1):
        raise ValueError(
            f"{plural(partitions, 'partition')}: must be a power of two from {PARTITIONS_MIN} to {PARTITIONS_MAX}"
        )
    if not 1 <= replication_factor <= REPLICAS_MAX:
        raise ValueError(f"replication factor {replication_factor}: must be from 1 to {REPLICAS_MAX}")
    if partitions * replication_factor > ROWS_BYTES_MAX:
        raise ValueError(
            f"replication factor {replication_factor} of {partitions} partitions: must be at most "
            f"{ROWS_BYTES_MAX // partitions}"
        )


def _check(ring: Ring) -> None:
    """Raise `ValueError` when a ring breaks a rule of its parts together."""
    _check_numbers(ring.partitions, ring.replication_factor)
    if not re.fullmatch(NAME_PATTERN, ring.region):
        raise ValueError(f'"{ring.region[:80]}" is not a valid region name')
    if not 1 <= len(ring.nodes) <= NODES_MAX:
        raise ValueError(f"{len(ring.nodes)} nodes: must be from 1 to {NODES_MAX}")
    for node in ring.nodes.values():
        if fault := fault_of_node(node):
            raise ValueError(fault)
    if ring.target is not None and not any("data" in ring.nodes[name].roles for name in ring.target):
        raise ValueError("its target has no node that stores data")
    placed = [ring.nodes[name].placed_as for name in (ring.nodes if ring.target is None else ring.target)]
    if len(set(placed)) < len(placed):
        raise ValueError("two nodes have one slot")
    if len(ring.moving()) > MOVES_MAX:
        raise ValueError(f"{len(ring.moving())} partitions are moving: at most {MOVES_MAX} may be")
    for partition, each in enumerate(ring.assignments):
        for names in (each.current, each.next) if each.phase is not Phase.STABLE else (each.current,):
            if not 1 <= len(names) <= ring.replication_factor or len(set(names)) < len(names):
                raise ValueError(
                    f"partition {partition} has {plural(len(names), 'replica')}, {len(set(names))} of them different: "
                    f"must have 1 to {ring.replication_factor}, each once"
                )
        if each.phase is not Phase.STABLE and set(each.current) == set(each.next):
            raise ValueError(f"partition {partition} moves to where it is")
        if each.phase is not Phase.STABLE and not 1 <= each.since <= ring.epoch:
            raise ValueError(f"partition {partition} is in its step since epoch {each.since} of {ring.epoch}")


def _node_on_wire(node: RingNode) -> _NodeOnWire:
    return _NodeOnWire(node.name, node.address, float(node.weight), node.rack, node.roles, node.slot)


def _from_wire(wire: _RingOnWire) -> Ring:
    if wire.version != _VERSION:
        raise ValueError(f"version {wire.version} isn't known here, only {_VERSION}: update this node")
    partitions, width = 1 << wire.bits, wire.replication_factor
    _check_numbers(partitions, width)
    if len(wire.current) != partitions * width:
        raise ValueError(
            f"{plural(len(wire.current), 'byte')} of replicas: {partitions} partitions have {partitions * width}"
        )
    names = [node.name for node in wire.nodes]

    def named(indices: bytes) -> tuple[str, ...]:
        if any(index >= len(names) for index in indices):
            raise ValueError(f"it names node {max(indices)} of {len(names)}")
        return tuple(names[index] for index in indices)

    rows = (wire.current[at : at + width].rstrip(bytes([_NOBODY])) for at in range(0, len(wire.current), width))
    assignments = [Assignment(named(row)) for row in rows]
    for move in wire.moves:
        if not 0 <= move.partition < partitions:
            raise ValueError(f"partition {move.partition} of {partitions} is on the move")
        current = assignments[move.partition].current
        assignments[move.partition] = Assignment(current, named(move.next), move.phase, move.since)
    nodes = {node.name: RingNode(*msgspec.structs.astuple(node)) for node in wire.nodes}
    target = None if wire.target is None else named(wire.target)
    ring = Ring(wire.region, wire.epoch, partitions, width, nodes, tuple(assignments), target)
    _check(ring)
    return ring

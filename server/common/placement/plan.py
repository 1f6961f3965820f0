"""What a change of a region's nodes moves, and the row of rings that leads there, step by step.

Nothing here knows time or the network: `advance` looks at a ring and at what the nodes have told, and gives the next
ring, or None while it has to wait. Each step is allowed when no coordinator that may still act on an older ring can
complete a request that misses, or is missed by, one of the new ring (see docs/internals/protocols/ring.md).
"""

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from itertools import count

from everwrite.server.common.placement.replica_groups import racks_of, regrouped
from everwrite.server.common.placement.ring import (
    MOVES_MAX,
    Assignment,
    Phase,
    Ring,
    RingNode,
    fault_of_node,
    place,
    quorum_of,
)
from everwrite.server.common.placement.spares import kept_whole, promoted
from everwrite.util.quantities import plural

__all__ = [
    "Change",
    "Move",
    "RingPlan",
    "advance",
    "changed_nodes",
    "is_uniform",
    "left_to_move",
    "moves_in_lockstep",
    "plan",
    "retarget",
    "separates_keys",
    "splits_replica_sets",
    "surplus_nodes",
]


@dataclass(frozen=True)
class Change:
    """What an operator asks for: nodes that come, go, take another's place or get another weight.

    `epoch`: only if that is the ring's; None: whichever it is. `regroup`: form replica groups, if the ring has none.
    `revert_to`: the nodes from before the change under way, to which the ring returns; it excludes the other fields.
    `spread`: True makes the spares data nodes, False keeps an unsharded region so, and None takes roles as they are.
    """

    add: tuple[RingNode, ...] = ()
    remove: tuple[str, ...] = ()
    replace: tuple[tuple[str, RingNode], ...] = ()
    weights: tuple[tuple[str, float], ...] = ()
    epoch: int | None = None
    regroup: bool = False
    revert_to: tuple[RingNode, ...] = ()
    spread: bool | None = None


@dataclass(frozen=True)
class Move:
    """A partition and the nodes that gain and lose a replica of it."""

    partition: int
    gains: tuple[str, ...]
    losses: tuple[str, ...]


@dataclass(frozen=True)
class RingPlan:
    """Every partition whose replicas change."""

    moves: tuple[Move, ...]

    @property
    def replicas(self) -> int:
        """How many replicas of partitions are copied."""
        return sum(len(move.gains) for move in self.moves)

    def gained(self) -> Counter[str]:
        """How many partitions each node gains."""
        return Counter(name for move in self.moves for name in move.gains)

    def lost(self) -> Counter[str]:
        """How many partitions each node loses."""
        return Counter(name for move in self.moves for name in move.losses)


def changed_nodes(ring: Ring, change: Change) -> tuple[RingNode, ...]:
    """The nodes that shall be left once `change` is made to a ring, or to where it is going already.

    A retry of the change under way changes nothing.
    Raises `ValueError` that says which part of the change can't be made.
    """
    if change.epoch not in (None, ring.epoch):
        raise ValueError(f"the change is for ring {change.epoch}, and the region is at ring {ring.epoch} by now")
    if change.revert_to:
        if ring.target is None or not ring.nodes.keys() >= {node.name for node in change.revert_to}:
            raise ValueError("the change has already ended")
        return tuple(replace(node, address=ring.nodes[node.name].address) for node in change.revert_to)
    nodes = {name: ring.nodes[name] for name in (ring.nodes if ring.target is None else ring.target)}
    if _is_retry(ring, change):
        change = Change(spread=change.spread)
    was_whole = sum("data" in node.roles for node in nodes.values()) <= ring.replication_factor

    def take(name: str, why: str) -> RingNode:
        if name not in nodes:
            raise ValueError(f"{name} can't be {why}: the nodes are {', '.join(sorted(nodes))}")
        return nodes.pop(name)

    for name in change.remove:
        take(name, "removed")
    for old, new in change.replace:
        if new.name != old and new.name in nodes and nodes[new.name].spare:
            del nodes[new.name]
        _put(nodes, _successor(take(old, "replaced"), new))
    holders = [name for name, node in nodes.items() if "data" in node.roles]
    for node in change.add:
        _put(nodes, replace(node, slot=_free_slot(node.name, {each.placed_as for each in nodes.values()})))
    for name, weight in change.weights:
        _put(nodes, replace(take(name, "given another weight"), weight=weight))
    if change.spread:
        for spare in [node for node in nodes.values() if node.spare]:
            slot = _free_slot(spare.name, {each.placed_as for each in nodes.values()})
            nodes[spare.name] = replace(promoted(spare), slot=slot)
    elif change.spread is not None and was_whole:
        return kept_whole(nodes.values(), holders[: ring.replication_factor], ring.replication_factor)
    if change.regroup or (ring.grouped and (change.add or change.remove or change.replace)):
        return regrouped(nodes.values(), ring.replication_factor)
    return tuple(nodes[name] for name in sorted(nodes))


def _is_retry(ring: Ring, change: Change) -> bool:
    """Whether `change` adds, removes or replaces nodes, and the current rebalance already includes all of it."""
    target = {name: ring.nodes[name] for name in ring.target or ()}
    removed, weights = {*change.remove, *(old for old, _ in change.replace)}, dict(change.weights)

    def includes(node: RingNode, *, any_slot: bool) -> bool:
        found = target.get(node.name)
        return found is not None and promoted(found) == replace(
            promoted(node), weight=weights.get(node.name, node.weight), slot=promoted(found if any_slot else node).slot
        )

    return (
        bool(change.add or removed)
        and (ring.grouped or not change.regroup)
        and removed.issubset(ring.leaving())
        and all(includes(node, any_slot=True) for node in change.add)
        # Replica groups may have moved a successor to another slot.
        and all(includes(_successor(ring.nodes[old], new), any_slot=ring.grouped) for old, new in change.replace)
        and all(name in target and target[name].weight == weight for name, weight in weights.items())
    )


def _successor(old: RingNode, new: RingNode) -> RingNode:
    """`new` in the slot of `old`, whose weight, rack and roles it inherits unless it sets any of them."""
    if (new.weight, new.rack, new.roles) == (1.0, "", ("data",)):
        new = replace(old, name=new.name, address=new.address)
    return replace(new, slot="" if old.placed_as == new.name else old.placed_as)


def _free_slot(name: str, taken: set[str]) -> str:
    """The slot of a new node: its name, unless somebody has taken the place of an earlier one of that name."""
    if name not in taken:
        return ""
    return next(slot for number in count(1) if (slot := f"{name}.{number}") not in taken)


def _put(nodes: dict[str, RingNode], node: RingNode) -> None:
    if node.name in nodes:
        raise ValueError(f"{node.name} is already a member: the nodes are {', '.join(sorted(nodes))}")
    if fault := fault_of_node(node):
        raise ValueError(fault)
    nodes[node.name] = node


def plan(ring: Ring, nodes: Iterable[RingNode]) -> RingPlan:
    """What moves when exactly `nodes` shall be left, from where the partitions are or can't help going."""
    goals = place(nodes, ring.partitions, ring.replication_factor)
    moves = []
    for partition, goal in enumerate(goals):
        here = ring.read_set(partition)
        if set(here) != set(goal):
            gains = tuple(name for name in goal if name not in here)
            moves.append(Move(partition, gains, tuple(name for name in here if name not in goal)))
    return RingPlan(tuple(moves))


def splits_replica_sets(ring: Ring, nodes: Iterable[RingNode]) -> bool:
    """Whether partitions that have the same replicas now would have different ones with exactly `nodes`."""
    goals = place(nodes, ring.partitions, ring.replication_factor)
    moves = {(frozenset(ring.read_set(partition)), frozenset(goal)) for partition, goal in enumerate(goals)}
    return len(moves) > len({here for here, _ in moves})


def moves_in_lockstep(ring: Ring, nodes: Iterable[RingNode]) -> bool:
    """Whether all partitions take each step to exactly `nodes` together, so that the region is never sharded.

    They do if they share their replicas now and afterwards, and a ring document has room for that many moves.
    """
    goals = place(nodes, ring.partitions, ring.replication_factor)
    return ring.partitions <= MOVES_MAX and is_uniform(ring) and len(set(map(frozenset, goals))) == 1


def separates_keys(ring: Ring, nodes: Collection[RingNode]) -> bool:
    """Whether keys that share their replicas may have different ones on the way to exactly `nodes`, or afterwards."""
    return bool(plan(ring, nodes).moves) and not moves_in_lockstep(ring, nodes)


def surplus_nodes(ring: Ring) -> list[RingNode]:
    """The data nodes whose removal leaves only the largest replica set, which then stores all partitions."""
    ((kept, _),) = Counter(frozenset(each.current) for each in ring.assignments).most_common(1)
    return [ring.nodes[name] for name in ring.data_nodes() if name not in kept]


def is_uniform(ring: Ring) -> bool:
    """Whether all partitions have the same replicas, and are in the same step of a move."""
    return _are_alike(ring.assignments)


def _are_alike(assignments: Iterable[Assignment]) -> bool:
    return len({(frozenset(each.current), frozenset(each.next), each.phase) for each in assignments}) == 1


def retarget(ring: Ring, nodes: Iterable[RingNode]) -> Ring | None:
    """The next ring, on its way to exactly `nodes`; None when that is where the ring is or goes already.

    It may be taken at any time: what is on its way elsewhere turns round or is finished first.

    Raises `ValueError` when too few nodes would be left for the replicas that there are. A partition never has fewer:
    of three replicas that a write reached two, the two that are left may hold it once, which one more change loses.
    """
    wanted = {node.name: node for node in nodes}
    # Who holds partitions stays until they have moved.
    listed = dict(ring.nodes) | wanted
    target = tuple(sorted(wanted))
    if listed == ring.nodes and target == (tuple(sorted(ring.nodes)) if ring.target is None else ring.target):
        return None
    replicas = max(max(len(each.current), len(each.next)) for each in ring.assignments)
    holders = sum("data" in node.roles for node in wanted.values())
    if holders < replicas:
        raise ValueError(
            f"{plural(holders, 'data node')} would be left for the {plural(replicas, 'replica')} of each partition: "
            "add others first, or replace the nodes instead"
        )
    racks = len(racks_of(node for node in wanted.values() if "data" in node.roles))
    present = [ring.nodes[name] for name in ring.data_nodes()]
    # With `nodes_per_host`, the default rack of a host's nodes is the name of the first. Other rings without groups
    # may give up a rack, as in earlier releases.
    shares_hosts = any(node.rack != node.name and node.rack in ring.nodes for node in present)
    if (ring.grouped or shares_hosts) and racks < min(replicas, len(racks_of(present))):
        raise ValueError(
            f"{plural(racks, 'rack')} would be left for the {plural(replicas, 'replica')} of each partition, so that "
            "replicas would share a rack or host: add nodes in another rack first, or replace the nodes instead"
        )
    return replace(ring, epoch=ring.epoch + 1, nodes=listed, target=target)


def advance(
    ring: Ring, filled: Mapping[str, Iterable[int]], adopted: Mapping[str, int], moves_max: int, *, may_end: bool = True
) -> Ring | None:
    """The next ring of the change under way; None when there is none or nothing can be done now.

    `adopted`: of each node that is alive, the epoch that it has said to have adopted; `filled`: of these, the
    partitions that they hold in full, and of those that they have lost the ones not yet handed off; both of the same
    moment. At most `moves_max` partitions are on the move, unless all move in lockstep. Without `may_end`, the leaving
    nodes stay in the ring.
    """
    if ring.target is None:
        return None
    staying = [ring.nodes[name] for name in ring.target]
    goals, lockstep = place(staying, ring.partitions, ring.replication_factor), moves_in_lockstep(ring, staying)
    full = {name: frozenset(partitions) for name, partitions in filled.items()}
    epoch = ring.epoch + 1
    # What moves is dealt with first, so that what it frees is taken in the same step.
    assignments = [
        _moved(partition, each, goals[partition], full, adopted, epoch) if each.phase is not Phase.STABLE else each
        for partition, each in enumerate(ring.assignments)
    ]
    free = MOVES_MAX if lockstep else min(moves_max, MOVES_MAX)
    free -= sum(each.phase is not Phase.STABLE for each in assignments)
    for partition, each in enumerate(ring.assignments):
        # Not one that has just turned round: it would be the same as turning to where it goes now.
        if free > 0 and each.phase is Phase.STABLE and set(each.current) != set(goals[partition]):
            started = _joining(each.current, goals[partition], adopted, epoch)
            if started is not None:
                assignments[partition] = started
                free -= 1
    if lockstep and not _are_alike(assignments):
        return None  # some partitions are still being filled
    there = all(each.phase is Phase.STABLE for each in assignments) and all(
        set(each.current) == set(goal) for each, goal in zip(assignments, goals, strict=True)
    )
    after = replace(ring, epoch=epoch, assignments=tuple(assignments))
    if may_end and there and all(_has_left(after, name, ring.epoch, full, adopted) for name in ring.leaving()):
        nodes = {name: ring.nodes[name] for name in ring.target}
        return replace(after, nodes=nodes, target=None)
    return after if after.assignments != ring.assignments else None


def _moved(
    partition: int,
    each: Assignment,
    goal: tuple[str, ...],
    filled: Mapping[str, frozenset[int]],
    adopted: Mapping[str, int],
    epoch: int,
) -> Assignment:
    """The next step of a partition that is on the move; the same when it has to wait."""
    fenced = _blocks(each.current, adopted, each.since)
    if each.phase is Phase.SWITCHING:
        # There is no way back from here, and none is needed: a quorum of `next` was alive and filled.
        return Assignment(each.next) if fenced else each
    if set(goal) != set(each.next):
        # Reads go to `current` still, and every write is there: turning back needs nobody's leave.
        other = _joining(each.current, goal, adopted, epoch) if set(goal) != set(each.current) else None
        return other or Assignment(each.current)
    joiners = set(each.next) - set(each.current)
    if not joiners <= adopted.keys():
        return Assignment(each.current)
    current = {name for name in each.next if adopted.get(name, 0) >= each.since}
    full = {name for name in current if partition in filled.get(name, ())}
    if fenced and joiners <= full and len(full) >= quorum_of(len(each.next)):
        return Assignment(each.current, each.next, Phase.SWITCHING, epoch)
    return each


def _joining(
    current: tuple[str, ...], goal: tuple[str, ...], adopted: Mapping[str, int], epoch: int
) -> Assignment | None:
    """The first step from `current` to `goal`; None while it would make writes wait for who isn't there."""
    if not set(goal) - set(current) <= adopted.keys():
        return None
    if sum(name in adopted for name in goal) < quorum_of(len(goal)):
        return None
    return Assignment(current, goal, Phase.JOINING, epoch)


def _blocks(replicas: tuple[str, ...], adopted: Mapping[str, int], epoch: int) -> bool:
    """Whether no quorum of the replicas is without one that has adopted the epoch."""
    return sum(adopted.get(name, 0) >= epoch for name in replicas) > len(replicas) - quorum_of(len(replicas))


def _has_left(
    ring: Ring, name: str, epoch: int, filled: Mapping[str, frozenset[int]], adopted: Mapping[str, int]
) -> bool:
    """Whether a leaving node has handed off what it held, or isn't there to do so."""
    if name not in adopted:
        return not ring.holdings(name)
    return not ring.holdings(name) and adopted[name] >= epoch and not filled.get(name)


def left_to_move(ring: Ring) -> Iterator[Move]:
    """What the change under way has still to move."""
    if ring.target is not None:
        yield from plan(ring, [ring.nodes[name] for name in ring.target]).moves

"""A ring, a plan and a change as JSON has them: what /v1/ring answers and takes, and `everwrite ring` prints."""

from collections.abc import Collection, Mapping
from typing import Annotated, Any, Protocol

import msgspec

from everwrite.crdt.database_keys import DATABASES, SCOPE_PINS, database_pin
from everwrite.crdt.placement import PlacementRule
from everwrite.server.common.placement.plan import (
    Change,
    changed_nodes,
    left_to_move,
    plan,
    retarget,
    separates_keys,
    splits_replica_sets,
)
from everwrite.server.common.placement.ring import Phase, Ring, RingNode

__all__ = [
    "ChangeBody",
    "NodeBody",
    "PinBody",
    "ReplaceBody",
    "State",
    "as_option",
    "change_in",
    "pins_in",
    "placement_shown",
    "plan_shown",
    "ring_shown",
]


class State(Protocol):
    """What a node has said last of itself: the epoch that it goes by, and the partitions that it has in full."""

    @property
    def epoch(self) -> int: ...
    @property
    def filled(self) -> frozenset[int]: ...


class Leaders(Protocol):
    """The region's leaders; see `leases.leadership.Leadership`."""

    @property
    def active(self) -> bool: ...
    @property
    def leaders(self) -> Mapping[str, int]: ...
    @property
    def sole_leader(self) -> str | None: ...
    @property
    def without_leader(self) -> int: ...


class NodeBody(msgspec.Struct, forbid_unknown_fields=True):
    """A node in a change."""

    name: str
    address: Annotated[str, msgspec.Meta(min_length=1)]
    weight: float = 1.0
    rack: str = ""
    roles: tuple[str, ...] = ("data",)

    def node(self) -> RingNode:
        """The node as the ring has it."""
        return RingNode(self.name, self.address, self.weight, self.rack, self.roles)


class ReplaceBody(msgspec.Struct, forbid_unknown_fields=True):
    """A node, by name, and the one that takes its place."""

    old: str
    new: NodeBody


class ChangeBody(msgspec.Struct, forbid_unknown_fields=True, omit_defaults=True):
    """A change of a ring's nodes."""

    add: tuple[NodeBody, ...] = ()
    remove: tuple[str, ...] = ()
    replace: tuple[ReplaceBody, ...] = ()
    weights: dict[str, float] = {}
    regroup: bool = False
    spread: bool | None = None


class PinBody(msgspec.Struct, forbid_unknown_fields=True, omit_defaults=True):
    """Redis databases and key prefixes, each of which is to stay on one replica set."""

    databases: tuple[Annotated[int, msgspec.Meta(ge=0, lt=DATABASES)], ...] = ()
    buckets: tuple[Annotated[str, msgspec.Meta(min_length=1)], ...] = ()


def pins_in(body: bytes) -> list[bytes]:
    """The pins in a request's body, a `PinBody` as JSON. Raises `ValueError` that says what is wrong with it."""
    try:
        wanted = msgspec.json.decode(body, type=PinBody)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise ValueError(f"the body does not name valid pins: {error}") from None
    if wanted == PinBody():
        raise ValueError("the body names nothing to pin: give databases or buckets")
    return [*map(database_pin, wanted.databases), *(prefix.encode() for prefix in wanted.buckets)]


def change_in(body: bytes) -> Change:
    """The change in a request's body, a `ChangeBody` as JSON. Raises `ValueError` that says what is wrong with it."""
    try:
        wanted = msgspec.json.decode(body, type=ChangeBody)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise ValueError(f"the body is not a valid ring change: {error}") from None
    change = Change(
        tuple(each.node() for each in wanted.add),
        wanted.remove,
        tuple((each.old, each.new.node()) for each in wanted.replace),
        tuple(wanted.weights.items()),
        regroup=wanted.regroup,
        spread=wanted.spread,
    )
    if change in (Change(), Change(spread=False)):
        raise ValueError("the body names no change: give add, remove, replace, weights, regroup or spread")
    return change


def ring_shown(ring: Ring, states: Mapping[str, State], alive: Collection[str], leaders: Leaders) -> dict[str, Any]:
    """A ring, its leaders, what its nodes have said of themselves, and how far the change under way has got."""
    left = list(left_to_move(ring))
    moving = [(partition, ring.assignments[partition]) for partition in ring.moving()]
    change = {
        "target": ring.target,
        "leaving": ring.leaving(),
        "partitions_left": len(left) + sum(each.phase is Phase.SWITCHING for _, each in moving),
        "replicas_left": sum(
            not _has_copied(ring, move.partition, states.get(name)) for move in left for name in move.gains
        ),
        "moving": [
            {"partition": partition, "phase": each.phase.name, "current": each.current, "next": each.next}
            for partition, each in moving
        ],
    }
    led = leaders.leaders
    return {
        "region": ring.region,
        "epoch": ring.epoch,
        "partitions": ring.partitions,
        "replication_factor": ring.replication_factor,
        "sharded": ring.sharded,
        "leases_active": leaders.active,
        "leader": leaders.sole_leader,
        "partitions_without_leader": leaders.without_leader,
        "nodes": [
            _node_shown(ring, name, states.get(name), name in alive) | {"partitions_led": led.get(name, 0).bit_count()}
            for name in sorted(ring.nodes)
        ],
        "change": change if ring.target is not None else None,
    }


def _has_copied(ring: Ring, partition: int, state: State | None) -> bool:
    """Whether a joining node has filled a partition. In lockstep, the ring shows that only once all are filled."""
    assignment = ring.assignments[partition]
    if state is None or assignment.phase is not Phase.JOINING:
        return False
    return state.epoch >= assignment.since and partition in state.filled


def placement_shown(rule: PlacementRule) -> dict[str, Any]:
    """The name of a placement rule, its pinned prefixes and, if there are any, its pinned databases."""
    databases = {pin: number for number in range(DATABASES) if (pin := database_pin(number)) in rule.pins}
    prefixes = [pin.decode("utf-8", "backslashreplace") for pin in rule.pins if pin not in databases | SCOPE_PINS]
    return {"rule": rule.name, "pinned": prefixes} | ({"pinned_databases": [*databases.values()]} if databases else {})


def _node_shown(ring: Ring, name: str, state: State | None, alive: bool) -> dict[str, Any]:
    node, holdings = ring.nodes[name], ring.holdings(name)
    return {
        "name": name,
        "address": node.address,
        "weight": node.weight,
        "rack": node.rack,
        "roles": node.roles,
        "alive": alive,
        "leaving": name in ring.leaving(),
        "epoch": state.epoch if state is not None else None,
        "partitions": len(holdings),
        "filled": len(holdings & state.filled) if state is not None else None,
    } | ({"group": node.group} if node.group else {"spare": True} if node.spare else {})


def plan_shown(ring: Ring, change: Change, partition_bytes: int | None) -> dict[str, Any]:
    """What a change would move; `partition_bytes` is about what one partition takes, None when that isn't known.

    Raises `ValueError` when the change can't be made.
    """
    nodes = changed_nodes(ring, change)
    retarget(ring, nodes)  # for what it refuses
    found = plan(ring, nodes)
    gained, lost = found.gained(), found.lost()

    def about(replicas: int) -> int | None:
        return None if partition_bytes is None else replicas * partition_bytes

    return {
        "region": ring.region,
        "epoch": ring.epoch,
        "nodes": [
            {
                "name": name,
                "partitions": len(ring.holdings(name)),
                "gains": gained[name],
                "loses": lost[name],
                "bytes": about(gained[name]),
            }
            for name in sorted({*ring.nodes, *(node.name for node in nodes)})
        ],
        "partitions": len(found.moves),
        "replicas": found.replicas,
        "bytes": about(found.replicas),
        "spares": [node.name for node in nodes if node.spare],
        "separates_keys": separates_keys(ring, nodes),
        "splits_replica_sets": splits_replica_sets(ring, nodes),
        "moves": [{"partition": move.partition, "gains": move.gains, "loses": move.losses} for move in found.moves],
    }


def as_option(node: RingNode) -> str:
    """A node as `everwrite ring apply --add` takes it."""
    weight, rack = f",weight={node.weight:g}" * (node.weight != 1), f",rack={node.rack}" * bool(node.rack)
    roles = f",roles={'+'.join(node.roles)}" * (node.roles != ("data",))
    return f"{node.name}={node.address}{weight}{rack}{roles}"

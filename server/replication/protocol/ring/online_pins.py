"""Adds pins to the placement rule of a running cluster; see docs/internals/protocols/ring.md. Sans-I/O.

While all partitions of each region share their replicas and their leader, nothing depends on a key's partition, so the
nodes can switch rules one after another. An *order* for each new pin replicates through the logs. Each node switches
when it has the order, and confirms that.

Invariant: no ring change separates partitions until every node that an order names has confirmed it, or has left.

A scope pin can also be added to a sharded cluster, as long as it covers no keys.
"""

import logging
import math
from collections.abc import Callable, Collection, Iterable
from dataclasses import replace
from typing import Final

import msgspec

from everwrite.api.database import Database
from everwrite.bindings import access
from everwrite.crdt.database_keys import SCOPE_PINS
from everwrite.crdt.placement import PlacementRule
from everwrite.replica.sharding.placement_switch import switch_placement
from everwrite.server.common.placement.barrier import awaited_nodes, participants
from everwrite.server.common.placement.plan import is_uniform, moves_in_lockstep, surplus_nodes
from everwrite.server.common.placement.ring import Ring
from everwrite.server.common.placement.view import as_option
from everwrite.server.replication.protocol.effects import Effect, Log
from everwrite.server.replication.protocol.ring.membership import Membership
from everwrite.server.replication.protocol.wire.messages import Hello

__all__ = ["OnlinePins", "forget_orders", "ordered_pins", "with_pins"]

# Far longer than an order takes to follow its survey.
HOLD_SECONDS: Final = 15.0

_PREFIX: Final = b"pins/"
_ORDER: Final = _PREFIX + b"order/"
_DONE: Final = _PREFIX + b"done/"
_NODES: Final = msgspec.msgpack.Decoder(list[str])


def ordered_pins(store: Database) -> dict[bytes, list[str]]:
    """The pins that were ordered online, each with the data nodes of that time as REGION/NODE."""
    return {name.removeprefix(_ORDER): _NODES.decode(value) for name, value in store.system_items(_ORDER) if value}


def forget_orders(store: Database) -> None:
    """Drop all orders and confirmations, so that they do not undo an offline migration."""
    for name, value in store.system_items(_PREFIX):
        if value:
            store.system_set(name, b"")


def with_pins(rule: PlacementRule, pins: Iterable[bytes]) -> PlacementRule:
    """`rule` with exactly these pins. Raises `ValueError` if it cannot have them."""
    return PlacementRule(rule.bits, pins, rule.slots)


class OnlinePins:
    """One node's part. Call `step` about once a second."""

    def __init__(self, store: Database, membership: Membership, emit: Callable[[Effect], None]) -> None:
        self._store, self._membership, self._emit = store, membership, emit
        self._name = f"{membership.identity.region}/{membership.identity.node}"
        self._held_until = -math.inf
        self._was_holding = False
        self._problem = ""
        self._superseded: list[PlacementRule] = []  # a reader in another thread may still use them

    # -- ordering ---------------------------------------------------------------------------------

    def prepare(self, now: float) -> str | None:
        """Why this node cannot take an order. If it can, it starts no moves for `HOLD_SECONDS`, and returns None."""
        rings = self._membership.rings()
        if self._membership.ring is None:
            return f"{self._name} has no ring yet"
        for region, ring in rings.items():
            if ring.target is not None:
                return f"region {region} is rebalancing: wait for that to finish"
            if ring.sharded:
                return self._sharded_obstacle(ring)
        if not self._can_switch():
            doing = "bootstrapping" if self._membership.holdings() else "dropping the partitions that it has lost"
            return f"{self._name} is still {doing}: wait for that to finish"
        self._held_until = now + HOLD_SECONDS
        return None

    def idle_scope_pins(self) -> list[bytes]:
        """The scope pins that cover none of this node's keys."""
        return [pin for pin in SCOPE_PINS if not any(k.startswith(pin) for k, _ in access.keys(self._store, pin, 1))]

    def ordered(self) -> set[bytes]:
        """The pins that have been ordered, as far as this node knows."""
        return set(ordered_pins(self._store))

    def order(self, pins: Iterable[bytes]) -> None:
        """Have all nodes add `pins`, once each has been prepared. Raises `StorageError`."""
        nodes = msgspec.msgpack.encode(participants(self._membership.rings(), leaving=False))
        for pin in pins:
            self._store.system_set(_ORDER + pin, nodes)

    def awaited(self) -> list[str]:
        """The data nodes that have yet to confirm an order."""
        orders = ordered_pins(self._store)

        def has_confirmed(node: str) -> bool:
            return all(pin in self._done(node) for pin, nodes in orders.items() if node in nodes)

        return awaited_nodes(self._membership.rings(), has_confirmed, leaving=False) if orders else []

    # -- following orders -------------------------------------------------------------------------

    def step(self, now: float) -> bool:
        """Switch and confirm as ordered. Returns whether the log or `holds_moves` has changed. Raises StorageError."""
        orders, wrote = ordered_pins(self._store), False
        if orders and self._add(orders):
            own = {pin for pin, nodes in orders.items() if self._name in nodes}
            if wrote := not own <= set(self._done(self._name)):
                self._store.system_set(_DONE + self._name.encode(), self._store.placement.encode())
        was_holding, self._was_holding = self._was_holding, self.holds_moves(now)
        if self._was_holding and not was_holding:
            nodes = ", ".join(self.awaited()) or "all nodes"
            self._emit(Log(logging.INFO, "rebalance_held", f"rebalancing waits until {nodes} have the new pins"))
        return wrote or was_holding or self._was_holding

    def holds_moves(self, now: float) -> bool:
        """Whether the ring change that is under way must not begin to move partitions."""
        ring = self._membership.ring
        if ring is None or ring.target is None or not is_uniform(ring):
            return False
        unconfirmed = now < self._held_until or bool(self.awaited())
        return unconfirmed and not moves_in_lockstep(ring, [ring.nodes[name] for name in ring.target])

    def has_diverged(self, hello: Hello) -> bool:
        """Whether a connected peer has switched, while this node's region was sharded too early to follow."""
        ring = self._membership.ring
        if not self._problem or ring is None or is_uniform(ring):
            return False
        return not set(self._done(f"{hello.region}/{hello.node}")) <= set(self._store.placement.pins)

    # -- hellos -----------------------------------------------------------------------------------

    def mask(self) -> int:
        """`Hello.ordered_pins`."""
        pins = self._store.placement.pins
        orders = ordered_pins(self._store) if pins else {}
        return sum(1 << index for index, pin in enumerate(pins) if pin in orders or pin in SCOPE_PINS)

    def catch_up(self, theirs: PlacementRule, mask: int) -> None:
        """Add the pins that a peer has by order, unless the rules differ otherwise. Raises `StorageError`."""
        own, ordered = self._store.placement, {pin for index, pin in enumerate(theirs.pins) if mask >> index & 1}
        if with_pins(own, ()) == with_pins(theirs, ()) and set(theirs.pins) - set(own.pins) <= ordered:
            self._add(ordered)

    def is_behind(self, theirs: PlacementRule) -> bool:
        """Whether a peer's rule lacks only pins that were ordered, so that it will `catch_up` or disconnect."""
        own = self._store.placement
        missing = set(own.pins) - set(theirs.pins)
        online = {*ordered_pins(self._store), *SCOPE_PINS}
        return missing <= online and theirs == with_pins(own, set(own.pins) - missing)

    # -- helpers ----------------------------------------------------------------------------------

    def _sharded_obstacle(self, ring: Ring) -> str:
        """Says how to pin although `ring` is sharded. A pin's keys are in all partitions, so all must meet."""
        peers = self._membership.peers
        announced = {**peers.announced(), self._name: peers.own_address}
        nodes = [
            replace(node, address=announced.get(f"{ring.region}/{node.name}") or node.address or "HOST:PORT")
            for node in surplus_nodes(ring)
        ]
        removes = " ".join(f"--remove {node.name}" for node in nodes)
        adds = " ".join(f"--add {as_option(node)}" for node in nodes)
        return (
            f"region {ring.region} is sharded. If one replica set has room for all of its keys, pin online: at a node "
            f"of that region run `everwrite ring apply {removes} --wait`, leave the removed nodes running, repeat this "
            f"command ten minutes later, and run `everwrite ring apply --spread {adds}`. Otherwise stop the cluster "
            "and run `everwrite ring migrate`"
        )

    def _add(self, pins: Collection[bytes]) -> bool:
        """Switch to the rule with these further pins, if that is possible now. Returns whether the rule has them."""
        before = self._store.placement
        if set(pins) <= set(before.pins):
            return True
        try:
            rule = with_pins(before, {*before.pins, *pins})
        except ValueError as error:
            return self._refuse(str(error))
        if not (self._can_switch() or set(pins) <= {*before.pins, *self.idle_scope_pins()}):
            return self._refuse("it stores only some partitions")
        self._superseded.append(before)
        if not switch_placement(self._store, rule):
            self._superseded.pop()
            return False
        self._held_until, self._problem = -math.inf, ""
        self._emit(Log(logging.INFO, "placement", f"this node now places keys by {rule}"))
        return True

    def _refuse(self, problem: str) -> bool:
        if problem != self._problem:
            self._problem = problem
            self._emit(Log(logging.ERROR, "pin_failed", f"this node cannot add the pins that were ordered: {problem}"))
        return False

    def _can_switch(self) -> bool:
        """Whether the store has either all keys or none."""
        ring, store = self._membership.ring, self._store
        # A node that has been removed purges by partition, and would overlook keys that enter a purged one.
        holds_all = ring is not None and is_uniform(ring) and self._membership.holdings()
        if ring is not None and holds_all and not any(store.unfilled_partitions(ring.bits)):
            return True
        return not any(store.digest_leaves())

    def _done(self, node: str) -> tuple[bytes, ...]:
        return PlacementRule.decode(self._store.system_get(_DONE + node.encode()) or b"").pins

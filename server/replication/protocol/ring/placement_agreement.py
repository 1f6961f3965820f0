"""Keeps all nodes of a cluster on one placement rule; see docs/reference/sharding.md. Sans-I/O.

A new node cannot tell whether it founds a cluster or joins one. It starts with hash tags *provisionally* and adopts the
rule of the first peer whose rule is final, as that of a store from 0.1 is. A node that expects cluster clients
starts with slots instead, and gives way to provisional hash tags too: such a peer may have data, or lack slots.
Pins in the settings are binding, so a node with pins adopts only a rule that has them, and new nodes without give way.

Invariant: nothing but hellos is accepted from a peer with another rule, except while pins are added online.
"""

import logging
from collections.abc import Callable

from everwrite.api.database import Database
from everwrite.crdt.database_keys import SCOPE_PINS, database_pin
from everwrite.crdt.placement import WHOLE_KEY, PlacementRule
from everwrite.errors import ConfigError, FormatError, PeerError, translating
from everwrite.replica.identity import PlacementState
from everwrite.replica.sharding.placement_switch import set_placement
from everwrite.server.common.settings.config import NodeConfig
from everwrite.server.replication.protocol.effects import Effect, Log
from everwrite.server.replication.protocol.reports import origin_names
from everwrite.server.replication.protocol.ring.membership import Membership
from everwrite.server.replication.protocol.ring.online_pins import OnlinePins, ordered_pins
from everwrite.server.replication.protocol.wire.messages import Hello

__all__ = ["PlacementAgreement", "choose_placement"]


def choose_placement(config: NodeConfig, store: Database) -> None:
    """Give a store that no node has used its rule, before the node starts.

    Raises `ConfigError` if a migration is unfinished, or the settings ask for another rule than the store has.
    """
    state = store.identity.placement_state
    if state in (PlacementState.EXPORTED, PlacementState.IMPORTING):
        raise ConfigError(
            f"{store.path}: a placement migration is unfinished; run the same `everwrite ring migrate` command again"
        )
    pins = [*(prefix.encode() for prefix in config.pinned_buckets), *map(database_pin, config.pinned_databases)]
    automatic = config.placement == "auto"
    bits = 0 if config.placement == "whole-key" else config.partitions.bit_length() - 1
    slots = config.placement == "slots" or (automatic and config.redis_cluster)
    with translating(ValueError, ConfigError, f"{'pinned_buckets' if config.pinned_buckets else 'pinned_databases'}: "):
        wanted = PlacementRule(bits, pins, slots)
    unbound = store.placement == WHOLE_KEY or state is PlacementState.PROVISIONAL
    if unbound and not origin_names(store):
        set_placement(store, wanted, PlacementState.PROVISIONAL if automatic else PlacementState.FINAL)
    elif pins or not automatic:
        differing = (set(wanted.pins) ^ set(store.placement.pins)) - {*ordered_pins(store), *SCOPE_PINS}
        if differing or config.placement not in ("auto", store.placement.name):
            raise ConfigError(
                f"{store.path} places keys by {store.placement}, but the settings placement, pinned_buckets and "
                f"pinned_databases ask for {wanted}: remove these settings, or stop the cluster and run "
                "`everwrite ring migrate`"
            )
        if state is PlacementState.PROVISIONAL and not automatic:
            set_placement(store, store.placement)


def _gives_way(rule: PlacementRule, other: PlacementRule) -> bool:
    """Whether a provisional `rule` gives way to another provisional one."""
    return rule.slots if rule.pins == other.pins else not rule.pins


def _keeps_pins(rule: PlacementRule, final: PlacementRule, ordered_mask: int) -> bool:
    """Whether a peer's `final` rule fits the pins of `rule`: it has them, and only others that were added online."""
    original = {pin for index, pin in enumerate(final.pins) if not ordered_mask >> index & 1}
    return not rule.pins or original <= set(rule.pins) <= set(final.pins)


class PlacementAgreement:
    """Compares this node's rule with that of each peer. Without a database the rule is whole-key, and final."""

    def __init__(self, membership: Membership, emit: Callable[[Effect], None]) -> None:
        self._membership, self._store, self._emit = membership, membership.database, emit
        self._agreeing: set[tuple[str, str]] = set()
        self.pins = OnlinePins(self._store, membership, emit) if self._store is not None else None
        store, ring, rule = self._store, membership.ring, membership.placement
        if store is not None and ring is not None and not ring.sharded and rule.bits not in (0, ring.bits):
            # The store has every key, so it can follow a change of the number of partitions by itself.
            set_placement(store, PlacementRule(ring.bits, rule.pins, rule.slots), store.identity.placement_state)

    @property
    def provisional(self) -> bool:
        """Whether this node would still adopt the rule of a peer."""
        return self._store is not None and self._store.identity.placement_state is PlacementState.PROVISIONAL

    def holds_moves(self, now: float) -> bool:
        """Whether a rebalance has to wait until all nodes have added the ordered pins."""
        return self.pins is not None and self.pins.holds_moves(now)

    def greeting(self) -> tuple[bytes, bool, int]:
        """`Hello.placement`, `Hello.provisional` and `Hello.ordered_pins`."""
        return self._membership.placement.encode(), self.provisional, self.pins.mask() if self.pins is not None else 0

    def check(self, hello: Hello, *, dialled: bool) -> bool:
        """Compare rules, and adopt the peer's if this node should. `dialled`: this node has opened the connection.

        Returns whether the rule has changed; all other connections must then be closed. Raises `PeerError` if the rules
        stay different, and what `set_placement` raises.
        """
        who, own = f"peer {hello.region}/{hello.node}", self._membership.placement
        try:
            theirs = PlacementRule.decode(hello.placement)
        except FormatError as error:
            raise PeerError(f"{who} uses an {error}", cause="placement_mismatch") from None
        if theirs != own and self.pins is not None and not self.provisional:
            self.pins.catch_up(theirs, hello.ordered_pins)
            own = self._membership.placement
            if not dialled and self.pins.is_behind(theirs):
                return False
        if theirs == own:
            self._note_agreement(hello)
            return False
        if own.bits and theirs.bits and own.bits != theirs.bits:
            raise PeerError(
                f"{who} divides keys into {1 << theirs.bits} partitions, and this node into {1 << own.bits}: "
                "configure the same number in the whole cluster",
                cause="region_mismatch",
            )
        if hello.provisional and (_gives_way(theirs, own) or not self.provisional) and not dialled:
            # The peer reads this node's hello first, and then adopts the rule or disconnects.
            return False
        prevails = _gives_way(own, theirs) if hello.provisional else _keeps_pins(own, theirs, hello.ordered_pins)
        if self._store is not None and self.provisional and prevails and self._can_adopt(theirs):
            set_placement(
                self._store, theirs, PlacementState.PROVISIONAL if hello.provisional else PlacementState.FINAL
            )
            self._agreeing.clear()
            self._note_agreement(hello)
            self._emit(Log(logging.INFO, "placement", f"adopted the placement rule {theirs} from {who}"))
            return True
        raise PeerError(
            f"{who} places keys by {theirs}, and this node by {own}: run `everwrite ring migrate` on the nodes that "
            "have the wrong rule, or start them with empty data directories",
            cause="placement_mismatch",
        )

    def _can_adopt(self, rule: PlacementRule) -> bool:
        """Whether the switch leaves every key on its replicas."""
        assert self._store is not None
        if not self._membership.sharded:
            return True
        return not self._store.has_displaced_keys and not ((rule.pins or rule.slots) and self._store.key_count())

    def _note_agreement(self, hello: Hello) -> None:
        """Make the rule final if the peer's is, or once the whole region and a node of each other region share it."""
        if self._store is None or not self.provisional:
            return
        self._agreeing.add((hello.region, hello.node))
        own = self._membership.identity.region
        regions = {region for region, _ in self._agreeing}
        if not hello.provisional or all(
            (peer.region, peer.node) in self._agreeing if peer.region == own else peer.region in regions
            for peer in self._membership.peers
        ):
            set_placement(self._store, self._store.placement)

"""A node's ring, repairs and regions, as HTTP looks at them and asks for something."""

from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from typing import Any

from everwrite.api.database import Database
from everwrite.crdt.placement import PlacementRule
from everwrite.errors import StorageError
from everwrite.server.common.placement import driver
from everwrite.server.common.placement.plan import Change
from everwrite.server.common.placement.ring import Ring
from everwrite.server.common.placement.view import State
from everwrite.server.common.planning.changes import Change as RuleChange
from everwrite.server.control.config_sync.roll import newest_stores
from everwrite.server.control.region_health.drains import Drains
from everwrite.server.control.region_health.failed_regions import end_failure
from everwrite.server.control.rings.convergence import Convergence
from everwrite.server.control.rings.former_nodes import record_change
from everwrite.server.replication.leadership.leadership import Leadership
from everwrite.server.replication.protocol.identity.expulsions import expel, expelled_stores, stores_of
from everwrite.server.replication.replicator.network.transport import Transport
from everwrite.server.replication.replicator.replication import Replicator
from everwrite.server.requests.homes.homes import Homes

__all__ = ["LocalRegions", "LocalRing"]


class LocalRing:
    """A running node's view of its ring, and its requests to change it. `spreads`: the setting `spread`."""

    def __init__(self, store: Database, replicator: Replicator, transport: Transport, spreads: bool) -> None:
        self.spreads = spreads
        self._store = store
        self._replicator = replicator
        self._transport = transport

    @property
    def ring(self) -> Ring | None:
        """The ring that the node goes by."""
        return self._replicator.membership.ring

    @property
    def placement(self) -> PlacementRule:
        """The rule that maps keys to partitions."""
        return self._store.placement

    def states(self) -> tuple[Mapping[str, State], Collection[str]]:
        """What each node of the region has said of itself, and which are alive."""
        membership = self._replicator.membership
        return membership.states, membership.heard()

    def left_out(self) -> str:
        """See `Residency.left_out`."""
        return self._replicator.membership.residency.left_out()

    def leadership(self) -> Leadership:
        """The region's leaders, as far as this node knows them."""
        leases, ring = self._replicator.leases, self.ring
        own = self._replicator.identity
        stores = {
            peer.node: peer.origin >> 16
            for peer in self._replicator.peers
            if peer.region == own.region and peer.node is not None and peer.origin is not None
        }
        stores[own.node] = self._store.store_id
        return Leadership(own.node, 0 if ring is None else ring.partitions, leases.shown, leases.statistics(), stores)

    def announced_address(self, node: str) -> str | None:
        """Where a node of the region last said that it listens, which may be newer than its address in the ring."""
        own, peers = self._replicator.identity, self._replicator.peers
        if node == own.node:
            return peers.own_address or None
        return next((peer.announced for peer in peers if (peer.region, peer.node) == (own.region, node)), None)

    def fills(self) -> list[dict[str, Any]]:
        """What this node is filling, and what for it waits: see `Filling.fills`."""
        return self._replicator.filling.fills()

    def partition_bytes(self) -> int | None:
        """About what one partition takes on disk, as keys are spread by their hashes; None: this node holds none."""
        held = len(self._replicator.membership.filled)
        if not held:
            return None
        figures = self._store.statistics()
        return sum(figures[name] for name in ("memtable_bytes", "frozen_bytes", "table_bytes")) // held

    def change(self, change: Change) -> driver.Request:
        """Have a change made."""
        # The driver reports a bad change, and a node may have to be replaced because its disk is full.
        with suppress(ValueError, StorageError):
            if self.ring is not None and record_change(self._store, self.ring, change):
                self._transport.local_write()
        return self._transport.change_ring(change)

    def forget(self, request: driver.Request) -> None:
        """Nobody waits for a change any more."""
        self._replicator.membership.forget(request)


class LocalRegions:
    """The regions as a running node shows and changes them. `violation` is that of `Planner`."""

    def __init__(
        self,
        store: Database,
        replicator: Replicator,
        transport: Transport,
        convergence: Convergence,
        homes: Homes,
        drains: Drains,
        violation: Callable[[RuleChange], str],
    ) -> None:
        self._violation = violation
        self.drain = drains.start
        self.draining = drains.status
        self._drained, self._drop_drain = homes.drained, homes.drop_drain
        self._homes = homes.by_name
        self.prove = convergence.start
        self.proof = convergence.status
        self._store = store
        self._replicator = replicator
        self._transport = transport

    def shown(self) -> list[dict[str, Any]]:
        """Every region with its nodes: `store` (12 hexadecimal digits, None: unknown) and `state`.

        `drained_to`: the region that writes for it, if any; `homes`: the prefixes and databases that are written there.
        """
        expelled, stores = expelled_stores(self._store), newest_stores(self._store, self._replicator.peers)
        own = self._replicator.identity
        linked = [peer for peer in self._replicator.peers if peer.receiver is not None or peer.sender is not None]
        there = {(peer.region, peer.node) for peer in linked} | {own[1:]}
        rings = self._replicator.membership.rings()
        named = {(region, node) for region, ring in rings.items() for node in ring.nodes}
        regions: dict[str, list[dict[str, Any]]] = {}
        # A ring says who is in its region now. Only an expelled region has none, and is shown by its stores.
        for place in sorted(named | {place for place in stores if place[0] not in rings}):
            store = stores.get(place)
            state = "expelled" if store in expelled else "connected" if place in there else "away"
            node = {"node": place[1], "store": None if store is None else f"{store:012x}", "state": state}
            regions.setdefault(place[0], []).append(node)
        drained, homes = self._drained(), self._homes()
        return [
            {
                "region": region,
                "drained_to": drained.get(region),
                "homes": [name for name, home in homes.items() if home == region],
                "nodes": nodes,
            }
            for region, nodes in regions.items()
        ]

    def expel(self, region: str, *, force: bool, dry_run: bool = False) -> str | None:
        """Expel a region, or with `dry_run` only check. Returns the reason for a refusal, or None."""
        stores = stores_of(self._store, region, self._replicator.peers)
        if not stores:
            return f"no store of a region {region} is known here: there is nothing to expel"
        if obstacle := self._violation(RuleChange(expel=region, force=force)):
            return obstacle
        if dry_run:
            return None
        expel(self._store, region, stores)
        # A region that rejoins under its name is neither failed nor drained.
        end_failure(self._store, region)
        # While the drain lasts, a takeover also fences the unreplicated writes of its stand-in.
        if self._replicator.reachable().get(self._drained().get(region, "")) != []:
            self._drop_drain(region)
        self._transport.local_write()
        return None

"""The store, its clock and the replicator, on which every other subsystem builds."""

import random
from collections.abc import Mapping, Sequence

from everwrite.api.database import Database
from everwrite.replica.store import clock_of
from everwrite.server.common.placement.region_paths import Topology
from everwrite.server.common.settings.config import NodeConfig
from everwrite.server.common.settings.policies import Policies
from everwrite.server.common.settings.version import software_version
from everwrite.server.common.util.fair_shares import Overuse
from everwrite.server.control.healing.healer import Healer, HealingRecord, TableDamage
from everwrite.server.replication.protocol.clock_watch import ClockWatch
from everwrite.server.replication.protocol.peer import PeerAddress
from everwrite.server.replication.protocol.protocol import Identity
from everwrite.server.replication.protocol.reports import origin_names
from everwrite.server.replication.protocol.ring.placement_agreement import choose_placement
from everwrite.server.replication.protocol.ring.ring_setup import announced_address, ring_setup
from everwrite.server.replication.protocol.settings import ReplicationSettings
from everwrite.server.replication.replicator.replication import Replicator
from everwrite.server.replication.replicator.syncer import Syncer
from everwrite.server.services.conflicts.journal import Journal

__all__ = ["Core"]


class Core:
    """A node's settings, store and sans-I/O replication state."""

    def __init__(
        self,
        config: NodeConfig,
        store: Database,
        policies: Policies,
        journal: Journal,
        healing: HealingRecord | None = None,
    ) -> None:
        self.config, self.store, self.policies, self.journal = config, store, policies, journal
        # For the replies to clients. Replication has a syncer of its own.
        self.syncer = syncer = Syncer(store) if store.durability == "always" else None
        damage = TableDamage(config.data)
        self.overuse = Overuse()
        self.identity = Identity(config.cluster, config.region, config.node)
        choose_placement(config, store)
        self.clock = ClockWatch(clock_of(store), config.region, lambda: len(self.replicator.peers) > 0)
        self.replicator: Replicator = Replicator(
            store,
            self.identity,
            [PeerAddress(peer.region, peer.node, peer.address) for peer in config.peers],
            rng=random.Random(),
            settings=ReplicationSettings(
                max_clock_drift_ms=config.max_clock_drift_ms,
                request_timeout=config.request_timeout_ms / 1000,
                busy_timeout=config.busy_timeout_ms / 1000,
                reconcile_bytes_per_second=config.fill_bytes_per_second,
                link_bytes_per_second=config.link_bytes_per_second,
                anti_entropy_interval=config.anti_entropy_seconds,
            ),
            software=software_version(),
            ring=ring_setup(config, store),
            topology=Topology.parse(config.topology),
            clock=self.clock,
            is_damaged=damage.poll,
            awaits_sync=lambda timestamp: syncer is not None and syncer.owes(timestamp),
            keep_void=journal.keep_void,
        )
        self.replicator.peers.own_address = announced_address(config)
        self.clock.check()
        self.membership = self.replicator.membership
        self.healer = Healer(config, store, self.replicator, damage, healing or HealingRecord())

    def reachable(self) -> dict[str, list[str]]:
        """The reachable nodes of each other region."""
        return self.replicator.reachable()

    def reachable_members(self) -> dict[str, list[str]]:
        """As `reachable`, without the expelled regions."""
        return {region: nodes for region, nodes in self.reachable().items() if region not in self.membership.left_out}

    def data_nodes(self, region: str) -> Sequence[str]:
        """The nodes of a region that store keys, unless it was expelled."""
        ring = None if region in self.membership.left_out else self.membership.ring_of(region)
        return () if ring is None else ring.data_nodes()

    def other_nodes(self) -> list[str]:
        """The other nodes in this region's ring."""
        ring = self.membership.ring
        return sorted(ring.nodes.keys() - {self.config.node}) if ring else []

    def other_data_nodes(self) -> set[str]:
        """The other nodes in this region's ring that store keys."""
        ring = self.membership.ring
        return {*ring.data_nodes()} - {self.config.node} if ring is not None else set()

    def origin_names(self) -> Mapping[int, tuple[str, str]]:
        """Region and node id by origin, as far as they are known."""
        return origin_names(self.store)

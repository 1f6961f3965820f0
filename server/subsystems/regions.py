"""Agreements between regions: proofs, homes, counter rights, drains, regional databases, the configuration."""

from __future__ import annotations

from functools import partial

from everwrite.server.failover.drains import Drains
from everwrite.server.homes.broadcast import Broadcast
from everwrite.server.homes.database_homes import move_databases
from everwrite.server.homes.homes import Homes
from everwrite.server.homes.move_sync import MoveSync
from everwrite.server.homes.regional_databases import RegionalDatabases
from everwrite.server.peers.request_kinds import CONFIG, POSITIONS, PROVE
from everwrite.server.quorum.counter_rights import Rights
from everwrite.server.ring_control.convergence import Convergence
from everwrite.server.ring_control.ring_host import LocalComparing, LocalRegions
from everwrite.server.subsystems.core import Core
from everwrite.server.subsystems.messaging import Messaging
from everwrite.server.subsystems.multi_node import MultiNode
from everwrite.server.subsystems.redis_server import RedisServer
from everwrite.server.subsystems.routing import Routing

__all__ = ["Regions"]


class Regions:
    """This node's part in what regions decide together. `control` carries out an operator's requests."""

    def __init__(
        self, core: Core, redis: RedisServer, messaging: Messaging, routing: Routing, multi_node: MultiNode
    ) -> None:
        config, store, replicator, membership = core.config, core.store, core.replicator, core.membership
        transport, coordination, remote = messaging.transport, routing.coordination, routing.remote
        self.convergence = Convergence(
            store,
            region=config.region,
            node=config.node,
            regions=routing.reachable_with_own,
            positions=multi_node.watermarks.positions,
            comparing=LocalComparing(replicator, transport),
            call=remote.ask,
            rings=membership.rings,
            stores=lambda: membership.stores,
            drift_ms=config.max_clock_drift_ms,
            interval=replicator.settings.anti_entropy_interval,
        )
        remote.servers.update({POSITIONS: multi_node.watermarks.serve, PROVE: self.convergence.serve})

        def members(kind: int | None) -> dict[str, list[str]]:
            return {
                region: nodes for region, nodes in core.reachable(kind).items() if region not in membership.left_out
            }

        self.homes = Homes(
            store,
            messaging.arrivals,
            coordination,
            remote,
            region=config.region,
            configured={bucket.prefix.encode(): bucket.home for bucket in config.buckets if bucket.home is not None},
            regions=core.reachable,
            neighbours=core.other_nodes,
            changed=redis.frontend.set_homes,
            tunnelled=transport.is_tunnelled,
            joined=transport.local_write,
        )
        broadcast = Broadcast(remote, place=(config.region, config.node), regions=members, neighbours=core.other_nodes)
        self.move_sync = MoveSync(
            self.homes,
            broadcast,
            met=lambda: {region for region, _ in core.origin_names().values()},
            stores="data" in config.roles,
        )
        self.rights = Rights(
            store,
            remote,
            place=(config.region, config.node),
            holders=membership.holders_of,
            names=core.origin_names,
            recovered=lambda: replicator.statistics()["reporting"] > 0,
            changed=transport.local_write,
            apart=coordination.gate.apart,
        )
        self.drains = Drains(
            self.homes, self.rights, remote, region=config.region, node=config.node, neighbours=core.other_nodes
        )
        self.control = LocalRegions(store, replicator, transport, self.convergence, self.homes, self.drains)
        multi_node.scatter.home_of = routing.serial.home_of = self.homes.home_of
        routing.serial.has_home = self.homes.has_own
        neighbours = coordination.living_neighbours
        self.configuration = self.control.configuration(config, partial(core.reachable, CONFIG), neighbours, remote)
        databases = RegionalDatabases(
            store,
            redis.frontend,
            remote,
            place=(config.region, config.node),
            regions=members,
            neighbours=core.other_nodes,
            homed=self.homes.homed_prefixes,
        )
        databases.follow(self.configuration.document.settings)
        self.configuration.followers.append(databases.follow)
        self.configuration.before_change.append(databases.check)
        self.homes.is_regional = databases.is_regional
        # Last, because it acts: no later check may refuse the change.
        self.configuration.before_change.append(partial(move_databases, self.homes))
        self.configuration.after_change.append(databases.confirm)
        redis.control.info_fields["everwrite"].append(databases.info)

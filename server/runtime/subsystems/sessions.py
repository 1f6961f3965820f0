"""Assembly of causal sessions, which draw on most other subsystems."""

from __future__ import annotations

from everwrite.server.replication.protocol.peer import called
from everwrite.server.replication.protocol.request_kinds import HOME_PIPELINE
from everwrite.server.requests.homes.pipelines import Pipelines
from everwrite.server.requests.sessions.causal_sessions import Sessions
from everwrite.server.runtime.subsystems.core import Core
from everwrite.server.runtime.subsystems.messaging import Messaging
from everwrite.server.runtime.subsystems.multi_node import MultiNode
from everwrite.server.runtime.subsystems.redis_server import RedisServer
from everwrite.server.runtime.subsystems.regions import Regions
from everwrite.server.runtime.subsystems.routing import Routing

__all__ = ["assemble_sessions"]


def assemble_sessions(
    core: Core, redis: RedisServer, messaging: Messaging, routing: Routing, multi_node: MultiNode, regions: Regions
) -> Sessions:
    """Build the service for requests with a session token, a home region or a cross-region consistency level."""
    config, peers = core.config, core.replicator.peers

    def direct() -> dict[str, list[str]]:
        linked = core.reachable(HOME_PIPELINE)
        return {region: nodes for region, nodes in linked.items() if not messaging.transport.is_tunnelled(region)}

    return Sessions(
        core.store,
        redis.frontend,
        routing.coordination,
        routing.remote,
        take_apart=multi_node.scatter.take_apart,
        timeout_seconds=config.request_timeout_ms / 1000,
        arrivals=messaging.arrivals,
        watermarks=multi_node.watermarks,
        regions=core.reachable,
        rings=core.membership.rings,
        ahead=peers.ahead,
        holders=lambda positions: [called(config.region, peer) for peer in peers.holding(positions)],
        homes=regions.homes,
        pipelines=Pipelines(
            core.store, redis.frontend, regions.homes, routing.coordination, routing.remote, regions=direct
        ),
    )

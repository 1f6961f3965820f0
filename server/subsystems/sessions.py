"""Assembly of causal sessions, which draw on most other subsystems."""

from __future__ import annotations

from everwrite.server.homes.pipelines import Pipelines
from everwrite.server.peers.peer import called
from everwrite.server.peers.request_kinds import HOME_PIPELINE
from everwrite.server.sessions.causal_sessions import Sessions
from everwrite.server.subsystems.core import Core
from everwrite.server.subsystems.messaging import Messaging
from everwrite.server.subsystems.multi_node import MultiNode
from everwrite.server.subsystems.redis_server import RedisServer
from everwrite.server.subsystems.regions import Regions
from everwrite.server.subsystems.routing import Routing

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

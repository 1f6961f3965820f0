"""Assembly of the path of deferred commands, which draws on most other subsystems."""

from everwrite.server.replication.protocol.peer import called
from everwrite.server.requests.deferred.elsewhere import Elsewhere
from everwrite.server.requests.deferred.home_calls import HomeCalls
from everwrite.server.requests.deferred.intake import Intake
from everwrite.server.requests.deferred.previous_release import PreviousRelease
from everwrite.server.requests.deferred.stages import Stages
from everwrite.server.requests.sessions.causal_sessions import Sessions
from everwrite.server.requests.sessions.fetches import Fetches
from everwrite.server.runtime.subsystems.core import Core
from everwrite.server.runtime.subsystems.messaging import Messaging
from everwrite.server.runtime.subsystems.multi_node import MultiNode
from everwrite.server.runtime.subsystems.redis_server import RedisServer
from everwrite.server.runtime.subsystems.routing import Routing

__all__ = ["assemble_intake"]


def assemble_intake(
    core: Core, redis: RedisServer, messaging: Messaging, routing: Routing, multi_node: MultiNode
) -> Intake:
    """Build the service for requests with a session token or a cross-region consistency level."""
    store, peers, seconds = core.store, core.replicator.peers, core.config.request_timeout_ms / 1000
    frontend, coordination, remote, homes = redis.frontend, routing.coordination, routing.remote, routing.homes
    gate, forwarder, guard = routing.residency, routing.forwarder, routing.fence_guard

    def direct() -> dict[str, list[str]]:
        linked = core.reachable()
        return {region: nodes for region, nodes in linked.items() if not messaging.transport.is_tunnelled(region)}

    fetches = Fetches(
        store, coordination, remote, messaging.arrivals, regions=core.reachable, timeout_seconds=seconds,
        holders=lambda positions: [called(core.config.region, peer) for peer in peers.holding(positions)],
        check_owned=guard.check_owned, allows=gate.residency.allows, bars=gate.bars,
    )  # fmt: skip
    retired = core.replicator.retired
    frontend.retired = retired.vector
    retired.watchers.append(lambda: setattr(frontend, "retired", retired.vector))
    sessions = Sessions(store, messaging.arrivals, fetches, core.membership.rings, peers.ahead, lambda: retired.vector)
    calls = HomeCalls(homes, forwarder, PreviousRelease(store, routing.shown, remote, direct))
    stages = Stages(
        store, frontend, coordination, remote, routing.serial, homes, guard, sessions, multi_node.watermarks, calls,
        routing.across, core.replicator.refetches.is_damaged, gate.admit_quorum,
    )  # fmt: skip
    return Intake(stages, seconds, Elsewhere(gate, remote, direct))

"""Traffic between nodes that concerns clients: pub/sub, script kills, and the arrival of changes."""

from __future__ import annotations

from everwrite.server.replication.replicator.arrivals import Arrivals
from everwrite.server.requests.pubsub.router import Router
from everwrite.server.requests.pubsub.service import PubSub
from everwrite.server.runtime.subsystems.core import Core
from everwrite.server.runtime.subsystems.peering import Peering
from everwrite.server.runtime.subsystems.redis_server import RedisServer
from everwrite.server.services.admin.pubsub_hooks import add_pubsub
from everwrite.server.services.admin.script_kills import ScriptKills

__all__ = ["Messaging"]


class Messaging:
    """Connects the frontend and pub/sub to the node's peers."""

    def __init__(self, core: Core, peering: Peering, redis: RedisServer) -> None:
        config, store = core.config, core.store
        replicator, self.transport, self.outbound = core.replicator, peering.transport, peering.outbound
        self.wait_for_regions = peering.wait_for_regions
        redis.control.add(ScriptKills(redis.frontend, self.transport.monitors.request_kill).handlers())
        self.arrivals = Arrivals(store, self.transport.admits_states)
        residency = core.membership.residency
        router = Router(
            config.region,
            replicator.hubs,
            withheld=residency.withheld,
            has_rules=lambda: residency.active,
            on_overuse=core.overuse.note,
        )
        replicator.pubsub = router
        self.pubsub = PubSub(
            store, redis.frontend, config, router, self.transport.perform, core.other_data_nodes, core.overuse.note
        )
        add_pubsub(redis.control, self.pubsub)
        redis.control.start_diagnostics(self.pubsub.pushes.send)

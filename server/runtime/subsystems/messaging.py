"""Traffic between nodes that concerns clients: pub/sub, script kills, and the arrival of changes."""

from everwrite.server.replication.replicator.arrivals import Arrivals
from everwrite.server.runtime.subsystems.core import Core
from everwrite.server.runtime.subsystems.peering import Peering
from everwrite.server.runtime.subsystems.redis_server import RedisServer
from everwrite.server.services.admin.script_kills import ScriptKills

__all__ = ["Messaging"]


class Messaging:
    """Connects the frontend and pub/sub to the node's peers."""

    def __init__(self, core: Core, peering: Peering, redis: RedisServer) -> None:
        self.transport, self.outbound = peering.transport, peering.outbound
        self.wait_for_regions = peering.wait_for_regions
        redis.control.add(ScriptKills(redis.frontend, self.transport.monitors.request_kill).handlers())
        self.arrivals = Arrivals(core.store, self.transport.admits_states)
        self.pubsub = redis.pubsub

"""What a node knows of the logs of other nodes: their watermarks, and the keys that it has missed."""

from everwrite.server.requests.scatter.missed_keys import MissedKeys
from everwrite.server.requests.scatter.orphan_waits import OrphanWaits
from everwrite.server.requests.sessions.watermarks import Watermarks
from everwrite.server.runtime.subsystems.core import Core
from everwrite.server.runtime.subsystems.messaging import Messaging
from everwrite.server.runtime.subsystems.routing import Routing

__all__ = ["MultiNode"]


class MultiNode:
    """The parts that commands across several nodes, and other subsystems, wait for."""

    def __init__(self, core: Core, messaging: Messaging, routing: Routing) -> None:
        config, store, membership, arrivals = core.config, core.store, core.membership, messaging.arrivals
        remote = routing.remote
        self.watermarks = Watermarks(
            store,
            arrivals,
            own_region=config.region,
            regions=routing.reachable_with_own,
            required=membership.enough_to_know,
            call=remote.ask,
            stores=lambda: membership.stores,
        )
        self.orphan_waits = OrphanWaits(
            store,
            region=config.region,
            positions=self.watermarks.positions,
            acknowledged=core.replicator.region_positions,
        )
        self.missed_keys = MissedKeys(store, core.replicator.leases, membership, routing.coordination, remote)

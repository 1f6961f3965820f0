"""The commands by which stock clients find a node: Sentinel, Redis Cluster, health checks and maintenance notices."""

from collections.abc import Callable
from functools import partial

from everwrite.server.requests.connections.client import Client
from everwrite.server.runtime.subsystems.core import Core
from everwrite.server.runtime.subsystems.failover import Failover
from everwrite.server.runtime.subsystems.messaging import Messaging
from everwrite.server.runtime.subsystems.redis_server import RedisServer
from everwrite.server.runtime.subsystems.routing import Routing
from everwrite.server.services.discovery.cluster import RedisCluster
from everwrite.server.services.discovery.dismissals import Dismissals
from everwrite.server.services.discovery.ports import Ports
from everwrite.server.services.discovery.roles import Roles
from everwrite.server.services.discovery.sentinel import Sentinel
from everwrite.server.services.discovery.slot_map import SlotMap

__all__ = ["assemble_discovery"]


def assemble_discovery(
    core: Core, redis: RedisServer, messaging: Messaging, routing: Routing, failover: Failover
) -> Callable[[Client], frozenset[int] | None]:
    """Register the discovery commands that the settings enable. Returns the scope of each client's listings."""
    config, control, locator = core.config, redis.control, failover.locator
    ports = Ports(config)
    sentinel = Sentinel(config, locator, messaging.pubsub.announce)
    control.add(ports.for_sentinels(sentinel.handlers()))
    if config.follower_role == "replica":
        roles = Roles(config.region, locator)
        control.add({"role": roles.role})
        control.hello_fields.append(roles.hello_fields)
        control.info_fields["replication"].append(roles.info_fields)
    slot_map = None
    if config.redis_cluster:
        slot_map = SlotMap(core.membership, routing.coordination.leadership, locator, redis.frontend.redirects)
        control.remove("cluster")
        control.add(ports.for_cluster_clients(RedisCluster(config, locator, slot_map).handlers()))
    control.add({"role": partial(sentinel.role, control.remove("role"))})
    control.hello_fields.append(ports.hello_fields)
    control.port_fields.append(ports.info_fields)
    control.add({"ping": failover.health_checks.ping})
    locator.watchers += [failover.health_checks.review, failover.maintenance.review]
    # Last, so that a subscriber gets the events before it is disconnected.
    locator.watchers.append(Dismissals(config.region, locator, redis.frontend).review)
    return (lambda _client: None) if slot_map is None else slot_map.scope

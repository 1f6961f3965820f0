"""Assembly of search."""

from typing import TYPE_CHECKING

from everwrite.server.common.settings.version import Release
from everwrite.server.replication.leadership.fitness import Fault
from everwrite.server.replication.protocol.reports import origin_names
from everwrite.server.requests.sessions.causal_sessions import Sessions
from everwrite.server.runtime.subsystems.core import Core
from everwrite.server.runtime.subsystems.failover import Failover
from everwrite.server.runtime.subsystems.messaging import Messaging
from everwrite.server.runtime.subsystems.redis_server import RedisServer
from everwrite.server.runtime.subsystems.regions import Regions
from everwrite.server.runtime.subsystems.routing import Routing
from everwrite.server.runtime.subsystems.scattering import Scattering
from everwrite.server.search.serving.host import SearchHost
from everwrite.server.search.serving.service import Search

if TYPE_CHECKING:
    from everwrite.server.runtime.subsystems.lifecycle import Lifecycle

__all__ = ["assemble_search"]


def assemble_search(
    node: Lifecycle,
    core: Core,
    redis: RedisServer,
    messaging: Messaging,
    routing: Routing,
    regions: Regions,
    failover: Failover,
    *,
    scattering: Scattering,
    sessions: Sessions,
) -> Search:
    """Build the service, and add its commands, its section of INFO, and its part in elections and erasures."""

    def foreign_stores() -> frozenset[int]:
        names = origin_names(core.store).items()
        own = {origin >> 16 for origin, (region, _) in names if region == core.config.region}
        return frozenset({origin >> 16 for origin, _ in names} - own)

    host = SearchHost(
        core.store, redis.frontend, redis.access.directory, routing.coordination, routing.remote, scattering.listings,
        scattering.sweeps, sessions, routing.residency, routing.pace,
        foreign_stores=foreign_stores,
        is_running=lambda: node.state == "ready",
        is_finalized=lambda: core.replicator.version.current.release >= Release(0, 7),
        has_caught_up=lambda: node.state == "ready" and not failover.ready_reasons(),
        review_leases=messaging.transport.review_leases,
        note_denial=lambda client, user, key: redis.access.record(user, client.id, "toplevel", "key", key),
        index_bytes=core.config.index_bytes,
        timeout_seconds=core.config.request_timeout_ms / 1000,
    )  # fmt: skip
    search = Search(host)
    redis.control.add(search.handlers)
    redis.control.info_fields["modules"].append(search.info_fields)
    scattering.sweeps.after_flush.append(search.drop_flushed)
    core.replicator.fitness.checks.append(lambda: Fault.INDEXES.when(search.warm_up.defers))
    regions.residency.shredding.followers.append(search.forget)
    return search

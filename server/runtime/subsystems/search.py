"""Assembly of search."""

from __future__ import annotations

from everwrite.server.common.settings.version import Release
from everwrite.server.requests.sessions.causal_sessions import Sessions
from everwrite.server.runtime.subsystems.core import Core
from everwrite.server.runtime.subsystems.redis_server import RedisServer
from everwrite.server.runtime.subsystems.routing import Routing
from everwrite.server.runtime.subsystems.scattering import Scattering
from everwrite.server.search.serving.host import SearchHost
from everwrite.server.search.serving.service import Search

__all__ = ["assemble_search"]


def assemble_search(
    core: Core, redis: RedisServer, routing: Routing, scattering: Scattering, sessions: Sessions
) -> Search:
    """Build the service, and add its commands and its section of INFO."""
    first = Release(0, 5)
    host = SearchHost(
        core.store, redis.frontend, redis.access.directory, routing.coordination, routing.remote, scattering.listings,
        scattering.sweeps, sessions, routing.residency, routing.pace,
        lambda: core.replicator.version.current.release >= first,
        core.config.index_bytes, core.config.request_timeout_ms / 1000,
    )  # fmt: skip
    search = Search(host)
    redis.control.add(search.handlers)
    redis.control.info_fields["modules"].append(search.statistics)
    scattering.sweeps.after_flush.append(search.drop_flushed)
    return search

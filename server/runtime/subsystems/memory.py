"""Limits on live data, which follow the cluster settings."""

from collections.abc import Sequence
from functools import partial

import trio

from everwrite.server.commands.resp.resp import split_replies
from everwrite.server.common.settings.consistency import Level
from everwrite.server.control.eviction.service import Eviction
from everwrite.server.control.eviction.trimming import Trimming
from everwrite.server.control.planning.redis_limits import set_limits
from everwrite.server.requests.rpc.remote import Remote, request_of
from everwrite.server.runtime.subsystems.core import Core
from everwrite.server.runtime.subsystems.redis_server import RedisServer
from everwrite.server.runtime.subsystems.regions import Regions
from everwrite.server.runtime.subsystems.routing import Routing
from everwrite.server.services.admin.eviction_hooks import add_eviction

__all__ = ["assemble_eviction"]


def assemble_eviction(core: Core, redis: RedisServer, routing: Routing, regions: Regions) -> Eviction:
    """Build the node's eviction, and let CONFIG SET change the cluster's limits."""
    trimming = Trimming(core.config.region, core.reachable, core.origin_names, regions.homes.table.drained)
    eviction = Eviction(
        redis.frontend.evictor,
        redis.frontend.wake_up,
        lambda: trimming.is_ours(trio.current_time(), core.store.applied_dict()),
        partial(_read_from_quorum, routing.remote, core.config.request_timeout_ms / 1000),
        redis.pubsub,
        lambda: core.membership.residency.active,
    )
    add_eviction(redis.control, eviction, partial(set_limits, regions.configuration, regions.planner))
    regions.configuration.followers.append(eviction.follow)
    eviction.follow(regions.configuration.document.settings)
    return eviction


async def _read_from_quorum(remote: Remote, seconds: float, keys: Sequence[bytes]) -> list[bytes]:
    """One command for each key, since they may have different replicas. Returns the keys that were read."""
    text = b"".join(request_of([b"EXISTS", key]) for key in keys)
    replies, _ = await remote.run_pipeline(text, Level.LOCAL_QUORUM, 2, seconds, user=b"")
    return [key for key, reply in zip(keys, split_replies(replies), strict=False) if reply.startswith(b":")]

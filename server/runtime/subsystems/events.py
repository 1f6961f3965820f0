"""Delivery of log growth and of the replicator's effects to their consumers, among them the change feed."""

from everwrite.server.runtime.subsystems.core import Core
from everwrite.server.runtime.subsystems.lifecycle import Lifecycle
from everwrite.server.runtime.subsystems.messaging import Messaging
from everwrite.server.runtime.subsystems.redis_server import RedisServer
from everwrite.server.runtime.subsystems.routing import Routing
from everwrite.server.services.admin.feed_commands import feed_commands
from everwrite.server.services.feed.service import Feed

__all__ = ["Events"]


class Events:
    """Owns the change feed, and subscribes it and the earlier subsystems to the transport."""

    def __init__(self, node: Lifecycle, core: Core, redis: RedisServer, messaging: Messaging, routing: Routing) -> None:
        self.feed = Feed(
            core.store,
            core.membership,
            messaging.arrivals,
            routing.remote,
            redis.access.directory,
            neighbours=routing.coordination.living_neighbours,
            ready_reasons=node.data_ready_reasons,
            key_map=lambda: redis.frontend.key_map,
            timeout_seconds=core.config.request_timeout_ms / 1000,
            on_overuse=core.overuse.note,
        )
        messaging.transport.watch_log(messaging.arrivals, redis.frontend, messaging.pubsub, self.feed.source)
        core.replicator.filling.watch_entries(redis.frontend.scripts.invalidate)
        routing.subscribe(messaging.transport)
        redis.control.add(feed_commands(self.feed.subscriptions, redis.access))

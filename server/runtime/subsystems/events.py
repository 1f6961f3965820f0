"""Delivery of log growth and of the replicator's effects to their consumers, among them the change feed."""

from __future__ import annotations

from everwrite.server.replication.protocol import effects
from everwrite.server.replication.replicator.transport import Transport
from everwrite.server.requests.quorum.remote import Remote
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
        self._coordination, self._pubsub = routing.coordination, messaging.pubsub
        self.feed = Feed(
            core.store,
            core.membership,
            messaging.arrivals,
            routing.remote,
            redis.access.directory,
            neighbours=routing.coordination.living_neighbours,
            ready_reasons=node.ready_reasons,
            key_map=lambda: redis.frontend.key_map,
            timeout_seconds=core.config.request_timeout_ms / 1000,
        )
        messaging.transport.watch_log(messaging.arrivals, redis.frontend, messaging.pubsub, self.feed.source)
        self._subscribe(messaging.transport, routing.remote)
        redis.control.add(feed_commands(self.feed.subscriptions, redis.access))

    def _subscribe(self, transport: Transport, remote: Remote) -> None:
        subscribe, coordination = transport.subscribe, self._coordination
        subscribe(effects.Acknowledged, coordination.members.acknowledged)
        subscribe(effects.Answered, coordination.answered)
        subscribe(effects.RegionChanged, coordination.region_changed)
        subscribe(effects.RingChanged, coordination.ring_changed)
        subscribe(effects.CachesChanged, coordination.cache_changed)
        subscribe(effects.KeysChanged, coordination.cache_changed)
        subscribe(effects.LeadersChanged, self._leaders_changed)
        subscribe(effects.PubSubReceived, self._pubsub.received)
        subscribe(effects.ForwardReceived, remote.handle)
        subscribe(effects.ForwardAnswered, remote.handle)
        subscribe(effects.ForwardLost, remote.handle)

    def _leaders_changed(self, changed: effects.LeadersChanged) -> None:
        self._coordination.leadership.changed(changed)
        self._pubsub.leaders_changed(changed)

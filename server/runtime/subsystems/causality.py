"""What keeps clients from seeing another region's keys and messages ahead of its log."""

from collections.abc import Callable, Collection

from everwrite.server.replication.protocol.effects import PubSubReceived
from everwrite.server.requests.sessions.causal_messages import CausalMessages
from everwrite.server.requests.sessions.causal_sessions import Sessions
from everwrite.server.requests.sessions.whole_reads import WholeReads
from everwrite.server.runtime.subsystems.core import Core
from everwrite.server.runtime.subsystems.messaging import Messaging
from everwrite.server.runtime.subsystems.redis_server import RedisServer
from everwrite.server.runtime.subsystems.routing import Routing

__all__ = ["Causality"]


class Causality:
    """The subsystem that connects `WholeReads` and `CausalMessages` to replication."""

    def __init__(
        self,
        core: Core,
        redis: RedisServer,
        messaging: Messaging,
        routing: Routing,
        sessions: Sessions,
        partial_copies: Callable[[], Collection[str]],  # the regions of which a local node reports a partial copy
    ) -> None:
        store, questions, pubsub = core.store, messaging.outbound.questions, messaging.pubsub
        self.whole_reads = WholeReads(store, redis.frontend, questions, messaging.arrivals, sessions, partial_copies)
        core.replicator.partial_copies.watchers.append(self.whole_reads.begin)
        self.messages = CausalMessages(
            store,
            core.config.region,
            pubsub,
            routing.logs,
            lambda: routing.forwarder.is_enabled,
            lambda region: region in partial_copies() and core.reachable().get(region),
        )
        pubsub.crossing_watchers.append(self.messages.send)
        messaging.transport.subscribe(PubSubReceived, self.messages.received)

"""Conflict handling: the policies of buckets, their resolvers and the journal."""

from functools import partial

import trio

from everwrite.api.database import Database
from everwrite.server.common.settings.config import NodeConfig
from everwrite.server.common.settings.policies import Policies
from everwrite.server.control.database_moves.key_jobs import KeyJobs
from everwrite.server.control.healing.lost_overrides import LostOverrides
from everwrite.server.replication.protocol.reports import origin_names
from everwrite.server.runtime.subsystems.core import Core
from everwrite.server.runtime.subsystems.messaging import Messaging
from everwrite.server.runtime.subsystems.redis_server import RedisServer
from everwrite.server.runtime.subsystems.regions import Regions
from everwrite.server.runtime.subsystems.routing import Routing
from everwrite.server.services.conflicts.journal import Journal
from everwrite.server.services.conflicts.resolvers import Resolvers

__all__ = ["Conflicts", "open_journal"]


def open_journal(config: NodeConfig, store: Database, policies: Policies) -> Journal:
    """Open the node's conflict journal. The caller has to close it."""
    return Journal(
        store,
        config.data / "conflicts",
        keep_seconds=config.conflicts_keep_seconds,
        keep_bytes=config.conflicts_keep_bytes,
        bucket_of=policies.bucket_of,
        names=partial(origin_names, store),
    )


class Conflicts:
    """Resolves and records concurrent writes, as the policy of each bucket says."""

    def __init__(
        self, core: Core, redis: RedisServer, messaging: Messaging, routing: Routing, regions: Regions
    ) -> None:
        config, store = core.config, core.store
        self._frontend, self._transport = redis.frontend, messaging.transport
        self.policies = regions.policies
        self.resolvers = Resolvers(
            store,
            self.policies,
            reply=redis.frontend.reply,
            names=core.origin_names,
            timeout_seconds=config.resolver_timeout_ms / 1000,
            replicas=routing.replicas,
        )
        self.journal = core.journal
        regions.residency.shredding.followers.append(lambda chosen: trio.to_thread.run_sync(self.journal.shred, chosen))
        self.lost_overrides = None
        if (tenures := core.replicator.tenures) is not None:
            jobs = KeyJobs(store, routing.coordination, routing.remote, messaging.arrivals)
            self.lost_overrides = LostOverrides(
                store, tenures.remote_losses, routing.remote, messaging.arrivals,
                core.reachable, jobs.run_commands, core.membership.residency.allows,
            )  # fmt: skip

    def follow_policies(self) -> None:
        """Apply the current policies, and every later change of them."""
        self.policies.followers.append(self._policies_changed)
        self._policies_changed()

    def _policies_changed(self) -> None:
        self._frontend.resolves = self.policies.resolves
        self.resolvers.changed()
        # It may have been set here: nothing else would send it off before somebody writes.
        self._transport.local_write()

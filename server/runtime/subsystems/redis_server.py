"""The Redis port: the native frontend, its Python command handlers and access control."""

import math
from functools import partial

import trio

from everwrite.bindings import siblings
from everwrite.errors import StorageError
from everwrite.server.common.process.descriptors import ClientBudget
from everwrite.server.common.process.memory_shares import memory_shares
from everwrite.server.common.settings.client_tls import ClientTls
from everwrite.server.common.settings.token_keys import SessionTokens
from everwrite.server.common.settings.version import Release
from everwrite.server.replication.protocol.reports import known_stores
from everwrite.server.requests.homes.home_table import HomeTable
from everwrite.server.requests.pubsub.router import Router
from everwrite.server.requests.pubsub.service import PubSub
from everwrite.server.requests.reactor.frontend import Frontend
from everwrite.server.runtime.subsystems.core import Core
from everwrite.server.runtime.subsystems.lifecycle import Lifecycle
from everwrite.server.runtime.subsystems.peering import Peering
from everwrite.server.services.admin.access import Access
from everwrite.server.services.admin.control import Control
from everwrite.server.services.admin.pubsub_hooks import add_pubsub
from everwrite.types.hyperloglog import sketch_access
from everwrite.types.streams import stream_access
from everwrite.util.resources import memory_capacity

__all__ = ["RedisServer", "home_table_of"]


def home_table_of(core: Core) -> HomeTable:
    """A node's ownership table, which both the command handlers and `Routing` consult."""
    store, config = core.store, core.config
    return HomeTable(
        store,
        config.region,
        {bucket.prefix.encode(): bucket.home for bucket in config.buckets if bucket.home is not None},
        trio.current_time,
        residency=core.membership.residency,
        is_sharded=lambda name: (ring := core.membership.ring_of(name)) is not None and ring.sharded,
    )


class RedisServer:
    """Serves Redis clients, and is the host of their commands (`admin.host.Host`, `StoreCall.host`)."""

    def __init__(
        self, node: Lifecycle, core: Core, peering: Peering, tokens: SessionTokens, budget: ClientBudget
    ) -> None:
        self.config = config = core.config
        self.store = store = core.store
        self.status, self.wait_for_regions = node.status, peering.wait_for_regions
        self.policies, self.journal = core.policies, core.journal
        transport, tenures = peering.transport, core.replicator.tenures
        self.control: Control = Control(self)
        self.frontend: Frontend = Frontend(
            store,
            self.control,
            peers=peering.outbound,
            host=self,
            syncer=core.syncer,
            reply_log=None if tenures is None else tenures.replies,
            watchdog=transport.watchdog,
            answer_kills=transport.monitors.answer_kills,
            on_damage=core.healer.suspect,
            encode_token=tokens.encode,
            clients_max=budget.redis_clients,
            buffer_bytes_max=memory_shares(memory_capacity()).redis_buffers,
        )
        close_handshakes = partial(self.frontend.client_control.close_anonymous, in_handshake=True)
        self.tls = ClientTls(config.tls, close_handshakes) if config.tls is not None else None
        self.frontend.scripts.time_limit_ms = config.script_time_limit_ms
        self.frontend.scripts.busy_threshold_ms = config.busy_reply_threshold_ms
        self.frontend.scripts.memory_limit_bytes = config.script_memory_bytes
        self._follow_regions(core)
        core.replicator.ring_watchers.append(partial(self._follow_regions, core))
        self.access: Access = Access(self, core.overuse.note)
        self.control.info_fields["stats"].append(self.access.statistics)
        self.control.info_fields["everwrite"].append(self._known_stores)
        self._hash_fields: dict[str, str] = {}
        self.control.info_fields["server"].append(self._hash_fields.copy)
        self._follow_version(core)
        core.replicator.version.watchers += [partial(self._follow_version, core), partial(self._follow_regions, core)]
        self.pubsub = self._start_pubsub(core, peering)
        self.home_table = home_table_of(core)

    def _start_pubsub(self, core: Core, peering: Peering) -> PubSub:
        config, residency, note = core.config, core.membership.residency, core.overuse.note
        router = Router(
            config.region,
            core.replicator.hubs,
            detours=lambda: core.replicator.monitor.message_detours,
            withheld=residency.withheld,
            has_rules=lambda: residency.active,
            on_overuse=note,
        )
        core.replicator.pubsub = router

        def silence(node: str) -> float:
            links = (peer.receiver for peer in core.membership.members() if peer.node == node)
            return max((trio.current_time() - link.session.heard_at for link in links if link), default=math.inf)

        pubsub = PubSub(
            self.store, self.frontend, config, router, peering.transport.perform, core.other_data_nodes, note, silence,
            lambda: core.replicator.version.current.release >= Release(0, 7),
        )  # fmt: skip
        add_pubsub(self.control, pubsub)
        self.control.start_diagnostics(pubsub.pushes.send)
        return pubsub

    def _follow_regions(self, core: Core) -> None:
        count, finalized = len(core.membership.regions()), core.replicator.version.current.release >= Release(0, 7)
        stream_access.set_region(self.store, self.config.region if count > 1 else None)
        siblings.set_peers(self.store, other_regions=count > 1, region_count=count, finalized=finalized)

    def _follow_version(self, core: Core) -> None:
        version = core.replicator.version.current
        self.store.enable_lifetime_records(version.release >= Release(0, 7))
        self.access.directory.keeps_histories = version.release >= Release(0, 7)
        hashes = "everwrite,redis" if version.has_old_sketches else "redis,everwrite"
        if self._hash_fields.get("hyperloglog_hashes") != hashes:
            sketch_access.allow_redis_hash(self.store, by_default=not version.has_old_sketches)
            self._hash_fields["hyperloglog_hashes"] = hashes

    def _known_stores(self) -> dict[str, str]:
        try:
            return {"known_stores": ",".join(f"{each:012x}" for each in known_stores(self.store))}
        except StorageError:
            return {}  # INFO must still answer

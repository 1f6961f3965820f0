"""The HTTP port: its server, its guard, and the services that only HTTP routes use."""

from collections.abc import Callable, Mapping
from typing import Any, Final

from everwrite.errors import Unavailable
from everwrite.server.commands.resp.decoding import error_text
from everwrite.server.common.process.descriptors import ClientBudget
from everwrite.server.common.process.memory_shares import memory_shares
from everwrite.server.common.settings.client_tls import ClientTls
from everwrite.server.common.settings.consistency import Level
from everwrite.server.common.settings.coverage import Coverage, scopes_in
from everwrite.server.common.util.addresses import is_loopback
from everwrite.server.common.util.fair_shares import ByteBudget
from everwrite.server.control.healing.manual_repair import ManualRepair
from everwrite.server.control.healing.scrubber import Scrubber
from everwrite.server.control.operations.registry import Operations
from everwrite.server.control.operations.transfers import NodeState, TransferHost, Transfers
from everwrite.server.control.planning.region_takeover import RegionTakeover
from everwrite.server.control.rings.pinning import Pinning
from everwrite.server.replication.protocol.wire.request_kinds import BACKUP
from everwrite.server.requests.deferred.intake import Intake
from everwrite.server.requests.rpc.remote import request_of
from everwrite.server.requests.scatter.key_pages import KeyPages
from everwrite.server.runtime.subsystems.conflicts import Conflicts
from everwrite.server.runtime.subsystems.core import Core
from everwrite.server.runtime.subsystems.events import Events
from everwrite.server.runtime.subsystems.failover import Failover
from everwrite.server.runtime.subsystems.lifecycle import Lifecycle
from everwrite.server.runtime.subsystems.messaging import Messaging
from everwrite.server.runtime.subsystems.redis_server import RedisServer
from everwrite.server.runtime.subsystems.regions import Regions
from everwrite.server.runtime.subsystems.routing import Routing
from everwrite.server.search.serving.service import Search
from everwrite.server.services.admin.transfer_commands import transfer_commands
from everwrite.server.services.backup.capacity import Disk, disks_in
from everwrite.server.services.backup.node_coverage import json_commands, node_coverage
from everwrite.server.services.backup.source import BackupSource
from everwrite.server.services.conflicts.lost_writes import LostWrites
from everwrite.server.services.inspection.address_lookup import AddressLookup
from everwrite.server.services.inspection.backup_records import BackupRecords
from everwrite.server.services.inspection.big_keys import BigKeys
from everwrite.server.services.inspection.history.service import History
from everwrite.server.services.inspection.inspector import Inspector
from everwrite.server.services.inspection.margin_monitor import MarginMonitor
from everwrite.server.services.inspection.memory_watch import MemoryWatch
from everwrite.server.services.inspection.monitor import Monitor
from everwrite.server.services.inspection.multi_key_traffic import MultiKeyTraffic
from everwrite.server.services.inspection.workload import Workload
from everwrite.server.services.web.app import make_app
from everwrite.server.services.web.data.fast_path import DataFastPath
from everwrite.server.services.web.guard import Guard
from everwrite.server.services.web.origins import Origins, host_names
from everwrite.server.services.web.routes.erasure_routes import share_dry_runs
from everwrite.server.services.web.routes.lab_routes import LabHost
from everwrite.server.services.web.shedding import admitted, never_refused, shedding_low
from everwrite.server.services.web.transport.adapter import HttpServer
from everwrite.server.services.web.transport.limits import Limits
from everwrite.util.resources import memory_capacity

__all__ = ["DRAIN_HTTP_SECONDS", "Web"]


DRAIN_HTTP_SECONDS: Final = 5.0


def _memory_consumers(
    redis: RedisServer, messaging: Messaging, search: Search, http: ByteBudget
) -> dict[str, Callable[[], int]]:
    frontend = redis.frontend
    return {
        "reply_cache": lambda: frontend.caching.statistics().get("hot_cache_bytes", 0),
        "clients_normal": lambda: frontend.statistics()["buffer_bytes"],
        "clients_http": lambda: http.used,
        "peer_links": lambda: messaging.transport.unsent_total() + messaging.pubsub.router.backlog_bytes,
        "search": search.memory_bytes,
        "scripts": lambda: frontend.scripts.memory_bytes,
        "eviction_table": lambda: sum(table for _, _, table in frontend.evictor.pools().values()),
        "tracking_table": lambda: messaging.pubsub.tracking.table_bytes,
    }


class Web:
    """Serves HTTP. Its attributes are the parts that routes, metrics, the inspector and the agent check read."""

    guard: Guard

    def __init__(
        self,
        node: Lifecycle,
        core: Core,
        redis: RedisServer,
        messaging: Messaging,
        routing: Routing,
        events: Events,
        regions: Regions,
        conflicts: Conflicts,
        failover: Failover,
        intake: Intake,
        *,
        key_pages: KeyPages,
        search: Search,
        budget: ClientBudget,
        ports: dict[str, int],
        lab: LabHost | None,
    ) -> None:
        config, store = core.config, core.store
        self._node, self.status, self.ready_reasons = node, node.status, node.ready_reasons
        self.config, self.store, self.replicator, self.origin_names = config, store, core.replicator, core.origin_names
        self.frontend, self.access, self.overuse = redis.frontend, redis.access, core.overuse
        self.coordination, self.remote = routing.coordination, routing.remote
        self.scrubber = Scrubber(config, store, core.healer, lambda: conflicts.journal.database)
        self.ring, self.repairs = routing.ring, ManualRepair(messaging.transport, core.healer, self.scrubber)
        self.regions, self.homes, self.configuration = regions.control, regions.homes, regions.configuration
        self.mover, self.forwarder, self.home_leases = regions.mover, routing.forwarder, regions.home_leases
        self.move_sync, self.orders = regions.move_sync, regions.orders
        self.presets, self.planner = regions.presets, regions.planner
        self.finalize_upgrade = messaging.transport.finalize_upgrade
        self.residency_status = regions.residency.status
        self.standby, self.erasures = regions.standby, regions.erasures
        self.policies, self.journal = conflicts.policies, conflicts.journal
        self.feed, self.health, self.intake, self.lab = events.feed, failover.health, intake, lab
        self.failing, self.missed_writes = failover.failing, lambda: failover.failing.missed.counts
        self.search, self.witness = search, failover.witness
        self.takeover = RegionTakeover(
            store, self.homes, self.mover, regions.drain_switch, self.standby, self.configuration, self.planner,
            uses_etcd=config.etcd is not None, selected=lambda: {each.database for each in self.frontend.clients()},
            written=messaging.transport.local_write,
        )  # fmt: skip

        self.lost_writes = LostWrites(self.journal, (config.cluster, config.region, config.node), self._alert)
        self.inspector: Inspector = Inspector(self)
        share_dry_runs(self)

        def coverage() -> Coverage:
            settings = self.configuration.document.settings
            return node_coverage(store, core.membership, settings, is_loading=failover.loading.closed)

        self.http_buffers = ByteBudget(memory_shares(memory_capacity()).http_buffers, core.overuse.note)
        memory = MemoryWatch(config, store, _memory_consumers(redis, messaging, search, self.http_buffers))
        redis.control.info_fields["memory"].append(memory.info_fields)
        self.monitor: Monitor = Monitor(
            config,
            store,
            self.frontend,
            core.replicator.expiry,
            lambda: self.http.counters.data_responses(),
            messaging.transport.local_write,
            self.scrubber,
            BackupRecords(store, coverage),
            core.overuse,
            memory,
        )
        self.margins: MarginMonitor = MarginMonitor(self, core.clock, redis.tls, redis.control.pause)
        redis.control.clients.span_cluster(self.inspector)
        self.big_keys = BigKeys(store)
        self.workload = Workload(self.inspector, self.monitor, self.big_keys, redis.control.slow_commands)
        regions.erasures.agent.watchers.append(self.workload.forget)
        self.multi_key_traffic = MultiKeyTraffic(
            self.inspector, self.frontend.key_spread.report, lambda: store.placement
        )
        self.pinning = Pinning(core.replicator, messaging.transport, self.inspector, regions.configuration)
        self.pin = self.pinning.pin
        self.transfers = Transfers(
            store,
            TransferHost(
                config.region,
                config.node,
                self._transfer_states,
                self.frontend.close_client,
                self._delete,
                lambda: bool(scopes_in(self.configuration.document.settings)),
                messaging.transport.local_write,
            ),
        )
        self.inspector.topics["transfers"] = self.transfers.state
        redis.control.add(transfer_commands(self.transfers, store, self.access))
        self.operations = Operations(*regions.operations.runners, self.pinning, *self.transfers.runners)
        self.history = History(self, self.inspector, self.homes.table)
        self.address_lookup = AddressLookup(core.replicator.peers, self.inspector)
        self.key_pages = key_pages
        self.backups = BackupSource(
            store,
            config,
            core.membership,
            messaging.arrivals,
            regions=routing.reachable_with_own,
            call=self.remote.ask,
            ports=ports,
            commits=self.remote.commits,
            coverage=coverage,
            healer=core.healer,
        )
        self.remote.servers[BACKUP] = self.backups.serve

        async def disks() -> list[Disk]:
            return disks_in(await self.inspector.status())

        answers = {"ew.coverage": self.backups.listing_coverage, "ew.disks": disks}
        redis.control.add(json_commands(self.frontend, answers))
        self.http: HttpServer = self._server(redis.tls, budget, regions, failover)

    async def _transfer_states(self) -> dict[str, NodeState]:
        return (await self.inspector.gather("transfers", NodeState))[0]

    async def _delete(self, key: bytes) -> None:
        seconds = self.config.request_timeout_ms / 1000
        reply = await self.remote.run_anywhere(request_of([b"DEL", key]), Level.LOCAL_QUORUM, 2, seconds)
        if not reply.startswith(b":"):
            cause = error_text(reply)
            raise Unavailable(f"the key {key.decode()} is left, so delete it: {cause}", required=1, alive=0)

    async def _alert(self, alert: Mapping[str, Any]) -> bool:
        alerts = self.health.alerts
        return (alerts.on or alert["status"] == "resolved") and await alerts.send(alert)

    def _server(self, tls: ClientTls | None, budget: ClientBudget, regions: Regions, failover: Failover) -> HttpServer:
        config = self.config
        app = make_app(self)
        gate, shedding = self.coordination.gate, self.frontend.shedding
        self.guard = guard = Guard(
            shedding_low(admitted(app, gate, config.request_timeout_ms / 1000), shedding),
            self.access,
            Origins(host_names(config), loopback=is_loopback(config.host)),
            tls=tls,
            first_settings=regions.first_settings,
            bootstrap=failover.loading,
        )
        return HttpServer(
            guard,
            Limits(
                connections_max=budget.http_connections,
                sockets_max=budget.http_sockets,
                drain_seconds=DRAIN_HTTP_SECONDS,
            ),
            DataFastPath(self, guard),
            never_refused,
            tls.http_context if tls is not None else None,
            self.overuse.note,
            self.http_buffers,
        )

    @property
    def state(self) -> str:
        """The node's state; see `Lifecycle`."""
        return self._node.state

    @property
    def uptime_seconds(self) -> float:
        """Seconds since the node was assembled."""
        return self._node.uptime_seconds

    @property
    def forwarded(self) -> Mapping[str, int]:
        """Commands sent to other nodes of the region, by node."""
        return self.remote.forwarded

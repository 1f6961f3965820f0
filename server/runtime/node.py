"""A node: store, Redis frontend, HTTP and replication, assembled under trio.

Opening: the store first (it holds the lock on the data), then all ports, and only when everything is
there the node accepts and dials. Closing in reverse: no new clients, replies finished, the log pushed
to the peers for a bounded moment, then the store.

Invariant: after the store has failed, nothing is served any more: the process ends with an error, or, if
the cause is a damaged table, repairs it and assembles a new node.
"""

import gc
import itertools
import logging
import math
import os
import signal
import threading
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import ExitStack, asynccontextmanager
from functools import partial
from typing import Any, Final

import trio

from everwrite.api.database import Database, open_database
from everwrite.bindings.access import keep_system_resident
from everwrite.bindings.expired_keys import may_expire_within
from everwrite.bindings.freeing_steps import FreeingSteps
from everwrite.bindings.write_counts import memtable_entries
from everwrite.errors import (
    CorruptionError,
    EverwriteError,
    ReadOnlyError,
    RolledBackError,
    StaleStoreError,
    StorageError,
)
from everwrite.replica.identity import PeerAnswers
from everwrite.server.common.placement.file import RingFile
from everwrite.server.common.process import systemd
from everwrite.server.common.process.descriptors import grow_descriptor_table, raise_descriptor_limit
from everwrite.server.common.process.name_lookups import NameLookups
from everwrite.server.common.process.ports import listen, listen_unix, trio_listeners
from everwrite.server.common.settings.cert_rotation import Rotation
from everwrite.server.common.settings.config import NodeConfig
from everwrite.server.common.settings.node_config import cluster_port
from everwrite.server.common.settings.policies import Policies, configured_policies
from everwrite.server.common.settings.token_keys import SessionTokens
from everwrite.server.common.util.addresses import split_address
from everwrite.server.common.util.cadence import IDLE_SECONDS, next_beat, poll_interval
from everwrite.server.common.util.native_loop import NativeLoop
from everwrite.server.control.healing.closed_store import ClosedStoreRepair
from everwrite.server.control.healing.confirmation import ask_peers
from everwrite.server.control.healing.healer import HealingRecord
from everwrite.server.control.healing.quarantine import Quarantine
from everwrite.server.control.healing.scrubber import heal_state_files, refuse_newer_state_files
from everwrite.server.control.region_health.agent_check import AgentCheck
from everwrite.server.control.region_health.endpoints import own_listeners
from everwrite.server.control.rings.auto_join import AutoJoin
from everwrite.server.control.traffic.node_nameserver import NodeNames
from everwrite.server.replication.protocol.identity.owner_file import OwnerFile
from everwrite.server.replication.protocol.identity.rollback_guard import check_folder
from everwrite.server.replication.protocol.ring.ring_setup import own_ring_node
from everwrite.server.replication.protocol.version_file import load_version
from everwrite.server.replication.replicator.background_pace import Throttle
from everwrite.server.requests.reactor.loop import close_frontend, serve_frontend
from everwrite.server.runtime.subsystems.admin import assemble_admin
from everwrite.server.runtime.subsystems.causality import Causality
from everwrite.server.runtime.subsystems.client_limits import descriptor_budget
from everwrite.server.runtime.subsystems.conflicts import Conflicts, open_journal
from everwrite.server.runtime.subsystems.core import Core
from everwrite.server.runtime.subsystems.deferred import assemble_intake
from everwrite.server.runtime.subsystems.discovery import assemble_discovery
from everwrite.server.runtime.subsystems.events import Events
from everwrite.server.runtime.subsystems.failover import Failover
from everwrite.server.runtime.subsystems.memory import assemble_eviction
from everwrite.server.runtime.subsystems.messaging import Messaging
from everwrite.server.runtime.subsystems.multi_node import MultiNode
from everwrite.server.runtime.subsystems.peering import Peering
from everwrite.server.runtime.subsystems.rebuild import RebuildGate
from everwrite.server.runtime.subsystems.redis_server import RedisServer
from everwrite.server.runtime.subsystems.regions import Regions
from everwrite.server.runtime.subsystems.reloading import Reloader
from everwrite.server.runtime.subsystems.routing import Routing
from everwrite.server.runtime.subsystems.scattering import Scattering
from everwrite.server.runtime.subsystems.search import assemble_search
from everwrite.server.runtime.subsystems.web import DRAIN_HTTP_SECONDS, Web
from everwrite.server.services.admin.replication_commands import ReplicationCommands
from everwrite.server.services.web.routes.lab_routes import LabHost
from everwrite.storage.checked_table import is_unreadable_table
from everwrite.tools.origin_renaming import open_renamed
from everwrite.wal.watermark import current_boot_id

__all__ = ["Node", "run_node"]

logger = logging.getLogger("everwrite.node")

# Of one step of removing expired keys. Freeing an entry of a deleted collection costs less.
REAP_KEYS_MIN: Final = 64
REAP_KEYS_MAX: Final = 1000
FREED_PER_REAPED: Final = 4
# Together with DRAIN_HTTP_SECONDS, below the ten seconds that a service manager is promised.
HANDOVER_SECONDS: Final = 2.0
DRAIN_CLIENTS_SECONDS: Final = 3.0
DRAIN_PEERS_SECONDS: Final = 2.0
# Each peer may show a later run than the last one did, but only a running clone goes on making them.
ROLLBACKS_MAX: Final = 3


class Node:
    """One running node, made by `run_node`: its subsystems, and their start and shutdown."""

    def __init__(
        self,
        config: NodeConfig,
        store: Database,
        lab: LabHost | None = None,
        load: Callable[[], NodeConfig] | None = None,
        healing: HealingRecord | None = None,
    ) -> None:
        self.config = config
        self.store = store
        self._freeing = FreeingSteps(store)
        self.state = "starting"
        self.ports: dict[str, int] = {}
        policies = Policies(store, configured_policies(config), config.resolvers)
        journal = open_journal(config, store, policies)
        try:
            self._assemble(Core(config, store, policies, journal, healing), lab, load)
        except BaseException:
            journal.close()  # after a repair, the next node opens it again
            raise

    def _assemble(self, core: Core, lab: LabHost | None, load: Callable[[], NodeConfig] | None) -> None:
        self.core, config = core, core.config
        budget = descriptor_budget(config)
        self._peering = peering = Peering(core)
        self.certificates = Rotation(config, peering.transport.use_certificates)
        self.tokens = SessionTokens(config, core.store.store_id)
        self.redis = redis = RedisServer(self, core, peering, self.tokens, budget)
        self.messaging = messaging = Messaging(core, peering, redis)
        self.routing = routing = Routing(core, redis, messaging)
        self.events = events = Events(self, core, redis, messaging, routing)
        self.multi_node = multi_node = MultiNode(core, messaging, routing)
        self.regions = regions = Regions(core, redis, messaging, routing, multi_node)
        self.conflicts = conflicts = Conflicts(core, redis, messaging, routing, regions)
        self.failover = failover = Failover(self, core, redis, messaging, routing, multi_node, regions)
        regions.configuration.followed_by(conflicts.policies, routing.coordination, failover.health, core.membership)
        conflicts.follow_policies()
        self.intake = intake = assemble_intake(core, redis, messaging, routing, multi_node)
        self.causality = Causality(core, redis, messaging, routing, intake.sessions, failover.health.recovering_from)
        assemble_admin(core, redis, routing, regions, failover)  # before discovery, which overrides the role in INFO
        self.locator, scope = failover.locator, assemble_discovery(core, redis, messaging, routing, failover)
        self.scattering = Scattering(core, redis, messaging, routing, multi_node, scope, self.causality.whole_reads)
        self.search = assemble_search(
            self, core, redis, messaging, routing, regions, failover,
            scattering=self.scattering, sessions=intake.sessions,
        )  # fmt: skip
        self.eviction = assemble_eviction(core, redis, routing, regions)
        routing.configure_admission()
        self.web = Web(
            self, core, redis, messaging, routing, events, regions, conflicts, failover, intake,
            key_pages=self.scattering.key_pages, search=self.search, budget=budget, ports=self.ports, lab=lab,
        )  # fmt: skip
        self._auto_join = None
        if config.auto_join:
            marker = RingFile(config.data, "joined")
            self._auto_join = AutoJoin(routing.ring, own_ring_node(config), marker, self.web.multi_key_traffic)
            failover.ready_checks.append(self._auto_join.ready_reasons)
        self.reloader = Reloader(
            load or (lambda: config), core, redis, self.certificates, self.tokens, failover, self.web
        )
        self._rebuild = RebuildGate(core, failover, self.web)
        listings, waits = self.scattering.key_commands, self.scattering.waits
        redis.control.add(ReplicationCommands(redis, intake, listings, waits, conflicts.resolvers).handlers())
        self._started_at = trio.current_time()
        self._nursery: trio.Nursery | None = None

    # -- state and statistics ---------------------------------------------------------------------

    @property
    def uptime_seconds(self) -> float:
        """Seconds since the node was assembled."""
        return trio.current_time() - self._started_at

    def ready_reasons(self) -> list[str]:
        """Why the node can't serve now; empty when it can."""
        return self.data_ready_reasons() or self.search.warm_up.ready_reasons()

    def data_ready_reasons(self) -> list[str]:
        """As `ready_reasons`, for services that need no search indexes."""
        failure = self.store.failed_with
        if failure is not None:
            return [f"the store has failed: {failure}"]
        reasons = {"starting": ["the node is starting"], "draining": ["the node is draining: it is shutting down"]}
        return reasons.get(self.state) or self.failover.ready_reasons()

    def status(self) -> dict[str, Any]:
        """What /v1/status shows."""
        return {
            "cluster": self.config.cluster,
            "region": self.config.region,
            "node": self.config.node,
            "state": self.state,
            "reasons": self.ready_reasons(),
            "uptime_seconds": self.uptime_seconds,
            "origin": f"{self.store.origin:016x}",
            "durability": self.config.durability,
            "ports": self.ports,
            "ring": self.core.replicator.filling.status(),
            "peers": self.core.replicator.statuses(trio.current_time()),
            "replication": self.statistics(),
            "store": self.store.statistics(),
        }

    def statistics(self) -> dict[str, int]:
        """Counters of replication over all peers."""
        return {
            **self.core.replicator.statistics(),
            **self.core.clock.statistics(),
            **self.routing.serial.statistics(),
            **self.messaging.transport.statistics(),
            **self.certificates.statistics(),
            **self.conflicts.journal.statistics(),
            **self.conflicts.resolvers.statistics(),
            **self.regions.rights.statistics(),
            **self.routing.coordination.gate.statistics(),
            "alerts_sent_total": self.failover.health.alerts.counts["sent"],
            "alerts_failed_total": self.failover.health.alerts.counts["failed"],
            **self.regions.configuration.statistics(),
            **self.messaging.pubsub.statistics(),
            **self.eviction.statistics(),
            **self.events.feed.subscriptions.statistics(),
            "converged": self.regions.convergence.as_of_ms // 1000,
        }

    # -- running ----------------------------------------------------------------------------------

    async def run(self, *, task_status: trio.TaskStatus[Node] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve until a signal or cancellation. Raises `StorageError` when the store fails."""
        config, frontend, tls = self.config, self.redis.frontend, self.redis.tls
        with ExitStack() as opened:
            bind = partial(listen, opened)
            redis = bind(config.host, config.redis_port, "redis_port")
            clustered = bind(config.host, cluster_port(config), "redis_cluster_port") if config.redis_cluster else []
            sentinel = bind(config.host, config.sentinel_port, "sentinel_port") if config.sentinel_port else []
            plain_port = config.tls.plain_port if config.tls is not None else 0
            plain = bind(config.host, plain_port, "tls.plain_port") if plain_port else []
            http = bind(config.host, config.http_port, "http_port")
            peers = bind(config.peer_host, config.peer_port, "peer_port") if config.certs is not None else []
            agent = bind(*split_address(config.agent_check), "agent_check") if config.agent_check else []
            path = config.redis_socket
            unix = [opened.enter_context(listen_unix(path, "redis_socket"))] if path is not None else []
            opened.callback(close_frontend, frontend)
            opened.callback(self.conflicts.journal.close)
            listening = {"redis": redis, "http": http, "peer": peers, "cluster": clustered, "sentinel": sentinel}
            for name, sockets in listening.items():
                if sockets:
                    self.ports[name] = sockets[0].getsockname()[1]
            self.failover.health.addresses.own = own_listeners(config, self.ports)
            names = None
            if config.dns is not None:
                names = NodeNames(config.dns, self.failover.health, self.regions.configuration, self.core.overuse.note)
                opened.callback(names.close)
                self.ports["dns"] = names.port
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                self.failover.health.lull.install()
                loop = NativeLoop(frontend.stalls)
                await nursery.start(self.messaging.transport.run, trio_listeners(peers), loop)
                if tls is not None:
                    tls.certificate_watchers.append(self.redis.access.log_in_by_certificate)
                context = tls.redis_context if tls is not None else None
                clients = [*unix, *redis, *clustered, *sentinel]

                def admit() -> None:
                    for sock in (*clients, *plain) if self.state != "draining" else ():
                        frontend.add_listener(
                            sock, None if sock in (*unix, *plain) else context, sock in clustered, sock in sentinel
                        )

                if self._rebuild.closed:
                    nursery.start_soon(self._rebuild.run, clients, context, admit)
                else:
                    admit()
                if tls is not None:
                    nursery.start_soon(tls.run)
                self.store.maintenance.writers_look = True
                nursery.start_soon(
                    serve_frontend,
                    frontend,
                    self.routing.coordination.gate.apart,
                    partial(getattr, self.store, "crowded"),
                    loop,
                )
                nursery.start_soon(self._run_upkeep)
                for task in self._background_tasks():
                    nursery.start_soon(task)
                if agent:
                    check = AgentCheck(self.web, trio.current_time(), self.core.overuse.note)
                    nursery.start_soon(check.run, trio_listeners(agent))
                if names is not None:
                    nursery.start_soon(names.run)
                await nursery.start(self.web.http.serve, trio_listeners(http))
                if threading.current_thread() is threading.main_thread():
                    await nursery.start(self._run_signals)
                self.state = "ready"
                logger.info(
                    "%s is ready: Redis on port %d, HTTP on %d, peers on %s [event=ready origin=%016x durability=%s]",
                    self.core.identity,
                    self.ports["redis"],
                    self.ports["http"],
                    self.ports.get("peer", "no port"),
                    self.store.origin,
                    config.durability,
                )
                # Not the readiness of /readyz: the first node of a region must finish starting without a quorum.
                systemd.notify("READY=1")
                nursery.start_soon(systemd.report_status, self.ready_reasons)
                task_status.started(self)

    def _background_tasks(self) -> list[Callable[[], Awaitable[object]]]:
        """The tasks of the subsystems, in the order in which they start."""
        routing, multi_node = self.routing, self.multi_node
        regions, conflicts, failover = self.regions, self.conflicts, self.failover
        coordination = routing.coordination
        parts = (
            self.certificates, routing.answers, routing.remote, self.intake, routing.serial, routing.recovery,
            routing.forwarder, routing.home_server, multi_node.missed_keys, multi_node.watermarks, *regions.agents,
            conflicts.resolvers, conflicts.journal, failover, failover.health, failover.failing.missed,
            self.tokens, coordination.gate, multi_node.orphan_waits,
            self.scattering.key_commands, self.scattering.sweeps, self.search,
            self.redis.access, self.messaging.pubsub, self.web.backups, self._auto_join,
            self.web.monitor, self.web.margins, self.web.big_keys, self.web.address_lookup, self.web.history,
            self.web.lost_writes, self.web.pinning, self.locator, self.eviction,
            *self.web.transfers.runners,
            self.core.healer, self.web.scrubber, self.web.repairs, conflicts.lost_overrides, failover.full_disks,
            failover.witness, self.causality.messages, self.causality.whole_reads,
        )  # fmt: skip
        return [part.run for part in parts if part is not None]

    async def _run_upkeep(self) -> None:
        """Watch the clock and the store's background work, remove expired keys, and forget abandoned waits."""
        store, changes = self.store, -1
        store.defer_freeing()
        while True:
            busy = (
                (store.user_changes != changes and may_expire_within(store, int(1000 * IDLE_SECONDS)))
                or store.reap_due
                or bool(store.repair_queue)
            )
            changes = store.user_changes
            await next_beat(poll_interval(busy=busy))
            self._check_parts()
            # On a full disk expired keys stay, unseen, until there is space to write down that they are gone.
            # Those in a damaged table stay until its repair.
            try:
                await self._remove_dead()
            except StorageError as error:
                if not (isinstance(error, (ReadOnlyError, CorruptionError)) or is_unreadable_table(error)):
                    raise

    def _check_parts(self) -> None:
        if self.store.failed_with is not None:
            self._raise_failure()
        self.core.clock.check()
        self.core.healer.poll()
        self.redis.access.review()
        self.store.maintenance.set_log_eviction(self.core.replicator.peers_keep_up(trio.current_time()))
        self._peering.sweep_waits()
        self.redis.control.idle_clients.sweep(trio.current_time())

    async def _remove_dead(self) -> None:
        """Free deleted collections and remove expired keys, in steps that yield to clients."""
        throttle = Throttle(
            self.routing.pace, partial(memtable_entries, self.store), REAP_KEYS_MIN, REAP_KEYS_MAX, lead=1
        )
        until = trio.current_time() + IDLE_SECONDS
        while self._remove_some(limit := throttle.begin_step(trio.current_time())):
            # From the step's end, because one that reads from the disk can take longer than its pause.
            await trio.sleep_until(throttle.end_step(now := trio.current_time(), limit))
            self.core.clock.check()
            if now >= until:
                self._check_parts()
                until = now + IDLE_SECONDS

    def _remove_some(self, limit: int) -> bool:
        """One step of `_remove_dead`. Returns whether more is left."""
        more = self.store.maintenance.has_room_to_free() and self._freeing.step(FREED_PER_REAPED * limit)
        if self.core.clock.write_refusal():
            return more
        until_ms = self.messaging.pubsub.reported_expiry_ms()
        return self.messaging.transport.expire(limit, until_ms) >= limit or more

    def _raise_failure(self) -> None:
        self.state = "draining" if self.state == "draining" else "failed"
        failure = self.store.failed_with
        raise StorageError(
            f"the store in {self.config.data} has failed and serves nothing until the node is started again: "
            f"{failure or 'a commit was refused'}"
        ) from failure

    async def _run_signals(self, *, task_status: trio.TaskStatus[None]) -> None:
        with trio.open_signal_receiver(signal.SIGTERM, signal.SIGINT, signal.SIGHUP) as signals:
            task_status.started()
            async for number in signals:
                if number == signal.SIGHUP:
                    assert self._nursery is not None
                    self._nursery.start_soon(self.reloader.reload)
                    continue
                name = signal.Signals(number).name
                if self.state == "draining":
                    logger.warning("%s again: exiting immediately [event=killed]", name)
                    # The default action: whoever started the node sees that it was killed.
                    signal.signal(number, signal.SIG_DFL)
                    os.kill(os.getpid(), number)
                logger.info("%s: draining [event=draining]", name)
                self.drain()

    def drain(self) -> None:
        """Begin to stop: `run` returns within ten seconds."""
        if self.state == "draining":
            return
        assert self._nursery is not None, "the node isn't running"
        self.state = "draining"
        systemd.notify("STOPPING=1")
        self._nursery.start_soon(self._drain)

    async def _drain(self) -> None:
        assert self._nursery is not None
        deadline = trio.current_time()
        if self.routing.coordination.living_neighbours():
            deadline += HANDOVER_SECONDS
            self.failover.maintenance.announce_stop()
        self.messaging.transport.review_leases()
        with trio.move_on_at(deadline):
            await self.routing.coordination.leadership.handed_over()
        self.locator.update()  # publishes +switch-master before the subscribers are disconnected
        with trio.move_on_at(deadline):
            await self.failover.maintenance.move_clients()
        self.redis.frontend.drain()
        self._nursery.start_soon(self._drain_http)
        with trio.move_on_after(DRAIN_HTTP_SECONDS):
            await self._clients_gone(DRAIN_CLIENTS_SECONDS)
            await self._http_requests_done()
        # Ends the waits for acknowledgement, too: their clients get what was reached.
        await self.messaging.transport.stop(DRAIN_PEERS_SECONDS)
        with trio.move_on_after(0.5):
            await self._clients_gone(math.inf)
            await self._http_requests_done()
        logger.info("drained [event=drained]")
        self._nursery.cancel_scope.cancel()

    async def _drain_http(self) -> None:
        # A load balancer that gets no answer to /readyz cuts the Redis commands under way.
        await self._clients_gone(math.inf)
        self.web.http.drain()

    async def _http_requests_done(self) -> None:
        http = self.web.http
        while http.places.busy or not (self.redis.frontend.connected_clients or http.stopped):  # noqa: ASYNC110
            await trio.sleep(0.01)

    async def _clients_gone(self, seconds: float) -> None:
        with trio.move_on_after(seconds):
            # The frontend counts natively, and nobody but this waits for the count.
            while self.redis.frontend.connected_clients or self.redis.frontend.waiting:  # noqa: ASYNC110
                await trio.sleep(0.01)


async def run_node(
    config: NodeConfig,
    lab: LabHost | None = None,
    load: Callable[[], NodeConfig] | None = None,
    *,
    task_status: trio.TaskStatus[Node] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Run a node until it is told to stop; `task_status` gets the `Node` once it is ready.

    `lab`: the lab that started the node, which its dashboard then controls. `load` reads the settings again on SIGHUP.

    Raises what opening the store raises (`LockedError`, `CorruptionError` and so on), `StaleStoreError` if it has
    reused an origin, `PortInUseError`, `ConfigError` for certificates or another node's directory, and `StorageError`
    when the store fails later on.
    """
    grow_descriptor_table(raise_descriptor_limit())
    trio.socket.set_custom_hostname_resolver(NameLookups())
    refuse_newer_state_files(config.data)
    owner = OwnerFile(config)
    owner.check()
    repair = ClosedStoreRepair(config)
    rollbacks = itertools.count()
    for restarted in itertools.count():
        node = store = None
        if restarted:
            gc.collect()  # the old store's caches
        try:
            async with _opened(config) as store:
                keep_system_resident(store)  # most tasks read these entries, and cannot wait for a repair
                check_folder(store)
                owner.claim(store)
                node = Node(config, store, lab, load, repair.record)
                node.core.replicator.hello_checks.append(lambda _: owner.note_peer())
                repair.record.repaired_files += heal_state_files(config.data, store.files)[0]
                await node.run(task_status=task_status)
            return
        except Exception as error:
            if node is not None and node.state == "draining":
                raise
            if (rollback := _rollback_behind(error)) is not None:
                if next(rollbacks) == ROLLBACKS_MAX:
                    raise StaleStoreError(
                        f"other origins of the store in {config.data} keep appearing: stop any other process that runs "
                        "on a copy of it"
                    ) from error
                logger.warning("%s [event=rolled_back]", rollback)
            elif await repair.recover(error, opened=store is not None):
                logger.warning("starting again after damage has stopped the node [event=restarting]")
            else:
                raise
        if node is not None and node.state != "starting":
            task_status = trio.TASK_STATUS_IGNORED


def _rollback_behind(error: BaseException) -> RolledBackError | None:
    if isinstance(error, BaseExceptionGroup):
        return next(filter(None, map(_rollback_behind, error.exceptions)), None)
    return error if isinstance(error, RolledBackError) else None


@asynccontextmanager
async def _opened(config: NodeConfig) -> AsyncIterator[Database]:
    store = await trio.to_thread.run_sync(lambda: _open(config))
    try:
        yield store
    except BaseException:
        with trio.CancelScope(shield=True):
            try:
                await trio.to_thread.run_sync(store.close)
            except EverwriteError as error:
                logger.error("closing the store also failed: %s [event=close_failed]", error)
        raise
    with trio.CancelScope(shield=True):
        await trio.to_thread.run_sync(store.close)


def _open(config: NodeConfig) -> Database:
    load_version(RingFile(config.data, "features"))  # refuses a newer directory before anything in it changes
    Quarantine(config.data).resume()
    open_store = partial(
        open_database,
        config.data,
        config.durability,
        max_clock_drift_ms=config.max_clock_drift_ms,
        memtable_bytes=config.memtable_bytes,
        block_cache_bytes=config.block_cache_bytes,
        mapped_reads=config.mapped_reads,
        log_keep_bytes=config.log_keep_bytes,
        log_keep_seconds=config.log_keep_seconds,
        note_conflicts=config.conflicts_keep_bytes > 0,
        boot_id=current_boot_id(),
    )

    def ask(origin: int, timestamp: int) -> PeerAnswers:
        return trio.from_thread.run(ask_peers, config, origin, timestamp)

    open_node = partial(open_store, ask_peers=None if config.certs is None else ask)
    store = open_renamed(open_node, partial(open_store, background=False))
    store.disk.checks_local = False  # the dispatcher enables it for each command that adds data
    return store

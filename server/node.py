"""A node: store, Redis frontend, HTTP and replication, assembled under trio.

Opening: the store first (it holds the lock on the data), then all ports, and only when everything is
there the node accepts and dials. Closing in reverse: no new clients, replies finished, the log pushed
to the peers for a bounded moment, then the store.

Invariant: after the store has failed, nothing is served any more: the process ends with an error.
"""

from __future__ import annotations

import logging
import math
import os
import random
import signal
import threading
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from functools import partial
from typing import Any, Final

import trio

import everwrite
from everwrite.bindings import stream_access
from everwrite.errors import EverwriteError, ReadOnlyError, StorageError
from everwrite.replica.store import clock_of
from everwrite.server.backup.source import BackupSource
from everwrite.server.conf import certs
from everwrite.server.conf.cert_rotation import Rotation
from everwrite.server.conf.client_tls import ClientTls
from everwrite.server.conf.config import NodeConfig
from everwrite.server.conf.policies import Policies, Policy
from everwrite.server.conf.token_keys import SessionTokens
from everwrite.server.conflicts.journal import Journal
from everwrite.server.conflicts.resolvers import Resolvers
from everwrite.server.failover.agent_check import ASKERS_MAX, AgentCheck
from everwrite.server.failover.alert_delivery import Alerts
from everwrite.server.failover.drains import Drains
from everwrite.server.failover.endpoints import own_listeners
from everwrite.server.failover.health_agent import HealthAgent
from everwrite.server.failover.health_signals import LocalEvidence
from everwrite.server.failover.initial_sync import InitialSync
from everwrite.server.failover.manual_failover import Failing
from everwrite.server.failover.readiness import Readiness, ReplicaCheck
from everwrite.server.feed.service import Feed
from everwrite.server.homes.homes import Homes
from everwrite.server.inspection.inspector import Inspector
from everwrite.server.peers import effects
from everwrite.server.peers.clock_watch import ClockWatch
from everwrite.server.peers.peer import PeerAddress, called
from everwrite.server.peers.placement_agreement import choose_placement
from everwrite.server.peers.protocol import Identity
from everwrite.server.peers.reports import known_stores, origin_names
from everwrite.server.peers.request_kinds import BACKUP, CONFIG, HEALTH, HOLD, POSITIONS, PROVE, REGION
from everwrite.server.peers.ring_setup import own_ring_node, ring_setup
from everwrite.server.peers.rollback_guard import check_folder
from everwrite.server.peers.settings import ReplicationSettings
from everwrite.server.placement.file import RingFile
from everwrite.server.placement.region_paths import Topology
from everwrite.server.process import systemd
from everwrite.server.process.descriptors import client_budget, raise_descriptor_limit
from everwrite.server.process.name_lookups import NameLookups
from everwrite.server.process.ports import close_all, listen, trio_listeners
from everwrite.server.pubsub.router import Router
from everwrite.server.pubsub.service import PubSub
from everwrite.server.quorum.coordinator import Coordination
from everwrite.server.quorum.counter_rights import Rights
from everwrite.server.quorum.global_quorum import GlobalQuorum
from everwrite.server.quorum.local_quorum import LocalReplicas
from everwrite.server.quorum.node_choice import NodeChoice
from everwrite.server.quorum.region_calls import Reach
from everwrite.server.quorum.remote import Remote, ask_for_key
from everwrite.server.quorum.serial import Serial
from everwrite.server.reactor.frontend import Frontend
from everwrite.server.reactor.loop import close_frontend, serve_frontend
from everwrite.server.replicator.arrivals import Arrivals
from everwrite.server.replicator.kafka_carrier import KAFKA_DESCRIPTORS, kafka_tunnel
from everwrite.server.replicator.repair_pace import RepairPace
from everwrite.server.replicator.replication import Replicator
from everwrite.server.replicator.transport import Transport
from everwrite.server.ring_control.auto_join import AutoJoin
from everwrite.server.ring_control.convergence import Convergence
from everwrite.server.ring_control.ring_host import LocalComparing, LocalRegions, LocalRepairs, LocalRing
from everwrite.server.ring_control.ring_keeper import RingKeeper
from everwrite.server.scatter.key_pages import KeyPages
from everwrite.server.scatter.listings import Listings
from everwrite.server.scatter.orphan_waits import OrphanWaits
from everwrite.server.scatter.scatter import Scatter
from everwrite.server.scatter.sweeps import Sweeps
from everwrite.server.server_commands.access import Access
from everwrite.server.server_commands.acl_commands import AclCommands
from everwrite.server.server_commands.control import Control
from everwrite.server.server_commands.feed_commands import feed_commands
from everwrite.server.server_commands.pubsub_hooks import add_pubsub
from everwrite.server.sessions.causal_sessions import Sessions
from everwrite.server.sessions.watermarks import Watermarks
from everwrite.server.traffic.nameserver import CONNECTIONS_MAX as DNS_CONNECTIONS_MAX
from everwrite.server.traffic.node_nameserver import NodeNames
from everwrite.server.util.addresses import is_loopback, split_address
from everwrite.server.util.cadence import next_beat, poll_interval
from everwrite.server.util.consistency import Level
from everwrite.server.util.native_loop import NativeLoop
from everwrite.server.util.version import software_version
from everwrite.server.web.adapter import HttpServer
from everwrite.server.web.app import make_app
from everwrite.server.web.fast_path import DataFastPath
from everwrite.server.web.guard import Guard
from everwrite.server.web.lab_routes import LabHost
from everwrite.server.web.legacy_requests import LegacyRequests
from everwrite.server.web.limits import Limits
from everwrite.server.web.origins import Origins, host_names
from everwrite.server.web.shedding import admitted, never_refused, shedding_low
from everwrite.util.resources import default_bytes

__all__ = ["Node", "run_node"]

logger = logging.getLogger("everwrite.node")

REAP_KEYS_MAX: Final = 1000
SWEEP_INTERVAL_SECONDS: Final = 1.0
CLIENT_BUFFER_BYTES: Final = 1 << 30
CLIENT_BUFFER_BYTES_MIN: Final = 128 << 20  # the largest value must still fit
# Together below the ten seconds that a service manager is promised.
HANDOVER_SECONDS: Final = 2.0
DRAIN_CLIENTS_SECONDS: Final = 3.0
DRAIN_PEERS_SECONDS: Final = 2.0
DRAIN_HTTP_SECONDS: Final = 5.0


class Node:
    """One running node. Made by `run_node`; its parts are public for HTTP, metrics and the control commands."""

    def __init__(self, config: NodeConfig, store: everwrite.Database, lab: LabHost | None = None) -> None:
        self.config = config
        self.lab = lab
        self.store = store
        self.identity = Identity(config.cluster, config.region, config.node)
        self.state = "starting"
        self.ports: dict[str, int] = {}
        choose_placement(config, store)
        self.clock = ClockWatch(clock_of(store), config.region, lambda: len(self.replicator.peers) > 0)
        self.replicator: Replicator = Replicator(
            store,
            self.identity,
            [PeerAddress(peer.region, peer.node, peer.address) for peer in config.peers],
            rng=random.Random(),
            settings=ReplicationSettings(
                max_clock_drift_ms=config.max_clock_drift_ms,
                request_timeout=config.request_timeout_ms / 1000,
                reconcile_bytes_per_second=config.fill_bytes_per_second,
                link_bytes_per_second=config.link_bytes_per_second,
                anti_entropy_interval=config.anti_entropy_seconds,
            ),
            software=software_version(),
            ring=ring_setup(config, store),
            topology=Topology.parse(config.topology),
            clock=self.clock,
        )
        self.clock.check()
        budget = client_budget(
            raise_descriptor_limit(),
            peers=len(config.peers),
            other=ASKERS_MAX * bool(config.agent_check)
            + DNS_CONNECTIONS_MAX * (config.dns is not None)
            + KAFKA_DESCRIPTORS * (config.kafka is not None),
        )
        self.control = Control(self)
        self.frontend = Frontend(
            store,
            self.control,
            clients_max=budget.redis_clients,
            buffer_bytes_max=max(CLIENT_BUFFER_BYTES_MIN, default_bytes(CLIENT_BUFFER_BYTES, 4)),
        )
        self.frontend.set_host(self)
        close_handshakes = partial(self.frontend.close_anonymous, in_handshake=True)
        self.tls = tls = ClientTls(config.tls, close_handshakes) if config.tls is not None else None
        self.frontend.scripts.time_limit_ms = config.script_time_limit_ms
        self.frontend.scripts.memory_limit_bytes = config.script_memory_bytes
        self.replicator.features.watch(self._features_changed)
        self.access = Access(self)
        self.control.add(AclCommands(self.access, self._run_at_leader).handlers())
        self.control.info_fields["stats"].append(self.access.statistics)
        self.control.info_fields["everwrite"].append(self._known_stores)
        arrivals = Arrivals(store)
        self.transport = Transport(
            self.replicator,
            commit=store.commit,
            commit_blocks=config.durability == "always",
            server_context=certs.server_context(config.certs) if config.certs is not None else None,
            client_context=certs.client_context(config.certs) if config.certs is not None else None,
            on_resolve=self._resolved,
            tunnel=kafka_tunnel(config),
        )
        self.replicator.pubsub = router = Router(config.region, self.replicator.hubs)
        self.pubsub = PubSub(store, self.frontend, config, router, self.transport.perform, self._other_data_nodes)
        add_pubsub(self.control, self.pubsub)
        self.control.start_diagnostics(self.pubsub.pushes.send)
        self.certificates = Rotation(config, self.transport.use_certificates)
        self.tokens = SessionTokens(config, store.store_id)
        self.frontend.set_token_encoder(self.tokens.encode)
        self.coordination = Coordination(
            store,
            self.frontend,
            self.transport,
            consistency=Level.parse(config.consistency),
            buckets={
                b.prefix.encode(): Level.parse(b.consistency) for b in config.buckets if b.consistency is not None
            },
            timeout_seconds=config.request_timeout_ms / 1000,
            on_write=self.transport.local_write,
            cache_bytes=config.cache_bytes,
            cache_ttl_ms=config.cache_ttl_ms,
            cache_unwell_factor=config.cache_unwell_factor,
        )
        self.coordination.leases = self.replicator.leases
        if config.join or self.replicator.membership.ring is None:  # until it is told a ring, or finds a stored one
            self.coordination.without_ring(config.partitions)
        self.ring = LocalRing(store, self.replicator, self.transport)
        self.repairs = LocalRepairs(self.replicator, self.transport)
        membership = self.replicator.membership
        choice = NodeChoice(membership.rings, lambda: store.placement)
        self.remote = Remote(
            self.frontend,
            self.transport,
            node=config.node,
            name_of=self.coordination.name_of,
            choice=choice,
        )

        def reachable(kind: int | None = None) -> dict[str, list[str]]:
            return self.replicator.forwards.reachable(membership.rings(), kind)

        pass_on = partial(ask_for_key, self.coordination, self.remote)
        tunnelled = self.transport.is_tunnelled

        def directly_reachable() -> dict[str, list[str]]:
            return {region: [] if tunnelled(region) else nodes for region, nodes in reachable().items()}

        reach = Reach(config.region, directly_reachable, self.remote.ask, pass_on, choice, tunnelled)
        replicas = LocalReplicas(self.coordination, self.remote, config.request_timeout_ms / 1000)
        across = GlobalQuorum(
            store,
            replicas,
            reach,
            joined=self.transport.local_write,
            patience=config.request_timeout_ms / 1000,
        )
        serial = Serial(
            store,
            replicas,
            reach,
            joined=self.transport.local_write,
            patience=config.request_timeout_ms / 1000,
            drift_ms=config.max_clock_drift_ms,
        )
        self.remote.servers.update({REGION: across.serve, HOLD: across.take, **serial.servers})
        self.coordination.across, self.coordination.serial, self.serial = across, serial, serial
        self.feed = Feed(self, arrivals, self.access.directory)
        self.transport.watch_log(arrivals, self.frontend, self.pubsub, self.feed.source)
        self._subscribe()
        self.control.add(feed_commands(self.feed.subscriptions, self.access))
        self.watermarks = Watermarks(
            store,
            arrivals,
            own_region=config.region,
            regions=lambda: {**reachable(), config.region: self.coordination.living_neighbours()},
            required=membership.enough_to_know,
            call=self.remote.ask,
            stores=lambda: membership.stores,
        )
        self.orphan_waits = OrphanWaits(
            store,
            region=config.region,
            positions=self.watermarks.positions,
            acknowledged=lambda origin: self.replicator.peers.region_positions(origin, membership.ring_of),
        )
        self.scatter = Scatter(
            self.frontend,
            self.coordination,
            self.remote,
            timeout_seconds=config.request_timeout_ms / 1000,
            wait=lambda regions, seconds, done: self.wait_for_regions(
                store.last_timestamp, regions, seconds, done, lambda: False
            ),
            wait_orphaned=self.orphan_waits,
        )
        own_positions = partial(self.watermarks.positions, config.region)
        self.scatter.list_here = self.listings = Listings(self.remote, arrivals, own_positions, self.frontend.reply)
        self.sweeps = Sweeps(self.frontend, self.coordination, self.remote, config.request_timeout_ms / 1000)
        self.control.add(self.sweeps.commands)
        self.convergence = Convergence(
            store,
            region=config.region,
            node=config.node,
            regions=lambda: {**reachable(), config.region: self.coordination.living_neighbours()},
            positions=self.watermarks.positions,
            comparing=LocalComparing(self.replicator, self.transport),
            call=self.remote.ask,
            rings=membership.rings,
            stores=lambda: membership.stores,
            drift_ms=config.max_clock_drift_ms,
            interval=self.replicator.settings.anti_entropy_interval,
        )
        self.remote.servers.update({POSITIONS: self.watermarks.serve, PROVE: self.convergence.serve})

        def others() -> list[str]:
            return sorted(membership.ring.nodes.keys() - {config.node}) if membership.ring else []

        self.homes = Homes(
            store,
            arrivals,
            self.coordination,
            self.remote,
            region=config.region,
            configured={bucket.prefix.encode(): bucket.home for bucket in config.buckets if bucket.home is not None},
            regions=reachable,
            neighbours=others,
            changed=self.frontend.set_homes,
            tunnelled=tunnelled,
            joined=self.transport.local_write,
        )
        self.rights = Rights(
            store,
            self.remote,
            place=(config.region, config.node),
            holders=membership.holders_of,
            names=self.origin_names,
            recovered=lambda: self.replicator.statistics()["reporting"] > 0,
            changed=self.transport.local_write,
            apart=self.coordination.gate.apart,
        )
        self.drains = Drains(
            self.homes, self.rights, self.remote, region=config.region, node=config.node, neighbours=others
        )
        self.regions = LocalRegions(store, self.replicator, self.transport, self.convergence, self.homes, self.drains)
        self.scatter.home_of = serial.home_of = self.homes.home_of
        serial.has_home = self.homes.has_own
        neighbours = self.coordination.living_neighbours
        self.configuration = self.regions.configuration(config, partial(reachable, CONFIG), neighbours, self.remote)
        self.policies = Policies(
            store,
            {b.prefix.encode(): Policy(b.policy, b.resolver or "") for b in config.buckets if b.policy is not None},
            config.resolvers,
            self.configuration.policies,
        )
        self.resolvers = Resolvers(
            store,
            self.policies,
            reply=self.frontend.reply,
            names=self.origin_names,
            timeout_seconds=config.resolver_timeout_ms / 1000,
            replicas=replicas,
        )
        self.journal = Journal(
            store,
            config.data / "conflicts",
            keep_seconds=config.conflicts_keep_seconds,
            keep_bytes=config.conflicts_keep_bytes,
            bucket_of=self.policies.bucket_of,
            names=self.origin_names,
        )
        self.health = HealthAgent(
            cluster=config.cluster,
            region=config.region,
            node=config.node,
            data=config.data,
            evidence=LocalEvidence(store, self.replicator, self.transport.catch_up, self.clock.health_reasons),
            regions=lambda: {
                region: nodes
                for region, nodes in {**reachable(), config.region: self.coordination.living_neighbours()}.items()
                if region not in membership.left_out
            },
            call=self.remote.call,
            alerts=Alerts(config.alert_command, config.alert_webhook),
        )
        self.remote.instant_servers[HEALTH] = self.health.serve
        sync = InitialSync(
            store,
            membership,
            self.health.health,
            RingFile(config.data, "bootstrap"),
            self.replicator.filling,
            joins=config.join,
        )
        self.health.bootstrapping = sync.is_copying
        self.readiness = Readiness(
            self.clock.ready_reasons,
            ReplicaCheck(self.coordination, membership, Level.parse(config.consistency)),
            lambda: sync.reasons(trio.current_time()),
            self.health.disk_failures,
        )
        self.auto_join: AutoJoin | None = None
        if config.auto_join:
            self.auto_join = AutoJoin(self.ring, own_ring_node(config), RingFile(config.data, "joined"))
            self.readiness.add(self.auto_join.ready_reasons)
        self.replicator.leases.willing = self._may_lead
        self.failing = Failing(
            store,
            config.data,
            self.health,
            self.homes,
            self.replicator,
            regions=reachable,
            positions=self.watermarks.positions,
            changed=self.transport.local_write,
        )
        self.policies.changed = self._policies_changed
        self._policies_changed()
        self.configuration.followed_by(self.policies, self.coordination, self.health, membership)
        self.sessions = Sessions(
            store,
            self.frontend,
            self.coordination,
            self.remote,
            take_apart=self.scatter.take_apart,
            timeout_seconds=config.request_timeout_ms / 1000,
            arrivals=arrivals,
            watermarks=self.watermarks,
            regions=reachable,
            rings=membership.rings,
            ahead=self.replicator.peers.ahead,
            holders=lambda positions: [
                called(config.region, peer) for peer in self.replicator.peers.holding(positions)
            ],
            homes=self.homes,
        )
        self.inspector = Inspector(self)
        self.key_pages = KeyPages(self.coordination, self.remote, config.request_timeout_ms / 1000)
        self.backups = BackupSource(
            store,
            config,
            membership,
            arrivals,
            regions=lambda: {**reachable(), config.region: self.coordination.living_neighbours()},
            call=self.remote.ask,
            ports=self.ports,
        )
        self.remote.servers[BACKUP] = self.backups.serve
        self.legacy = LegacyRequests(
            self.coordination,
            self.remote,
            self.homes,
            self.replicator.features.is_active,
            config.request_timeout_ms / 1000,
        )
        app = make_app(self)
        self.legacy.serve(app)
        gate, shedding = self.coordination.gate, self.frontend.shedding
        gate.open, shedding.client_seconds = config.admit_all, config.client_timeout_ms / 1000
        self.replicator.filling.reconciliations.pace = RepairPace(self.frontend.latency, lambda: gate.crowded)
        guard = Guard(
            shedding_low(admitted(app, gate, config.request_timeout_ms / 1000), shedding),
            self.access,
            Origins(host_names(config), loopback=is_loopback(config.host)),
            requires_certificate=tls is not None and tls.requires_certificate,
        )
        self.http = HttpServer(
            guard,
            Limits(
                connections_max=budget.http_connections,
                sockets_max=budget.http_sockets,
                drain_seconds=DRAIN_HTTP_SECONDS,
            ),
            DataFastPath(self, guard),
            never_refused,
            tls.http_context if tls is not None else None,
        )
        self._started_at = trio.current_time()
        self._nursery: trio.Nursery | None = None
        self._waits: dict[int, tuple[Callable[[int], object], Callable[[], bool]]] = {}

    # -- for HTTP, metrics and the control commands -----------------------------------------------

    @property
    def uptime_seconds(self) -> float:
        """Seconds since the node was assembled."""
        return trio.current_time() - self._started_at

    def ready_reasons(self) -> list[str]:
        """Why the node can't serve now; empty when it can."""
        failure = self.store.failed_with
        if failure is not None:
            return [f"the store has failed: {failure}"]
        reasons = {"starting": ["the node is starting"], "draining": ["the node is draining: it is shutting down"]}
        return reasons.get(self.state) or self.readiness.reasons()

    def write_refusal(self) -> str:
        """Why the node refuses client writes; empty when it accepts them."""
        return self.clock.write_refusal()

    async def _run_at_leader(self, command: bytes) -> bytes:
        return await self.remote.run_anywhere(command, Level.LOCAL_QUORUM, 2, self.config.request_timeout_ms / 1000)

    def _leaders_changed(self, changed: effects.LeadersChanged) -> None:
        self.coordination.leadership.changed(changed)
        self.pubsub.leaders_changed(changed)

    def _other_data_nodes(self) -> set[str]:
        ring = self.replicator.membership.ring
        return {*ring.data_nodes()} - {self.config.node} if ring is not None else set()

    def _may_lead(self) -> bool:
        unwell = self.write_refusal() or self.store.read_only_because or self.health.disk_failures()
        return self.state != "draining" and not unwell

    @property
    def forwarded(self) -> Mapping[str, int]:
        """Commands sent to other nodes of the region, by node."""
        return self.remote.forwarded

    def _policies_changed(self) -> None:
        self.frontend.resolves = self.policies.resolves
        self.resolvers.changed()
        # It may have been set here: nothing else would send it off before somebody writes.
        self.notify_write()

    def notify_write(self) -> None:
        """Tell replication that the store has local changes that are committed."""
        self.transport.local_write()

    def origin_names(self) -> Mapping[int, tuple[str, str]]:
        """Region and node id by origin, as far as they are known."""
        return origin_names(self.store)

    def wait_for_regions(
        self,
        timestamp: int,
        regions: int,
        timeout_seconds: float,
        done: Callable[[int], object],
        gone: Callable[[], bool],
    ) -> None:
        """Call `done(n)` later, once: `n` other regions hold this node's updates up to `timestamp`.

        It is at least `regions`, or less after `timeout_seconds`. When `gone()` has become true it need not.
        """
        self._waits[self.transport.wait(timestamp, regions, timeout_seconds)] = done, gone

    def _features_changed(self, usable: int, several_regions: bool) -> None:
        self.frontend.set_features(usable)
        stream_access.set_region(self.store, self.config.region if several_regions else None)

    def _resolved(self, token: int, regions: int) -> None:
        # Resolved at the very moment at which it was found to be gone: then it isn't there any more.
        done, _ = self._waits.pop(token, (None, None))
        if done is not None:
            done(regions)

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
            "ring": self.replicator.filling.status(),
            "peers": self.replicator.statuses(trio.current_time()),
            "replication": self.statistics(),
            "store": self.store.statistics(),
        }

    def statistics(self) -> dict[str, int]:
        """Counters of replication over all peers."""
        return {
            **self.replicator.statistics(),
            **self.clock.statistics(),
            **self.serial.statistics(),
            **self.transport.statistics(),
            **self.certificates.statistics(),
            **self.journal.statistics(),
            **self.resolvers.statistics(),
            **self.rights.statistics(),
            **self.coordination.gate.statistics(),
            "alerts_sent_total": self.health.alerts.counts["sent"],
            "alerts_failed_total": self.health.alerts.counts["failed"],
            **self.configuration.statistics(),
            **self.pubsub.statistics(),
            **self.feed.subscriptions.statistics(),
            "converged": self.convergence.as_of_ms // 1000,
        }

    # -- running ----------------------------------------------------------------------------------

    async def run(self, *, task_status: trio.TaskStatus[Node] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve until a signal or cancellation. Raises `StorageError` when the store fails."""
        config = self.config
        with ExitStack() as opened:
            redis = listen(config.host, config.redis_port, "redis_port")
            opened.callback(close_all, redis)
            http = listen(config.host, config.http_port, "http_port")
            opened.callback(close_all, http)
            peers = listen(config.peer_host, config.peer_port, "peer_port") if config.certs is not None else []
            opened.callback(close_all, peers)
            agent = listen(*split_address(config.agent_check), "agent_check") if config.agent_check else []
            opened.callback(close_all, agent)
            opened.callback(close_frontend, self.frontend)
            opened.callback(self.journal.close)
            for name, sockets in (("redis", redis), ("http", http), ("peer", peers)):
                if sockets:
                    self.ports[name] = sockets[0].getsockname()[1]
            self.health.addresses.own = own_listeners(config, self.ports)
            names = None
            if config.dns is not None:
                names = NodeNames(config.dns, self.health, self.configuration)
                opened.callback(names.close)
                self.ports["dns"] = names.port
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                loop = NativeLoop()
                await nursery.start(self.transport.run, trio_listeners(peers), loop)
                for sock in redis:
                    self.frontend.add_listener(sock, self.tls.redis_context if self.tls is not None else None)
                if self.tls is not None:
                    nursery.start_soon(self.tls.run)
                self.store.writers_look = True
                nursery.start_soon(
                    serve_frontend,
                    self.frontend,
                    self.coordination.gate.apart,
                    partial(getattr, self.store, "crowded"),
                    loop,
                )
                nursery.start_soon(self._run_upkeep)
                for part in (
                    self.certificates, self.coordination, self.remote, self.sessions, self.serial, self.watermarks,
                    self.convergence, self.homes, self.drains, self.configuration, self.resolvers, self.journal,
                    self.rights, self.health, self.failing.missed, self.tokens, self.coordination.gate,
                    self.orphan_waits, self.listings, self.sweeps, self.access, self.pubsub, self.backups,
                    RingKeeper(self.configuration, self.ring, config.node, self.coordination.living_neighbours),
                ):  # fmt: skip
                    nursery.start_soon(part.run)
                if self.auto_join is not None:
                    nursery.start_soon(self.auto_join.run)
                if agent:
                    nursery.start_soon(AgentCheck(self, trio.current_time()).run, trio_listeners(agent))
                if names is not None:
                    nursery.start_soon(names.run)
                await nursery.start(self.http.serve, trio_listeners(http))
                if threading.current_thread() is threading.main_thread():
                    await nursery.start(self._run_signals)
                self.state = "ready"
                logger.info(
                    "%s is ready: Redis on port %d, HTTP on %d, peers on %s [event=ready origin=%016x durability=%s]",
                    self.identity,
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

    def _subscribe(self) -> None:
        subscribe, coordination = self.transport.subscribe, self.coordination
        subscribe(effects.Acknowledged, coordination.members.acknowledged)
        subscribe(effects.Answered, coordination.answered)
        subscribe(effects.RegionChanged, coordination.region_changed)
        subscribe(effects.RingChanged, coordination.ring_changed)
        subscribe(effects.CachesChanged, coordination.cache_changed)
        subscribe(effects.KeysChanged, coordination.cache_changed)
        subscribe(effects.LeadersChanged, self._leaders_changed)
        subscribe(effects.PubSubReceived, self.pubsub.received)
        subscribe(effects.ForwardReceived, self.remote.handle)
        subscribe(effects.ForwardAnswered, self.remote.handle)
        subscribe(effects.ForwardLost, self.remote.handle)

    def _known_stores(self) -> dict[str, str]:
        try:
            return {"known_stores": ",".join(f"{each:012x}" for each in known_stores(self.store))}
        except StorageError:
            return {}  # INFO must still answer

    async def _run_upkeep(self) -> None:
        """Watch the clock and the store's background work, remove expired keys, and forget abandoned waits."""
        store, changes, swept_at = self.store, -1, trio.current_time()
        while True:
            busy = (
                (store.user_changes != changes and store.may_have_ttls)
                or store.reap_due
                or bool(store.expiry_conflicts)
            )
            changes = store.user_changes
            await next_beat(poll_interval(busy=busy))
            if store.failed_with is not None:
                self._raise_failure()
            self.clock.check()
            self.access.review()
            store.set_log_eviction(self.replicator.peers_keep_up(trio.current_time()))
            if self._waits and trio.current_time() >= swept_at + SWEEP_INTERVAL_SECONDS:
                swept_at = trio.current_time()
                self._sweep_waits()
            # On a full disk expired keys stay, unseen, until there is space to write down that they are gone.
            with suppress(ReadOnlyError):
                while not self.write_refusal() and self._remove_expired() >= REAP_KEYS_MAX:
                    await trio.lowlevel.checkpoint()
                    self.clock.check()

    def _remove_expired(self) -> int:
        return self.transport.expire(REAP_KEYS_MAX, self.pubsub.reported_expiry_ms())

    def _sweep_waits(self) -> None:
        """Forget what clients that have gone were waiting for: a wait may last an hour."""
        for token in [token for token, (_, gone) in self._waits.items() if gone()]:
            self.replicator.waits.cancel(token)
            del self._waits[token]

    def _raise_failure(self) -> None:
        self.state = "failed"
        failure = self.store.failed_with
        raise StorageError(
            f"the store in {self.config.data} has failed and serves nothing until the node is started again: "
            f"{failure or 'a commit was refused'}"
        ) from failure

    async def _run_signals(self, *, task_status: trio.TaskStatus[None]) -> None:
        with trio.open_signal_receiver(signal.SIGTERM, signal.SIGINT) as signals:
            task_status.started()
            async for number in signals:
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
        self.transport.review_leases()
        with trio.move_on_after(HANDOVER_SECONDS if self.coordination.living_neighbours() else 0):
            await self.coordination.leadership.handed_over()
        self.frontend.drain()
        self._nursery.start_soon(self._drain_http)
        with trio.move_on_after(DRAIN_HTTP_SECONDS):
            await self._clients_gone(DRAIN_CLIENTS_SECONDS)
            await self._http_requests_done()
        # Ends the waits for acknowledgement, too: their clients get what was reached.
        await self.transport.stop(DRAIN_PEERS_SECONDS)
        with trio.move_on_after(0.5):
            await self._clients_gone(math.inf)
            await self._http_requests_done()
        logger.info("drained [event=drained]")
        self._nursery.cancel_scope.cancel()

    async def _drain_http(self) -> None:
        # A load balancer that gets no answer to /readyz cuts the Redis commands under way.
        await self._clients_gone(math.inf)
        self.http.drain()

    async def _http_requests_done(self) -> None:
        while self.http.places.busy or not (self.frontend.connected_clients or self.http.stopped):  # noqa: ASYNC110
            await trio.sleep(0.01)

    async def _clients_gone(self, seconds: float) -> None:
        with trio.move_on_after(seconds):
            # The frontend counts natively, and nobody but this waits for the count.
            while self.frontend.connected_clients or self.frontend.waiting:  # noqa: ASYNC110
                await trio.sleep(0.01)


async def run_node(
    config: NodeConfig, lab: LabHost | None = None, *, task_status: trio.TaskStatus[Node] = trio.TASK_STATUS_IGNORED
) -> None:
    """Run a node until it is told to stop; `task_status` gets the `Node` once it is ready.

    `lab`: the lab that started the node, which its dashboard then controls.

    Raises what opening the store raises (`LockedError`, `CorruptionError` and so on), `StaleStoreError` when its folder
    was set back, `PortInUseError`, `ConfigError` for certificates, and `StorageError` when the store fails later on.
    """
    raise_descriptor_limit()
    trio.socket.set_custom_hostname_resolver(NameLookups())
    store = await trio.to_thread.run_sync(lambda: _open(config))
    try:
        check_folder(store)
        await Node(config, store, lab).run(task_status=task_status)
    except BaseException:
        with trio.CancelScope(shield=True):
            try:
                await trio.to_thread.run_sync(store.close)
            except EverwriteError as error:
                logger.error("closing the store also failed: %s [event=close_failed]", error)
        raise
    with trio.CancelScope(shield=True):
        await trio.to_thread.run_sync(store.close)


def _open(config: NodeConfig) -> everwrite.Database:
    return everwrite.open(
        config.data,
        config.durability,
        max_clock_drift_ms=config.max_clock_drift_ms,
        memtable_bytes=config.memtable_bytes,
        block_cache_bytes=config.block_cache_bytes,
        mapped_reads=config.mapped_reads,
        log_keep_bytes=config.log_keep_bytes,
        log_keep_seconds=config.log_keep_seconds,
        note_conflicts=config.conflicts_keep_bytes > 0,
    )

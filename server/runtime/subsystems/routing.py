"""Request routing: the ring, peer RPC, the ownership table, and the quorums within and across regions."""

from functools import partial

import trio

from everwrite.server.common.settings.consistency import Level
from everwrite.server.common.settings.version import Release
from everwrite.server.control.rings.ring_host import LocalRing
from everwrite.server.replication.leadership.fitness import Fault
from everwrite.server.replication.protocol import effects
from everwrite.server.replication.protocol.wire.request_kinds import HOLD, REGION
from everwrite.server.replication.replicator.background_pace import BackgroundPace
from everwrite.server.replication.replicator.commit_waits import CommitWaits
from everwrite.server.replication.replicator.network.transport import Transport
from everwrite.server.requests.homes.fence_guard import FenceGuard
from everwrite.server.requests.homes.forwarding.forwarder import HomeForwarder
from everwrite.server.requests.homes.forwarding.frontiers import RegionLogs
from everwrite.server.requests.homes.forwarding.lost_attempts import log_start
from everwrite.server.requests.homes.forwarding.paths import HomePaths
from everwrite.server.requests.homes.forwarding.server import HomeServer
from everwrite.server.requests.homes.generations import Generations
from everwrite.server.requests.homes.home_table import HomeTable
from everwrite.server.requests.homes.homes import Homes
from everwrite.server.requests.homes.residency_gate import ResidencyGate
from everwrite.server.requests.quorum.coordinator import Coordination
from everwrite.server.requests.quorum.global_quorum import GlobalQuorum
from everwrite.server.requests.quorum.local_quorum import LocalReplicas
from everwrite.server.requests.quorum.quorum_answers import QuorumAnswers
from everwrite.server.requests.quorum.reply_recovery import ReplyRecovery
from everwrite.server.requests.quorum.serial import Serial
from everwrite.server.requests.quorum.shown_states import ShownStates
from everwrite.server.requests.rpc.node_choice import NodeChoice
from everwrite.server.requests.rpc.region_calls import Reach
from everwrite.server.requests.rpc.remote import Remote
from everwrite.server.requests.rpc.witness_link import WitnessLink
from everwrite.server.runtime.subsystems.core import Core
from everwrite.server.runtime.subsystems.messaging import Messaging
from everwrite.server.runtime.subsystems.redis_server import RedisServer

__all__ = ["Routing"]


class Routing:
    """Takes a request to the replicas that its consistency level needs."""

    def __init__(self, core: Core, redis: RedisServer, messaging: Messaging) -> None:
        self._core, self._frontend, self._pubsub = core, redis.frontend, messaging.pubsub
        config, store, replicator = core.config, core.store, core.replicator
        frontend, transport, outbound = redis.frontend, messaging.transport, messaging.outbound
        self.coordination = Coordination(
            store,
            frontend,
            outbound,
            consistency=Level.parse(config.consistency),
            buckets={
                b.prefix.encode(): Level.parse(b.consistency) for b in config.buckets if b.consistency is not None
            },
            timeout_seconds=config.request_timeout_ms / 1000,
            cache_bytes=config.cache_bytes,
            cache_ttl_ms=config.cache_ttl_ms,
            cache_unwell_factor=config.cache_unwell_factor,
            leases=replicator.leases,
            on_overuse=core.overuse.note,
        )
        self.pace = BackgroundPace(frontend.latency, lambda: self.coordination.gate.crowded)
        if config.join or replicator.membership.ring is None:  # until it is told a ring, or finds a stored one
            self.coordination.without_ring(config.partitions)
        self.residency = ResidencyGate(core.membership, frontend)
        self.ring = LocalRing(store, replicator, transport, config.spread)
        choice = NodeChoice(core.membership.rings, lambda: store.placement)
        commits = None
        if (tenures := replicator.tenures) is not None:
            commits = CommitWaits(tenures.gate, lambda: transport.perform(replicator.path.take_effects()))
        self.remote = Remote(
            frontend,
            outbound,
            node=config.node,
            choice=choice,
            watchdog=transport.watchdog,
            commits=commits,
            state_seconds=config.request_timeout_ms / 1000,
            detours=lambda: replicator.monitor.detours,
        )

        self.witness = WitnessLink()
        self.recovery: ReplyRecovery | None = None
        if tenures is not None:
            self.recovery = ReplyRecovery(
                tenures,
                frontend,
                self.remote,
                messaging.pubsub,
                self.coordination.living_neighbours,
                self._earliest_ms,
            )
            self.coordination.leadership.tenure_watchers.append(self.recovery.leaders_changed)
            outbound.orphan_watchers.append(self.recovery.wake)
        self.homes = homes = self._homes(messaging, redis.home_table)
        self.generations = Generations(homes.table)
        self.fence_guard = FenceGuard(store, self.coordination, homes, self.generations)
        replicator.fitness.checks.append(lambda: Fault.BEHIND.when(not self.fence_guard.may_lead()))
        tunnelled = transport.is_tunnelled

        def directly_reachable() -> dict[str, list[str]]:
            return {region: [] if tunnelled(region) else nodes for region, nodes in core.reachable().items()}

        arrive = messaging.arrivals.reach_transactions
        reach = Reach(
            config.region,
            directly_reachable,
            self.remote.ask,
            self.remote.route,
            choice,
            tunnelled,
            arrive,
            core.membership.residency.voters_of,
        )
        self.replicas = replicas = LocalReplicas(self.coordination, self.remote, config.request_timeout_ms / 1000)
        across = GlobalQuorum(
            store,
            replicas,
            reach,
            joined=transport.local_write,
            patience=config.request_timeout_ms / 1000,
            check_replica=self.fence_guard.check_replica,
        )
        serial = Serial(
            store,
            replicas,
            reach,
            joined=transport.local_write,
            patience=config.request_timeout_ms / 1000,
            drift_ms=config.max_clock_drift_ms,
            check_replica=self.fence_guard.check_replica,
            has_home=homes.has_own,
            home_of=homes.home_of,
            on_accepted=messaging.pubsub.accepted,
        )
        self.remote.servers.update({REGION: across.serve, HOLD: across.take, **serial.servers})
        self.across, self.serial = across, serial
        self.answers = QuorumAnswers(frontend, outbound.questions, self.coordination, across)
        self.coordination.ring_watchers.extend([serial.ring_changed, lambda _moved: across.ring_changed()])
        self.shown = ShownStates(store, messaging.arrivals, across, transport.local_write)
        coordination, remote = self.coordination, self.remote
        self.logs = logs = RegionLogs(
            store, messaging.arrivals, coordination, remote, homes,
            lambda positions: transport.perform(replicator.request_backfills(trio.current_time(), positions)),
        )  # fmt: skip
        paths = HomePaths(
            core.reachable_members, tunnelled, lambda: core.membership.relays_logs, replicator.driver.is_silent
        )
        self.forwarder = HomeForwarder(
            store, frontend, homes, logs, remote, paths, earliest_ms=self._earliest_ms,
            is_served=lambda: replicator.version.current.release >= Release(0, 7) or bool(homes.table.order_moves()),
        )  # fmt: skip
        outbound.away_watchers.append(self.forwarder.send_batch)
        self.home_server = HomeServer(
            frontend, coordination, remote, homes.table, logs, paths, self.recovery, replicator.peers.is_congested,
            partial(log_start, store, transport.local_write),
        )  # fmt: skip

    def _earliest_ms(self) -> int:
        return self._core.store.wall_ms() - self._core.config.max_clock_drift_ms

    def _homes(self, messaging: Messaging, table: HomeTable) -> Homes:
        core = self._core
        return Homes(
            core.store,
            table,
            messaging.arrivals,
            self.coordination,
            self.remote,
            regions=core.reachable,
            neighbours=core.other_nodes,
            data_nodes=core.data_nodes,
            changed=self._frontend.set_homes,
            leases_changed=self._frontend.levels.set_home_leases,
            joined=messaging.transport.local_write,
        )

    def subscribe(self, transport: Transport) -> None:
        """Take the replicator's effects from now on."""
        subscribe, coordination = transport.subscribe, self.coordination
        subscribe(effects.Acknowledged, partial(coordination.members.acknowledged, self._frontend))
        subscribe(effects.Answered, self.answers.answered)
        subscribe(effects.RegionChanged, coordination.region_changed)
        subscribe(effects.RingChanged, coordination.ring_changed)
        subscribe(effects.CachesChanged, coordination.cache_changed)
        subscribe(effects.KeysChanged, coordination.cache_changed)
        subscribe(effects.LeadersChanged, self._leaders_changed)
        subscribe(effects.ForwardReceived, self.remote.handle)
        subscribe(effects.ForwardAnswered, self.remote.handle)
        subscribe(effects.ForwardLost, self.remote.handle)

    def _leaders_changed(self, changed: effects.LeadersChanged) -> None:
        self.coordination.leadership.changed(changed)
        self._pubsub.leaders_changed(changed)

    def configure_admission(self) -> None:
        """Apply the settings of admission control and load shedding, and make replication yield to clients."""
        config, gate, frontend = self._core.config, self.coordination.gate, self._frontend
        gate.open, frontend.shedding.client_seconds = config.admit_all, config.client_timeout_ms / 1000
        self._core.replicator.set_pace(self.pace)

    def reachable_with_own(self) -> dict[str, list[str]]:
        """The other reachable nodes of every region, including this one."""
        return {**self._core.reachable(), self._core.config.region: self.coordination.living_neighbours()}

"""Health, readiness and failover of a node and its region."""

from collections.abc import Callable, Iterable
from functools import partial
from typing import Final

import trio

from everwrite.server.common.placement.file import RingFile
from everwrite.server.common.settings.consistency import Level
from everwrite.server.common.util.cadence import next_beat, next_poll
from everwrite.server.control.region_health.alert_delivery import Alerts
from everwrite.server.control.region_health.alerting import StoredNotices
from everwrite.server.control.region_health.failed_regions import failures
from everwrite.server.control.region_health.full_disks import FullDisks
from everwrite.server.control.region_health.health import Health
from everwrite.server.control.region_health.health_agent import HealthAgent
from everwrite.server.control.region_health.health_signals import LocalEvidence
from everwrite.server.control.region_health.initial_sync import InitialSync
from everwrite.server.control.region_health.listeners import AddressBook
from everwrite.server.control.region_health.loading_gate import LoadingGate
from everwrite.server.control.region_health.manual_failover import Failing
from everwrite.server.control.region_health.readiness import ReplicaCheck
from everwrite.server.control.region_health.rejoin import Rejoin
from everwrite.server.control.witness.agent import WitnessAgent
from everwrite.server.replication.leadership.fitness import Fault
from everwrite.server.replication.protocol.wire.request_kinds import HEALTH
from everwrite.server.runtime.subsystems.core import Core
from everwrite.server.runtime.subsystems.lifecycle import Lifecycle
from everwrite.server.runtime.subsystems.messaging import Messaging
from everwrite.server.runtime.subsystems.multi_node import MultiNode
from everwrite.server.runtime.subsystems.redis_server import RedisServer
from everwrite.server.runtime.subsystems.regions import Regions
from everwrite.server.runtime.subsystems.routing import Routing
from everwrite.server.services.discovery.health_checks import HealthChecks
from everwrite.server.services.discovery.locator import Locator
from everwrite.server.services.discovery.maintenance import Maintenance

__all__ = ["Failover"]

CATCH_UP_POLL_SECONDS: Final = 0.05
POLL_SECONDS: Final = 0.5


class Failover:
    """Decides whether this node may serve and lead, and watches the health of all regions."""

    def __init__(
        self,
        node: Lifecycle,
        core: Core,
        redis: RedisServer,
        messaging: Messaging,
        routing: Routing,
        multi_node: MultiNode,
        regions: Regions,
    ) -> None:
        self._node, self._core = node, core
        self.loading, self._first_settings = LoadingGate(redis.frontend), regions.first_settings
        config, store, replicator, membership = core.config, core.store, core.replicator, core.membership
        transport, coordination, remote = messaging.transport, routing.coordination, routing.remote
        health = Health(config.region, config.node, trio.current_time())
        addresses = AddressBook(config.region, config.node)
        level = Level.parse(config.consistency)
        replicas = ReplicaCheck(coordination, membership, routing.across, level)
        evidence = LocalEvidence(store, replicator, transport.catch_up, core.clock.health_reasons)
        self._rejoin = Rejoin(
            store,
            membership,
            replicator.settings,
            is_quorum=replicas.is_quorum,
            is_complete=lambda: replicator.region.complete,
        )
        self.initial_sync = sync = InitialSync(
            store,
            membership,
            health,
            RingFile(config.data, "bootstrap"),
            replicator.filling,
            joins=config.join,
            founds=config.found_cluster,
            rolled_back=replicator.is_rolled_back(),
            awaits_cluster=lambda: regions.first_settings.joins,
            has_copied_region=self._rejoin.has_copied,
            has_erased_keys=regions.erasures.agent.may_have_erased_keys,
        )
        self.loading.update(trio.current_time(), closed=not sync.done)
        self.locator = Locator(
            config, membership, coordination, health, addresses, regions.homes.drained, redis.access.later,
            redis.frontend.client_control.level_of_client,
        )  # fmt: skip
        self.full_disks = disks = FullDisks(store, membership, transport.local_write, transport.review_leases)

        def check_failures() -> list[str]:
            # Behind a load balancer, the restart of one node must not send clients to another region.
            if node.state == "draining" and coordination.living_neighbours():
                return []
            return node.ready_reasons() or ["the region refuses writes: its disks are full"] * disks.refuses_writes

        self.health_checks = HealthChecks(health, regions.homes.drained, check_failures)
        self.maintenance = Maintenance(
            self.locator, redis.frontend, lambda: coordination.leadership.shown, handoff=config.client_handoff
        )
        copies = replicator.partial_copies
        self.health = HealthAgent(
            cluster=config.cluster,
            health=health,
            addresses=addresses,
            data=config.data,
            evidence=evidence,
            regions=lambda: {
                region: nodes
                for region, nodes in routing.reachable_with_own().items()
                if region not in membership.left_out
            },
            call=remote.call,
            alerts=Alerts(config.alert_command, config.alert_webhook),
            notices=StoredNotices(store, store.commit, transport.local_write),
            declared=partial(failures, store),
            drained=regions.homes.drained,
            shedding=coordination.shedding,
            unwell=lambda unwell: coordination.keep_answers(unwell=unwell),
            bootstrapping=sync.is_copying,
            partial_copies=lambda now: copies.regions(now, health.recovering_from(now, config.region)),
            rosters=self.locator.rosters if config.sentinel_region_failover else lambda _elsewhere: {},
        )
        self.witness = WitnessAgent(
            config, routing.witness, replicator, regions.configuration, regions.homes.table, self.health,
            core.reachable_members, transport.review_leases,
        )  # fmt: skip
        remote.instant_servers[HEALTH] = self.health.serve
        # Each returns its reasons why the node cannot serve, and must not block.
        self.ready_checks: list[Callable[[], Iterable[str]]] = [
            core.clock.ready_reasons,
            replicas,
            self.review_progress,
            regions.first_settings.ready_reasons,
            self.health.disk_failures,
            regions.move_sync.ready_reasons,
        ]
        if level.within_region is not Level.ONE:
            self.ready_checks.append(evidence.stall_reasons)
        replicator.fitness.checks.append(self._faults)
        core.healer.watchers.append(transport.review_leases)
        self.failing = Failing(
            store,
            config.data,
            self.health,
            regions.homes,
            regions.drain_switch,
            replicator,
            regions=core.reachable,
            positions=multi_node.watermarks.positions,
            changed=transport.local_write,
        )
        regions.residency.shredding.followers.append(self.failing.missed.forget)

    async def run(self) -> None:
        """Follow the node's bootstrap and catch-up, until cancelled."""
        while True:
            busy = self.review_progress() or self.loading.closed
            await (next_beat(CATCH_UP_POLL_SECONDS) if busy else next_poll(POLL_SECONDS))

    def ready_reasons(self) -> list[str]:
        """The reasons of all `ready_checks`; empty when the node is ready."""
        return [reason for check in self.ready_checks for reason in check()]

    def review_progress(self) -> list[str]:
        """Open or close the loading gate, and return why the node has not caught up. Replication must have started."""
        now, sync = trio.current_time(), self.initial_sync
        bootstrap, rejoin = sync.reasons(now), self._rejoin.reasons(now)
        self.loading.update(now, closed=sync.lacks_data(now), held_anyway=self._first_settings.holds)
        return bootstrap or rejoin

    def _faults(self) -> int:
        store = self._core.store
        # The bootstrap of a new, empty cluster is too short to be worth a handover.
        loading = self.loading.closed and (store.user_changes > 0 or not self.loading.holds)
        return (
            Fault.STOPPING.when(self._node.state == "draining")
            | Fault.BEHIND.when(loading)
            | Fault.CANNOT_STORE.when(store.read_only_because or self.health.disk_failures())
            | Fault.CANNOT_COMMIT.when(self._core.clock.write_refusal())
            | Fault.DISK_FULL.when(store.disk.is_full)
            | Fault.BAD_DISK.when(self.health.slow_disk.declines or self._core.healer.damaged)
        )

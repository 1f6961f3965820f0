"""Agreements between regions: proofs, homes, counter rights, drains, regional databases, the configuration."""

from collections.abc import Callable, Mapping
from functools import partial

import trio

from everwrite.crdt.clock import covers
from everwrite.crdt.database_keys import ALL_REGIONS
from everwrite.server.common.settings.instance_settings import instance_in
from everwrite.server.common.settings.version import Release
from everwrite.server.common.util.cadence import next_beat
from everwrite.server.control.config_sync.config_agent import Proposal
from everwrite.server.control.config_sync.preset_agent import PresetAgent
from everwrite.server.control.database_moves.early_states import EarlyStates
from everwrite.server.control.database_moves.fence_agent import FenceAgent
from everwrite.server.control.database_moves.first_settings import FirstSettings
from everwrite.server.control.database_moves.home_moves import HomeMoves
from everwrite.server.control.database_moves.intents import Intents
from everwrite.server.control.database_moves.key_jobs import KeyJobs
from everwrite.server.control.database_moves.late_sets import LateSets
from everwrite.server.control.database_moves.scope_changes import ScopeChanges
from everwrite.server.control.database_moves.service import Standby
from everwrite.server.control.database_moves.takeovers import Takeovers
from everwrite.server.control.database_moves.transfers import InstanceMoves
from everwrite.server.control.erasure.agent import ErasureAgent
from everwrite.server.control.erasure.service import Erasures
from everwrite.server.control.healing.shredding import Shredding
from everwrite.server.control.operations.registry import Operations
from everwrite.server.control.region_health.drains import Drains
from everwrite.server.control.residency.agent import ResidencyAgent
from everwrite.server.control.rings.convergence import Convergence
from everwrite.server.control.rings.ring_host import LocalRegions
from everwrite.server.control.rings.ring_keeper import RingKeeper
from everwrite.server.replication.protocol.wire.request_kinds import POSITIONS, PROVE
from everwrite.server.requests.homes.broadcast import Broadcast
from everwrite.server.requests.homes.database_homes import move_databases
from everwrite.server.requests.homes.drain_end import DrainEnd
from everwrite.server.requests.homes.drain_switch import DrainSwitch
from everwrite.server.requests.homes.lease_agent import LeaseAgent
from everwrite.server.requests.homes.move_sync import MoveSync
from everwrite.server.requests.homes.mover import Mover
from everwrite.server.requests.homes.order_steward import OrderSteward
from everwrite.server.requests.homes.regional_databases import RegionalDatabases
from everwrite.server.requests.quorum.counter_rights import Rights
from everwrite.server.runtime.subsystems.configuration import assemble_configuration
from everwrite.server.runtime.subsystems.core import Core
from everwrite.server.runtime.subsystems.messaging import Messaging
from everwrite.server.runtime.subsystems.multi_node import MultiNode
from everwrite.server.runtime.subsystems.planning import assemble_planner
from everwrite.server.runtime.subsystems.redis_server import RedisServer
from everwrite.server.runtime.subsystems.routing import Routing

__all__ = ["Regions"]

SAVE_POLL_SECONDS = 0.05


def _met_regions(core: Core) -> set[str]:
    return {region for region, _ in core.origin_names().values()}


class Regions:
    """This node's part in what regions decide together. `control` carries out an operator's requests."""

    def __init__(
        self, core: Core, redis: RedisServer, messaging: Messaging, routing: Routing, multi_node: MultiNode
    ) -> None:
        config, store, replicator, membership = core.config, core.store, core.replicator, core.membership
        transport, coordination, remote = messaging.transport, routing.coordination, routing.remote
        place, self.homes = (config.region, config.node), routing.homes
        self.configuration = configuration = assemble_configuration(core, messaging, routing)
        self.policies = core.policies
        self.convergence = Convergence(
            store,
            region=config.region,
            node=config.node,
            regions=routing.reachable_with_own,
            positions=multi_node.watermarks.positions,
            compare=transport.prove,
            compared=replicator.filling.proofs.result,
            call=remote.ask,
            rings=membership.rings,
            stores=lambda: membership.stores,
            drift_ms=config.max_clock_drift_ms,
            interval=replicator.settings.anti_entropy_interval,
            residency=membership.residency,
        )
        remote.servers.update({POSITIONS: multi_node.watermarks.serve, PROVE: self.convergence.serve})
        self.rights = Rights(
            store,
            remote,
            place=place,
            holders=membership.holders_of,
            names=core.origin_names,
            recovered=replicator.has_recovered,
            changed=transport.local_write,
            apart=coordination.gate.apart,
            allows=membership.residency.allows,
            closed_origin=replicator.closed_origin,
        )
        jobs, late_sets = (
            KeyJobs(store, coordination, remote, messaging.arrivals),
            LateSets(store, transport.local_write),
        )
        self.residency, self.erasures = self._residency(core, redis, messaging, routing, jobs)
        self.databases = self._databases(core, redis, messaging, routing, late_sets)
        self.planner = assemble_planner(
            core, configuration, self.homes, self.residency, self.databases, transport.is_tunnelled
        )
        self.first_settings = FirstSettings(
            store, configuration, replicator.peers, remote.ask,
            lambda on: redis.frontend.client_control.pause_clients(on, on, "settings"),
            region=config.region, joins=config.join_cluster,
        )  # fmt: skip
        replicator.hello_checks.extend([self.first_settings.peer_greeted, self.homes.peer_greeted])

        broadcast = Broadcast(remote, place=place, regions=core.reachable_members, neighbours=core.other_nodes)
        self.move_sync, self.home_leases = self._home_agents(core, messaging, routing, broadcast)
        self.mover = Mover(
            store, self.homes, node=config.node, electorate=self.home_leases.electorate, check_change=self.planner.check
        )
        # Release 0.6 would drop an operator's choice of manual failover.
        replicator.version.once_at(Release(0, 7), lambda: self.home_leases.follow_voters_with(self.mover))
        living, met = self._living_data_nodes, partial(_met_regions, core)
        self.orders = OrderSteward(
            self.homes, self.mover, broadcast, redis.frontend, default=config.ordering, living=living, met=met,
            may_order=lambda: replicator.version.may_begin(Release(0, 7)), users=routing.home_server.regions,
        )  # fmt: skip
        self.orders.follow(configuration.document.settings)
        configuration.followers.append(self.orders.follow)
        replicator.version.watchers.append(self.orders.review)
        routing.coordination.ring_watchers.append(lambda _moved: self.orders.review())
        scopes = ScopeChanges(store, configuration, self.databases, place, living, transport.local_write)
        configuration.before_change.extend([self._check_settings, scopes.prepare, self._move_databases])
        drain_end = DrainEnd(
            self.homes, routing.forwarder, broadcast, multi_node.watermarks.acknowledged, lambda: membership.stores
        )
        self.drain_switch = DrainSwitch(
            store, self.homes, leave_stand_in=drain_end.leave_stand_in, violation=self.planner.violation,
            leave=self.orders.leave,
        )  # fmt: skip
        self.drains = Drains(
            self.homes, self.drain_switch, self.rights, remote,
            region=config.region, node=config.node, neighbours=core.other_nodes,
        )  # fmt: skip
        self.control = LocalRegions(
            store, replicator, transport, self.convergence, self.homes, self.drains, self.planner.violation
        )
        self.presets = PresetAgent(
            config.presets if "data" in config.roles else (),
            store,
            configuration,
            self.homes,
            self.mover,
            place=place,
            regions=core.reachable_members,
            neighbours=coordination.living_neighbours,
            written=transport.local_write,
        )
        self.fences, self.standby, self.takeovers = self._takeovers(core, messaging, routing, jobs, late_sets)
        self.operations = Operations(
            self.residency, self.erasures, self.fences, self.takeovers, self.drains, scopes,
            HomeMoves(self.homes, self.mover, self.move_sync, place, living),
            RingKeeper(store, configuration, routing.ring, config.node, living),
        )  # fmt: skip
        # The parts with a background task.
        self.agents = (
            self.move_sync, self.home_leases, self.convergence, self.homes, self.configuration, self.rights,
            self.databases, self.standby, self.first_settings, self.presets, self.operations, self.orders,
        )  # fmt: skip

    def _living_data_nodes(self) -> set[str]:
        """Of this region, with this node if it is one."""
        region = self.homes.region
        return self.homes.reachable()[region].intersection(self.homes.data_nodes(region))

    async def _check_settings(self, proposal: Proposal) -> None:
        if proposal.change is not None:
            await self.planner.check(proposal.change)

    async def _move_databases(self, proposal: Proposal) -> None:
        """The last hook, because it acts: no later check may refuse the change."""
        await move_databases(self.homes, self.mover, proposal.before, proposal.after)

    def _residency(
        self, core: Core, redis: RedisServer, messaging: Messaging, routing: Routing, jobs: KeyJobs
    ) -> tuple[ResidencyAgent, Erasures]:
        replicator, membership, configuration = core.replicator, core.membership, self.configuration

        def replicated(vector: Mapping[int, int]) -> bool:
            senders = ((peer.origin or 0, peer.sender) for peer in replicator.peers)
            return all(link is None or covers({**link.acked, origin: 1 << 63}, vector) for origin, link in senders)

        def flush() -> None:
            messaging.transport.local_write()
            messaging.transport.perform(replicator.part_changed(trio.current_time()))

        async def forget_positions(chosen: Callable[[bytes], bool]) -> None:
            resyncs = replicator.links.resyncs
            resyncs.forget(chosen)
            change = resyncs.changes
            flush()
            while resyncs.written < change or resyncs.is_stale:
                await next_beat(SAVE_POLL_SECONDS)

        shredding = Shredding(core.store, replicated, messaging.arrivals.next_progress, [forget_positions])
        agent = ResidencyAgent(replicator, routing.residency, shredding, configuration, flush, self.rights.release)
        routing.residency.follow(configuration.document.settings)
        configuration.followers.extend([routing.residency.follow, agent.wake])
        configuration.after_change.append(agent.withdraw)
        eraser = ErasureAgent(replicator, self.homes.table, shredding, jobs.run_commands, flush)
        kafka = core.config.kafka is not None
        return agent, Erasures(
            core.store, membership, eraser,
            selected=lambda number: redis.frontend.key_map.ids[number], written=flush, kafka=kafka,
        )  # fmt: skip

    def _databases(
        self, core: Core, redis: RedisServer, messaging: Messaging, routing: Routing, late_sets: LateSets
    ) -> RegionalDatabases:
        membership, configuration = core.membership, self.configuration
        databases = RegionalDatabases(
            core.store,
            redis.frontend,
            routing.remote,
            self.homes,
            routing.generations,
            messaging.arrivals,
            place=(core.config.region, core.config.node),
            regions=core.reachable_members,
            neighbours=core.other_nodes,
            version=lambda: configuration.document.version,
            stores="data" in core.config.roles,
            covers=lambda without: routing.coordination.shares(without=without) is not None,
            has_late_writes=lambda n: bool(late_sets.of(instance_in(configuration.document.settings, n, ALL_REGIONS))),
            partitions=lambda: (frozenset(membership.filled), membership.ring.partitions if membership.ring else 0),
        )
        databases.follow(configuration.document.settings)
        configuration.followers.append(databases.follow)
        configuration.after_change.append(databases.confirm)
        redis.control.info_fields["everwrite"].append(databases.info)
        return databases

    def _home_agents(
        self, core: Core, messaging: Messaging, routing: Routing, broadcast: Broadcast
    ) -> tuple[MoveSync, LeaseAgent]:
        membership, stores = core.membership, "data" in core.config.roles
        sync = MoveSync(
            self.homes,
            broadcast,
            met=partial(_met_regions, core),
            dialled=lambda: all(peer.connections or peer.errors for peer in core.replicator.peers if peer.address),
            stores=stores,
            fetch_settings=self.first_settings.fetch,
        )
        return sync, LeaseAgent(
            core.store,
            self.homes,
            broadcast,
            sync,
            stores=stores,
            data_nodes=lambda: () if membership.ring is None else membership.ring.data_nodes(),
            living=routing.coordination.living_neighbours,
            tunnelled=messaging.transport.is_tunnelled,
            witness=routing.witness,
            faults=core.replicator.fitness.of,
        )

    def _takeovers(
        self, core: Core, messaging: Messaging, routing: Routing, jobs: KeyJobs, late_sets: LateSets
    ) -> tuple[FenceAgent, Standby, Takeovers]:
        store, membership, region, homes = core.store, core.membership, core.config.region, self.homes
        configuration, databases, coordination = self.configuration, self.databases, routing.coordination
        early = EarlyStates(store, coordination, homes, routing.shown, routing.remote.ask)
        intents = Intents(store, (region, core.config.node), messaging.transport.local_write)
        transfers = InstanceMoves(
            configuration, homes, databases, jobs, late_sets, region=region, regions=core.reachable_members,
            expelled=lambda: membership.left_out, now_ms=store.now_ms, check_change=self.planner.check, intents=intents,
        )  # fmt: skip
        fences = FenceAgent(
            store, coordination, homes, routing.fence_guard, databases, transfers, jobs, early, late_sets
        )
        standby = Standby(
            configuration,
            routing.remote,
            transfers,
            jobs,
            late_sets,
            early,
            fences,
            homes,
            self.policies,
            coordination.living_neighbours,
            lambda: membership.stores,
            lambda: homes.table.confirmed and not self.first_settings.holds,
        )
        return fences, standby, Takeovers(configuration, homes, standby, transfers, intents, self._living_data_nodes)

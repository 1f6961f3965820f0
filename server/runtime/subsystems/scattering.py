"""Commands that involve several nodes."""

from collections.abc import Callable
from functools import partial

from everwrite.server.common.placement.ring import bitmap_of
from everwrite.server.replication.protocol.wire.request_kinds import CURSOR, KEY_COUNT, LISTING
from everwrite.server.requests.connections.client import Client
from everwrite.server.requests.scatter.fresh_listings import FreshListings
from everwrite.server.requests.scatter.key_counts import KeyCounts
from everwrite.server.requests.scatter.key_pages import KeyPages
from everwrite.server.requests.scatter.listings import Listings
from everwrite.server.requests.scatter.scan_cursors import Scan, ScanCursors
from everwrite.server.requests.scatter.sweeps import Sweeps
from everwrite.server.requests.scatter.waits import Waits
from everwrite.server.requests.sessions.whole_reads import WholeReads
from everwrite.server.runtime.subsystems.core import Core
from everwrite.server.runtime.subsystems.messaging import Messaging
from everwrite.server.runtime.subsystems.multi_node import MultiNode
from everwrite.server.runtime.subsystems.redis_server import RedisServer
from everwrite.server.runtime.subsystems.routing import Routing
from everwrite.server.services.backup.flushes import announce_flush

__all__ = ["Scattering"]


class Scattering:
    """Runs key listings, flushes and WAIT across the region. `scope` is `SlotMap.scope`."""

    def __init__(
        self,
        core: Core,
        redis: RedisServer,
        messaging: Messaging,
        routing: Routing,
        multi_node: MultiNode,
        scope: Callable[[Client], frozenset[int] | None],
        whole_reads: WholeReads,
    ) -> None:
        config, store, membership, arrivals = core.config, core.store, core.membership, messaging.arrivals
        frontend, coordination, remote = redis.frontend, routing.coordination, routing.remote
        leases, timeout_seconds = core.replicator.leases, config.request_timeout_ms / 1000

        def stand_ins(database: int) -> list[str] | None:
            key_map = frontend.key_map
            has_instances = key_map.has_instances(database)
            if has_instances and not key_map.is_mixed(database):
                return None
            # Release 0.6 would not wait for this region's writes, and a shard cannot name them all.
            can_relay = routing.forwarder.is_enabled and coordination.holds_all_keys
            if has_instances or membership.residency.active or not can_relay:
                return []
            return [node for nodes in core.reachable_members().values() for node in nodes]

        self.listings = fresh = FreshListings(
            leases,
            coordination,
            remote,
            missed=multi_node.missed_keys,
            arrivals=arrivals,
            applied=lambda: store.applied,
            quorum_positions=partial(multi_node.watermarks.positions, config.region),
            whole_reads=whole_reads,
            stand_ins=stand_ins,
        )
        counts = KeyCounts(membership, fresh, arrivals, remote.ask, core.replicator.filling.is_settled)
        remote.servers.update({LISTING: fresh.serve, KEY_COUNT: counts.serve})

        def scan_of_store(cursor: int) -> Scan | None:
            everything = bitmap_of(range(coordination.partitions), coordination.partitions)
            return Scan(((config.node, everything),), b"%d" % cursor) if frontend.has_cursor(cursor) else None

        cursors = ScanCursors(remote, core.other_nodes, scan_of_store)
        remote.instant_servers[CURSOR] = cursors.serve
        self.key_commands = Listings(
            frontend, coordination, remote, fresh,
            cursors=cursors, counts=counts, scope=scope, timeout_seconds=timeout_seconds,
        )  # fmt: skip
        self.waits = Waits(
            frontend,
            coordination,
            remote,
            wait=lambda regions, seconds, done: messaging.wait_for_regions(
                store.last_timestamp, regions, seconds, done, lambda: False
            ),
            wait_orphaned=multi_node.orphan_waits,
            wait_away=routing.forwarder.count_acks,
        )
        self.key_pages = KeyPages(fresh, timeout_seconds)
        self.sweeps = Sweeps(frontend, remote, timeout_seconds, scope=scope, partition_of=coordination.partition_of)
        self.sweeps.before_flush.append(
            partial(announce_flush, store, coordination, messaging.transport.local_write, config.max_clock_drift_ms)
        )
        redis.control.add(self.sweeps.commands)

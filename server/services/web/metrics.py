"""A node's figures in the Prometheus text format, computed when they are scraped.

Nothing is counted here: the tables name figures that the parts of a node count for their own
use. A figure that a part doesn't give (as a store that measures no syncs) is left out of the
answer, never shown as 0. `docs/reference.py` generates `docs/reference/metrics.md` from `FAMILIES`.
"""

import platform
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from prometheus_client import CollectorRegistry
from prometheus_client.core import HistogramMetricFamily, Metric
from prometheus_client.exposition import CONTENT_TYPE_LATEST, generate_latest
from prometheus_client.process_collector import ProcessCollector
from prometheus_client.registry import Collector

from everwrite.server.common.settings.consistency import Level
from everwrite.server.common.settings.version import software_version
from everwrite.server.services.inspection.problems import PROBLEMS
from everwrite.server.services.web.transport.adapter import HttpStatistics

if TYPE_CHECKING:
    from everwrite.server.requests.reactor.frontend import Frontend
    from everwrite.server.services.inspection.monitor import Monitor
    from everwrite.server.services.web.node import HttpNode

__all__ = ["CONTENT_TYPE", "FAMILIES", "Family", "render"]

CONTENT_TYPE = CONTENT_TYPE_LATEST


@dataclass(frozen=True, slots=True)
class Family:
    """One metric: its name without `_total`, its type, what it says, and its labels."""

    name: str
    kind: str
    help: str
    labels: tuple[str, ...] = ()

    @property
    def sample(self) -> str:
        """The name that the samples have."""
        return f"{self.name}_total" if self.kind == "counter" else self.name


FAMILIES: Final[list[Family]] = []


def _declare(kind: str, name: str, text: str, *labels: str) -> Family:
    FAMILIES.append(family := Family(f"everwrite_{name}", kind, text, labels))
    return family


_gauge, _counter = partial(_declare, "gauge"), partial(_declare, "counter")

_PEER = ("region", "node")

BUILD = _gauge(
    "build_info", "Always 1; the labels identify the release and node.", "version", "python", "region", "node"
)
UPTIME = _gauge("uptime_seconds", "Seconds since the node started.")
COMMANDS = _counter("commands", "Redis commands executed, by command.", "command")
LATENCY = _declare(
    "histogram", "command_duration_seconds", "Time from a command's arrival to its reply, by command family.", "family"
)
CONFLICTS = _counter(
    "conflicts_resolved",
    "Concurrent updates that were merged, by kind: lww (a register's older write lost), type (written as two types), "
    "add_remove (an element was added and removed).",
    "kind",
)
PEER_ERRORS = _counter(
    "replication_errors",
    "Connections refused or broken off, by peer and cause (clock_drift, wrong_cluster, illegal_message and others).",
    *_PEER,
    "cause",
)

REPLIES = _counter("client_replies", "Replies to this node's Redis clients and HTTP data requests.")
ERRORS = _counter("client_errors", "Errors in those replies, by Redis error code or as HTTP_<status>.", "code")

PROBLEM = _gauge("problem", "1 while the node finds this problem; for those that no other metric shows.", "problem")

# By field of `Vitals`.
VITALS: Final[Mapping[str, Family]] = {
    "disk_free_bytes": _gauge("disk_free_bytes", "Available space on the file system of the data directory."),
    "disk_headroom_bytes": _gauge("disk_headroom_bytes", "Data that still fits before the disk's reserve."),
    "disk_full_seconds": _gauge(
        "disk_full_seconds", "Time until the headroom is used up, at the rate of the last hour, if it shrinks."
    ),
    "disk_capacity_bytes": _gauge("disk_capacity_bytes", "Size of the file system of the data directory."),
    "expired_bytes": _gauge("expired_bytes", "Estimated size of the expired keys that wait for an absent node."),
    "memory_bytes": _gauge("memory_bytes", "Resident memory, without mapped files."),
    "memory_limit_bytes": _gauge("memory_limit_bytes", "The cgroup's memory limit, or the machine's memory."),
    "backup_at_ms": _gauge("backup_timestamp_seconds", "Unix time of the cluster's last backup; absent without one."),
    "backup_max_age_seconds": _gauge("backup_max_age_seconds", "The setting of that name."),
    "scrubbed_at_ms": _gauge("scrub_timestamp_seconds", "Unix time at which the last scrub ended; absent before one."),
    "scrubbed_bytes": _counter("scrub_bytes", "Bytes whose checksums scrubs have verified."),
    "repaired_files": _counter("repaired_files", "Damaged files that the node has rebuilt."),
    "damage": _gauge("storage_damaged", "1 while the node has damage that is not repaired, else 0."),
}

LOG_SECONDS_LEFT = _gauge(
    "log_left_seconds", "How long every peer can still be away without a resync, at the write rate of the last hour."
)

SEARCH: Final[Mapping[str, Family]] = {
    name: _gauge(name, text)
    for name, text in {
        "search_indexes": "Search indexes of this node.",
        "search_indexes_building": "Search indexes that are being built; their queries wait.",
        "search_indexes_failed": "Search indexes that are unloaded or cannot be updated; their queries fail.",
        "search_documents": "Documents in all search indexes.",
        "search_documents_rejected": "Documents that match no query, because a value does not suit its field.",
        "search_documents_queued": "Changed documents that wait to be indexed.",
        "search_index_bytes": "Estimated memory of all search indexes.",
        "search_index_bytes_max": "The setting `index_bytes`.",
    }.items()
}

# What `Store.statistics()` calls a figure.
STORE: Final[Mapping[str, Family]] = {
    "keys": _gauge("keys", "Live keys."),
    "log_bytes": _gauge("wal_bytes", "Size of the write-ahead log's files."),
    "log_end": _counter("wal_written_bytes", "Bytes written to the write-ahead log since the store was made."),
    "read_only": _gauge("read_only", "1 while writes that add data are refused for lack of disk space, else 0."),
    "syncs": _counter("wal_fsyncs", "Times that the write-ahead log was synced to the device."),
    "sync_nanoseconds": _counter("wal_fsync_seconds", "Time spent syncing the write-ahead log to the device."),
    "memtable_bytes": _gauge("memtable_bytes", "Memory used by memtables."),
    "frozen_bytes": _gauge("memtable_frozen_bytes", "Memory of memtables being flushed."),
    "flushes": _counter("memtable_flushes", "Memtable flushes."),
    "disk_reserve_bytes": _gauge(
        "disk_reserve_bytes", "Disk space that is kept for deletes, compactions and restarts."
    ),
    "disk_ballast_bytes": _gauge("disk_ballast_bytes", "The part of the reserve that is allocated."),
    "compactions_postponed": _counter("compactions_postponed", "Compaction steps that had to wait for disk space."),
    "disk_write_delays": _counter(
        "disk_write_delays", "Times that writes were slowed because the disk is nearly full."
    ),
    "compactions": _counter("compactions", "Compactions of table files."),
    "cache_bytes": _gauge("block_cache_bytes", "Memory used by the block cache."),
    "cache_hits": _counter("block_cache_hits", "Reads of blocks that were in the cache."),
    "cache_misses": _counter("block_cache_misses", "Reads of blocks that had to be fetched from a table file."),
    "tables": _gauge("tables", "Sorted table files."),
    "sorted_runs": _gauge("sorted_runs", "Sorted runs of table files. A lookup searches one table in each."),
    "table_bytes": _gauge("table_bytes", "Size of the sorted table files."),
    "mapped_bytes": _gauge("table_mapped_bytes", "Size of the memory-mapped table files."),
    "local_changes": _counter("local_changes", "Changes that this node's clients made."),
    "applied_changes": _counter("applied_changes", "Changes of other nodes that were applied."),
    "duplicate_changes": _counter("duplicate_changes", "Replicated changes that were already applied."),
    "pulls": _counter("state_pulls", "Full key states fetched for a missing dependency."),
    "siblings_unseen": _counter("siblings_unseen", "Writes that left 50 or more unseen siblings; the limit is 100."),
}
_CONFLICT_PREFIX = "conflicts_"
# Figures kept in another unit than the metric's, and what they are multiplied by.
_SCALE: Final[Mapping[str, float]] = {
    "sync_nanoseconds": 1e-9,
    "collection_behind_ms": 1e-3,
    "backup_at_ms": 1e-3,
    "scrubbed_at_ms": 1e-3,
    "clock_ahead_ms": 1e-3,
    "clock_step_ms": 1e-3,
    "expiry_delay_ms": 1e-3,
}

# What `Frontend.statistics()` calls a figure.
FRONTEND: Final[Mapping[str, Family]] = {
    "connected_clients": _gauge("redis_clients", "Redis clients connected."),
    "blocked_clients": _gauge("redis_clients_waiting", "Redis clients that are blocked, as in BLPOP or WAIT."),
    "blocking_keys": _gauge("redis_blocking_keys", "Keys that blocked clients of the region wait for at this node."),
    "clients_max": _gauge("redis_clients_max", "Limit of Redis clients."),
    "connections_received": _counter("redis_connections", "Redis connections accepted."),
    "connections_rejected": _counter("redis_connections_rejected", "Redis connections over the limit."),
    "clients_evicted": _counter("redis_clients_evicted", "Redis clients closed for holding the most buffer memory."),
    "stalls": _counter("stalls", "Steps of the event loop that took 50 ms, or a lower `latency-monitor-threshold`."),
    "commands_failed": _counter("commands_failed", "Redis commands that were refused or failed to commit."),
    "commands_overdue": _counter(
        "commands_overdue",
        "Redis commands shed for their deadline or low priority.",
    ),
    "protocol_errors": _counter("redis_protocol_errors", "Redis connections closed for a protocol error."),
    "bytes_received": _counter("redis_received_bytes", "Bytes received from Redis clients."),
    "bytes_sent": _counter("redis_sent_bytes", "Bytes sent to Redis clients."),
    "buffer_bytes": _gauge("redis_buffer_bytes", "Memory in Redis client buffers."),
    "keyspace_hits": _counter("keyspace_hits", "Reads by Redis clients that found their key."),
    "keyspace_misses": _counter("keyspace_misses", "Reads by Redis clients that found no key."),
    "commits": _counter("redis_commits", "Group commits of Redis writes."),
    "disk_waits": _counter("redis_disk_waits", "Commands that waited for a disk read while other clients went on."),
    "disk_stalls": _counter("redis_disk_stalls", "Disk reads of commands that have held up the other clients."),
    "clients_asking": _gauge("redis_clients_asking", "Redis clients waiting for a quorum read."),
    "clients_held": _gauge("redis_clients_held", "Redis clients waiting for write acknowledgements."),
    "commands_asked": _counter("redis_commands_asked", "Redis commands that needed a quorum read."),
    "replies_held": _counter("redis_replies_held", "Times that replies waited for replicas to acknowledge writes."),
    "unavailable": _counter("redis_unavailable", "Redis commands refused because too few replicas were alive."),
    "read_timeouts": _counter("redis_read_timeouts", "Redis commands refused because too few replicas answered."),
    "write_timeouts": _counter(
        "redis_write_timeouts", "Writes of Redis clients that too few replicas acknowledged in time."
    ),
    "forwards_waiting": _gauge("forwards_waiting", "Forwarded commands in flight."),
    "forwards_retried": _counter("forwards_retried", "Forwarded commands retried on another node."),
    "forwards_paced": _counter("forwards_paced", "Times that forwarded commands waited because of large replies."),
    "forwards_refused": _counter("forwards_refused", "Forwarded batches that their target refused, wholly or in part."),
    "forwards_recovered": _counter("forwards_recovered", "Replies recovered from replicas after a leader failed."),
    "forwards_unknown": _counter("forwards_unknown", "Forwarded writes with an unknown outcome."),
    "forwards_expired": _counter("forwards_expired", "Forwarded commands that timed out."),
    "forwards_unreachable": _counter("forwards_unreachable", "Commands with no reachable node."),
    "forwards_served": _counter("forwards_served", "Batches of commands run here for other nodes."),
}
# Of a node that caches; others have none of these.
CACHE: Final[Mapping[str, Family]] = {
    "hot_cache_bytes": _gauge("hot_cache_bytes", "Memory used by the read cache."),
    "hot_cache_entries": _gauge("hot_cache_entries", "Entries in the read cache."),
    "hot_cache_hits": _counter("hot_cache_hits", "Cache hits."),
    "hot_cache_misses": _counter("hot_cache_misses", "Cache misses."),
    "hot_cache_insertions": _counter("hot_cache_insertions", "Cache insertions."),
    "hot_cache_evictions": _counter("hot_cache_evictions", "Cache evictions."),
    "hot_cache_invalidations": _counter("hot_cache_invalidations", "Cache entries invalidated by a write."),
    "hot_cache_expirations": _counter("hot_cache_expirations", "Cache entries that expired."),
    "hot_cache_alone": _counter("hot_cache_alone", "Cache hits served while no replica was reachable."),
    "hot_cache_refused": _counter("hot_cache_refused", "Replies not cached: too large, or already invalidated."),
}
HOT_RATIO = _gauge("hot_cache_hit_ratio", "Cache hits as a fraction of lookups.")
FORWARDED = _counter("forwarded", "Redis commands sent to another node of the region, by node.", "node")

HOME_WRITES = _counter("home_writes", "Writes forwarded to a home region.", "region")
HOME_ROUND_TRIPS = _counter("home_round_trips", "Requests to a home region; a pipeline shares them.", "region")
HOME_SECONDS = _counter("home_write_seconds", "Total duration of writes forwarded to a home region.", "region")

REGION_STATE = _gauge("region_state", "Region health: 0 healthy, 1 degraded, 2 recovering, 3 unhealthy.", "region")
REGION_CHANGES = _counter("region_state_changes", "Transitions of a region into each state.", "region", "state")
REGION_MISSED = _counter(
    "region_missed_writes", "Writes that were unreplicated when a region failed, and arrived later.", "region"
)

CONFLICTS_KEPT = _counter(
    "conflicts_kept", "Conflicts that were written to the journal, by bucket (empty: none) and rule.", "bucket", "rule"
)

# What the HTTP server's statistics call a figure.
HTTP: Final[Mapping[str, Family]] = {
    "connections": _gauge("http_connections", "HTTP connections open."),
    "connections_refused": _counter("http_connections_refused", "HTTP connections over the limit."),
    "application_errors": _counter("http_failures", "HTTP requests that failed with an internal error."),
}
REFUSALS = _counter("http_refusals", "HTTP requests that missed their consistency level, by error code.", "code")
RESPONSES = _counter("http_responses", "HTTP responses sent, by status code.", "code")

# What `Node.status()["replication"]` calls a figure.
REPLICATION: Final[Mapping[str, Family]] = {
    "tls_failures": _counter("replication_tls_failures", "Connections on the peer port without valid mutual TLS."),
    "handshakes_refused": _counter("replication_handshakes_refused", "Connections on the peer port over its limit."),
    "kafka_received": _counter("replication_kafka_received", "Records read from this node's Kafka topic."),
    "kafka_rejected": _counter("replication_kafka_rejected", "Kafka records that were malformed or over a limit."),
    "kafka_gaps": _counter("replication_kafka_gaps", "Connections ended because Kafka records were missing."),
    "kafka_undelivered": _counter("replication_kafka_undelivered", "Records that Kafka did not accept in time."),
    "outbox_bytes": _gauge("replication_outbox_bytes", "Bytes that wait to be written to peers."),
    "clock_ahead_ms": _gauge(
        "clock_ahead_seconds", "How far the node's timestamps are ahead of its wall clock; 0 within the drift bound."
    ),
    "clock_step_ms": _gauge(
        "clock_step_seconds", "Step of the system clock that the node does not follow; negative for a backward one."
    ),
    "clock_refuses_writes": _gauge("clock_refuses_writes", "1 while writes are refused because the clock is ahead."),
    "certificate_expires": _gauge(
        "certificate_expiry_timestamp_seconds", "Expiry of the peer certificates, in Unix time."
    ),
    "certificate_rotations": _counter("certificate_rotations", "Reloads of the peer certificates."),
    "configuration": _gauge("configuration_version", "Version of the cluster configuration on this node."),
    "configuration_changeable": _gauge(
        "configuration_changeable",
        "1 while a majority of the configuration's voters, or etcd, is reachable.",
    ),
    "converged": _gauge(
        "converged_timestamp_seconds",
        "Unix time up to which this node verified convergence; 0: never.",
    ),
    "journal_entries": _gauge("conflicts_journal_entries", "Conflicts in this node's journal."),
    "journal_bytes": _gauge("conflicts_journal_bytes", "Size of the conflict journal."),
    "journal_lost_keys": _gauge("lost_keys", "Keys whose committed writes this node rolled back in the last 24 hours."),
    "journal_left_out_total": _counter(
        "conflicts_left_out", "Conflicts whose value or entry was too large for the journal."
    ),
    "resolver_resolved_total": _counter("resolver_resolved", "Successful resolver calls."),
    "resolver_failed_total": _counter("resolver_failed", "Failed resolver calls, including timeouts."),
    "resolver_timeout_total": _counter("resolver_timeout", "Resolver calls that timed out."),
    "rights_asked_total": _counter("rights_asked", "Requests to other nodes for bounded counter rights."),
    "rights_received_total": _counter("rights_received", "Bounded counter rights received."),
    "rights_given_total": _counter("rights_given", "Bounded counter rights transferred to other nodes."),
    "requests_under_way": _gauge("requests_under_way", "HTTP, session and cross-region requests in flight."),
    "requests_aside": _gauge("requests_aside", "Admitted requests that wait for I/O and are outside the limit."),
    "requests_waiting": _gauge("requests_waiting", "Requests queued for admission."),
    "requests_limit": _gauge("requests_limit", "Current concurrency limit."),
    "requests_refused_total": _counter("requests_refused", "Requests shed under overload."),
    "requests_expired_total": _counter("requests_expired", "Queued requests dropped after their client gave up."),
    "alerts_sent_total": _counter("alerts_sent", "Alerts delivered."),
    "alerts_failed_total": _counter("alerts_failed", "Alerts not delivered after three attempts."),
    "waits": _gauge("replication_waits", "Clients that wait for regions to acknowledge."),
    "region_replicas": _gauge("region_replicas", "Data nodes of this region."),
    "region_alive": _gauge("region_replicas_alive", "Nodes of this region that can take part in a quorum."),
    "collections": _counter("collections", "Advances of the garbage collection horizon."),
    "collection_lacking": _gauge("collection_lacking", "Nodes that block garbage collection."),
    "collection_behind_ms": _gauge("collection_behind_seconds", "Lag of the slowest node's garbage collection report."),
    "expiry_delay_ms": _gauge("expiry_delay_seconds", "How long the oldest expired key has waited for its removal."),
    "expiry_repairs": _counter("expiry_repairs", "Updates that repaired a key which another replica saw expire."),
    "evicted_keys": _counter("evicted_keys", "Keys that an eviction, by any node, has removed from this one."),
    "limited_bytes": _gauge("limited_bytes", "Live data of the databases with a `maxmemory` or an eviction policy."),
    "eviction_table_bytes": _gauge("eviction_table_bytes", "Memory for the sizes and uses of their keys."),
    "feed_events_sent": _counter("feed_events_sent", "Events of the change feed sent to this node's clients."),
    "pubsub_clients": _gauge("pubsub_clients", "Clients of this node with subscriptions."),
    "pubsub_channels": _gauge("pubsub_channels", "Channels with subscribers in the region."),
    "pubsub_patterns": _gauge("pubsub_patterns", "Patterns with subscribers in the region."),
    "pubsub_published": _counter("pubsub_published", "PUBLISH and SPUBLISH commands that this node ran."),
    "pubsub_delivered": _counter("pubsub_delivered", "Messages pushed to this node's subscribers."),
    "pubsub_unacknowledged": _counter("pubsub_unacknowledged", "Messages dropped with their unacknowledged writes."),
    "pubsub_peer_sent": _counter("pubsub_peer_sent", "Messages sent to other nodes."),
    "pubsub_peer_received": _counter("pubsub_peer_received", "Messages received from other nodes."),
    "pubsub_peer_dropped": _counter("pubsub_peer_dropped", "Messages dropped because another node was too slow."),
    "pubsub_peer_backlog_bytes": _gauge("pubsub_peer_backlog_bytes", "Messages that wait for slow nodes."),
    "client_output_buffer_limit_disconnections": _counter(
        "pubsub_disconnections", "Clients closed because they read their messages too slowly."
    ),
    "tracking_clients": _gauge("tracking_clients", "Clients with CLIENT TRACKING on."),
    "tracking_total_keys": _gauge("tracking_keys", "Keys in this node's tracking table."),
    "tracking_invalidations": _counter("tracking_invalidations", "Invalidation messages pushed to clients."),
    "recovering": _gauge("region_recovering", "1 while this node may lack writes that it acknowledged, else 0."),
    "asks": _counter("region_asks", "Quorum read batches sent to replicas."),
    "asks_failed": _counter("region_asks_failed", "Quorum read batches that timed out."),
    "asks_under_way": _gauge("region_asks_under_way", "Quorum read batches in flight."),
    "asks_for_states": _counter("region_asks_for_states", "Quorum reads repeated to fetch a large state."),
    "asks_speculative": _counter("region_asks_speculative", "Quorum reads hedged to another replica."),
    "answers": _counter("region_answers", "Replies to this node's quorum reads."),
    "answers_given": _counter("region_answers_given", "Quorum reads served for other nodes."),
    "repairs": _counter("region_repairs", "Keys updated by read repair."),
    "dependency_waits": _counter("dependency_waits", "Times that a batch waited for an update from another link."),
    "dependency_waivers": _counter("dependency_waivers", "Waits for a log that were given up as unavailable."),
    "backfills": _counter("backfills", "Times that this node began to relay a log at a peer's request."),
    "serial_operations": _counter("serial_operations", "Operations at the level SERIAL."),
    "serial_retries": _counter("serial_retries", "Paxos rounds retried because of contention."),
    "serial_unknown": _counter("serial_unknown", "SERIAL writes with an unknown outcome."),
    "relays_sent": _counter("relays_sent", "Remote batches relayed to nodes of this region."),
    "relays_sent_changes": _counter("relays_sent_changes", "Changes in relayed batches."),
    "relays_left_out": _counter("relays_left_out", "Batches not relayed because their target was slow."),
    "relays_received": _counter("relays_received", "Relayed batches received."),
    "relays_missed": _counter("relays_missed", "Relayed batches that could not be applied."),
    "relayed_links": _gauge("relayed_links", "Remote nodes whose log arrives through a relay."),
    "ring_epoch": _gauge("ring_epoch", "Epoch of this node's ring; 0 if it has none."),
    "ring_moving": _gauge("ring_partitions_moving", "Partitions of the region that are being rebalanced."),
    "partitions_held": _gauge("partitions_held", "Partitions assigned to this node."),
    "partitions_filled": _gauge("partitions_filled", "Assigned partitions that are fully bootstrapped."),
    "partitions_leaving": _gauge("partitions_leaving", "Partitions that this node has yet to hand off."),
    "partitions_purging": _gauge("partitions_purging", "Partitions that were handed off and await deletion."),
    "partitions_filled_total": _counter("partitions_fills", "Partitions bootstrapped."),
    "partitions_handed_off_total": _counter("partitions_handed_off", "Partitions that were handed off."),
    "partitions_purged_total": _counter("partitions_purged", "Partitions that were purged."),
    "partitions_compared_total": _counter("partitions_compared", "Partitions that were compared with another replica."),
    "reconciliations": _gauge("reconciliations_under_way", "Running reconciliations that this node initiated."),
    "reconciliations_working": _gauge("reconciliations_working", "Reconciliation messages being processed."),
    "reconciliations_finished": _counter("reconciliations", "Completed reconciliations that this node initiated."),
    "reconciliations_unfinished": _counter(
        "reconciliations_unfinished", "Reconciliations that were aborted or postponed, and restarted."
    ),
    "reconciliations_answered": _counter("reconciliation_answers", "Reconciliation requests served for other nodes."),
    "reconciliations_refused": _counter(
        "reconciliations_refused", "Reconciliations refused because this node was lagging."
    ),
    "reconciliation_bytes": _counter("reconciliation_bytes", "Bytes of reconciliations, sent and received."),
    "reconciliation_keys": _counter("reconciliation_keys", "Differing keys found by this node's reconciliations."),
}
REQUIRED = _gauge("region_replicas_required", "How many of the region's nodes a level needs.", "level")

# The names are those of `Leadership.statistics()`.
LEADERSHIP: Final[Mapping[str, Family]] = {
    "leases_active": _gauge("leases_active", "1 while the region elects leaders, else 0."),
    "partitions_led": _gauge("partitions_led", "Partitions that this node leads."),
    "partitions_catching_up": _gauge(
        "partitions_catching_up", "Led partitions whose commands still ask a majority first."
    ),
    "partitions_without_leader": _gauge(
        "partitions_without_leader", "Partitions for which this node can reach no leader."
    ),
    "partitions_stalled": _gauge(
        "partitions_stalled", "Partitions that have a quorum, but have long failed to commit writes."
    ),
    "elections_won": _counter("leader_elections", "Elections that this node has won, each for one or more partitions."),
    "handovers": _counter("leader_handovers", "Times that this node has handed leadership to another node."),
    "rollbacks": _counter("rollbacks", "Times that this node has discarded uncommitted writes of a deposed leader."),
    "leases_lost": _counter("leases_lost", "Times that this node has lost leadership without a handover."),
}

# What a peer in `Node.status()` calls a figure.
PEER: Final[Mapping[str, Family]] = {
    "sending": _gauge("replication_sending", "1 while the peer receives this node's log, else 0.", *_PEER),
    "receiving": _gauge("replication_receiving", "1 while this node receives the peer's log, else 0.", *_PEER),
    "resyncing": _gauge(
        "replication_resyncing",
        "1 while the peer gets full states instead of the log, else 0.",
        *_PEER,
    ),
    "resync_progress": _gauge(
        "replication_resync_progress", "Estimated completed fraction of the running resync.", *_PEER
    ),
    "lag_seconds": _gauge(
        "replication_lag_seconds", "Age of the oldest change that the peer hasn't acknowledged; 0 if none.", *_PEER
    ),
    "lag_changes": _gauge("replication_lag_changes", "Changes that the peer hasn't acknowledged.", *_PEER),
    "acked": _gauge(
        "replication_acked_timestamp_seconds",
        "The high watermark: time of this node's newest change that the peer holds, in Unix time.",
        *_PEER,
    ),
    "receive_lag_seconds": _gauge("replication_receive_lag_seconds", "Lag of this node behind the peer's log.", *_PEER),
    "receive_lag_changes": _gauge(
        "replication_receive_lag_changes", "Changes that the peer has yet to send to this node.", *_PEER
    ),
    "alive": _gauge("region_peer_alive", "1 while the peer can take part in a quorum, else 0.", *_PEER),
    "phi": _gauge(
        "region_peer_phi",
        "The failure detector's phi for the peer; above 8 it is suspected.",
        *_PEER,
    ),
    "unacked_bytes": _gauge("replication_unacked_bytes", "Bytes sent to the peer and not acknowledged.", *_PEER),
    "connections": _counter("replication_connections", "Connections made with the peer.", *_PEER),
    "sent_bytes": _counter("replication_sent_bytes", "Bytes sent to the peer.", *_PEER),
    "compression": _gauge(
        "replication_compression_ratio", "Compression ratio of the batches sent to the peer.", *_PEER
    ),
    "sent_batches": _counter("replication_sent_batches", "Batches sent to the peer.", *_PEER),
    "sent_changes": _counter("replication_sent_changes", "Changes sent to the peer.", *_PEER),
    "sent_resyncs": _counter("replication_sent_resyncs", "Resyncs that the peer needed.", *_PEER),
    "sent_pulls_served": _counter("replication_pulls_served", "Whole keys that the peer fetched.", *_PEER),
    "received_bytes": _counter("replication_received_bytes", "Bytes received from the peer.", *_PEER),
    "received_batches": _counter("replication_received_batches", "Batches received from the peer.", *_PEER),
    "received_changes": _counter("replication_received_changes", "Changes received from the peer.", *_PEER),
    "received_resyncs": _counter("replication_received_resyncs", "Resyncs that this node needed.", *_PEER),
    "received_pulls": _counter("replication_pulls", "Whole keys fetched from the peer.", *_PEER),
}


def render(node: HttpNode) -> bytes:
    """The answer to a scrape, of the type `CONTENT_TYPE`."""
    registry = CollectorRegistry(auto_describe=False)
    registry.register(_NodeCollector(node))
    # The process's own figures have names that every dashboard knows: process_cpu_seconds_total and so on.
    ProcessCollector(registry=registry)
    return generate_latest(registry)


class _NodeCollector(Collector):
    def __init__(self, node: HttpNode) -> None:
        self.node = node

    def collect(self) -> Iterator[Metric]:
        status = self.node.status()
        build = software_version(), platform.python_version(), status["region"], status["node"]
        yield from _labelled(BUILD, [(build, 1)])
        yield from _plain({"uptime_seconds": UPTIME}, status)
        yield from _frontend(self.node.frontend)
        yield from _monitor(self.node.monitor)
        yield from _plain(SEARCH, self.node.search.statistics())
        found = {each.problem.name for each in self.node.inspector.own_problems()}
        yield from _labelled(PROBLEM, (((each.name,), each.name in found) for each in PROBLEMS if each.is_exported))
        yield from _plain({"left": LOG_SECONDS_LEFT}, {"left": self.node.inspector.log_seconds_left()})
        yield from _labelled(FORWARDED, (((name,), count) for name, count in self.node.forwarded.items()))
        forwarder = self.node.forwarder
        yield from _labelled(HOME_WRITES, (((name,), count) for name, count in forwarder.writes.items()))
        yield from _labelled(HOME_ROUND_TRIPS, (((name,), count) for name, count in forwarder.round_trips.items()))
        yield from _labelled(HOME_SECONDS, (((name,), seconds) for name, seconds in forwarder.seconds.items()))
        yield from _labelled(REGION_STATE, (((name,), code) for name, code in self.node.health.codes().items()))
        yield from _labelled(REGION_CHANGES, self.node.health.changes.items())
        missed = self.node.missed_writes()
        yield from _labelled(REGION_MISSED, (((name,), count) for name, count in missed.items()))
        yield from _labelled(CONFLICTS_KEPT, self.node.journal.kept.items())
        yield from _http(self.node.http.statistics())
        refusals = self.node.coordination.refusals
        yield from _labelled(REFUSALS, (((code,), count) for code, count in refusals.items()))
        yield from _store(self.node.store.statistics())
        yield from _plain(REPLICATION, status["replication"])
        yield from _region(status["replication"])
        yield from _plain(LEADERSHIP, self.node.ring.leadership().statistics())
        yield from _peers(status["peers"])


def _frontend(frontend: Frontend) -> Iterator[Metric]:
    figures = frontend.statistics()
    yield from _plain(FRONTEND, figures)
    yield from _plain(CACHE, figures)
    if looked := figures.get("hot_cache_hits", 0) + figures.get("hot_cache_misses", 0):
        yield from _labelled(HOT_RATIO, [((), figures["hot_cache_hits"] / looked)])
    yield from _labelled(COMMANDS, (((command,), count) for command, count in figures.get("commands", {}).items()))
    bounds, families = frontend.latency()
    sums = frontend.latency_sums()
    histogram = HistogramMetricFamily(LATENCY.name, LATENCY.help, labels=LATENCY.labels)
    for family, counts in families.items():
        buckets = []
        total = 0
        for bound, count in zip([*bounds, float("inf")], counts, strict=True):
            total += count
            buckets.append(("+Inf" if bound == float("inf") else repr(bound), total))
        histogram.add_metric([family], buckets, sums[family])
    yield histogram


def _monitor(monitor: Monitor) -> Iterator[Metric]:
    (replies, errors), vitals = monitor.totals(), monitor.vitals()
    yield from _labelled(REPLIES, [((), replies)])
    yield from _labelled(ERRORS, (((code,), count) for code, count in errors.items()))
    yield from _plain(VITALS, {name: getattr(vitals, name) for name in VITALS} | {"damage": bool(vitals.damage)})


def _http(statistics: HttpStatistics) -> Iterator[Metric]:
    yield from _plain(HTTP, {name: getattr(statistics, name) for name in HTTP})
    yield from _labelled(RESPONSES, (((str(code),), count) for code, count in statistics.responses.items()))


def _store(figures: Mapping[str, int]) -> Iterator[Metric]:
    yield from _plain(STORE, figures)
    conflicts = [(name, count) for name, count in figures.items() if name.startswith(_CONFLICT_PREFIX)]
    yield from _labelled(CONFLICTS, (((name.removeprefix(_CONFLICT_PREFIX),), count) for name, count in conflicts))


def _region(figures: Mapping[str, int]) -> Iterator[Metric]:
    if "region_replicas" in figures:
        replicas = figures["region_replicas"]
        yield from _labelled(
            REQUIRED, (((level.name,), level.required(replicas)) for level in Level if not level.of_regions)
        )


def _peers(peers: Iterable[Mapping[str, Any]]) -> Iterator[Metric]:
    named = [((peer["region"], peer["node"] or ""), peer) for peer in peers]
    for name, family in PEER.items():
        # What a peer has counted nothing of yet is 0; what can't be known is left out.
        absent = 0 if family.kind == "counter" else None
        figures = ((labels, peer.get(name, absent)) for labels, peer in named)
        samples = ((labels, figure) for labels, figure in figures if figure is not None)
        if name == "acked":
            # A hybrid timestamp has its wall-clock milliseconds above 16 bits of counter.
            samples = ((labels, (timestamp >> 16) / 1000) for labels, timestamp in samples)
        yield from _labelled(family, samples)
    errors = (((*labels, cause), count) for labels, peer in named for cause, count in peer["errors"].items())
    yield from _labelled(PEER_ERRORS, errors)


def _plain(families: Mapping[str, Family], figures: Mapping[str, Any]) -> Iterator[Metric]:
    for name, family in families.items():
        if figures.get(name) is not None:
            yield from _labelled(family, [((), figures[name] * _SCALE.get(name, 1))])


def _labelled(family: Family, samples: Iterable[tuple[tuple[str, ...], float]]) -> Iterator[Metric]:
    metric = Metric(family.name, family.help, family.kind)
    for labels, value in samples:
        metric.add_sample(family.sample, dict(zip(family.labels, labels, strict=True)), float(value))
    yield metric

"""The figures that govern replication, apart from who the peers are."""

from dataclasses import dataclass, replace

__all__ = ["ReplicationSettings"]


@dataclass(frozen=True, slots=True)
class ReplicationSettings:
    """Times are seconds, sizes bytes."""

    flush_interval: float = 0.010
    flush_delay: float = 0.002  # of the first change after a pause: what a client waits for goes first
    flush_changes: int = 100
    batch_changes_max: int = 5000
    batch_bytes_max: int = 1 << 20
    window_bytes: int = 4 << 20
    coalesce_bytes: int = 16 << 20  # of the log that a peer lacks: then states go to it if they are much less
    link_bytes_per_second: int = 0  # of log and repairs to a node of another region, on the average; 0: no limit
    ack_wait: float = 0.0  # while acknowledgements come faster, fewer than `flush_changes` wait for the next one
    # Between batches for the nodes of the region that no quorum waits for, unless `relaxed_changes` are pending.
    relaxed_interval: float = 0.05
    relaxed_changes: int = 5000
    raw_batch_bytes: int = 0  # a smaller batch is not compressed; if not 0, a larger one gets a faster zstd level
    heartbeat_interval: float = 1.0
    dead_after: float = 5.0
    dial_timeout: float = 5.0
    backoff_min: float = 0.1
    backoff_max: float = 5.0
    report_interval: float = 1.0
    collection_interval: float = 10.0
    log_repeat_interval: float = 600.0
    max_clock_drift_ms: int = 500
    # Between nodes of one region.
    region_heartbeat_interval: float = 0.2
    position_interval: float = 0.1  # between batches without changes, which only move a position on
    stalled_after: float = 5.0  # then a peer that gets no more of an origin gets it from whoever has it
    asks_max: int = 32  # questions to the same replicas under way at once; what comes meanwhile goes together
    speculation_min: float = 0.002  # before one more replica is asked
    position_wait: float = 0.05  # for the log to bring what an answer has named, before its state is asked for
    # See replicator/repair/bootstrap.py: reconciliations with other nodes.
    reconcile_bytes_per_second: float = 16 << 20
    reconcile_wait: float = 5.0  # before a peer is told that this node hasn't come as far as it takes for granted
    request_timeout: float = 2.0  # how long a write that a node has under way may be waiting for acknowledgements
    leaving_patience: float = 30.0  # with those to whom something is to be handed off, and who are away
    reconcile_retry: float = 0.5  # after one that wasn't finished
    anti_entropy_interval: float = 300.0  # on the average, a pair of replicas
    # See docs/internals/protocols/leases.md. All nodes of a region must use the same duration.
    lease_duration: float = 1.2
    lease_renewal: float = 0.2
    busy_timeout: float = 0.0  # how long a stall is waited out; 0: the shell has no monitor connections
    # See protocol/failure_detector.pyx.
    suspicion_phi: float = 8.0
    heartbeat_deviation_min: float = 0.1

    @property
    def log_batch_bytes(self) -> int:
        """How large a batch of the log may become; where a link is limited a fraction of a second of it."""
        rate = self.link_bytes_per_second
        return min(self.batch_bytes_max, max(1, rate // 4)) if rate else self.batch_bytes_max

    def within_region(self) -> ReplicationSettings:
        """What holds for a connection with a node of the own region: changes go at once, or with the next `Ack`."""
        return replace(
            self,
            flush_interval=0.0,
            flush_delay=0.0,
            ack_wait=0.05,
            raw_batch_bytes=16 << 10,
            heartbeat_interval=self.region_heartbeat_interval,
            link_bytes_per_second=0,
            stalled_after=self.stalled_after / 2,  # before another region sends it a second time
        )

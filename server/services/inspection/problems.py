"""The list of everything that can be wrong with a cluster.

`everwrite status`, the dashboard, the metric `everwrite_problem`, docs/deploy/alerts.yml and the reference derive from
`PROBLEMS`. Each entry needs a test in tests/cluster/problems/ that provokes it and follows its advice.
"""

from collections.abc import Collection, Sequence
from typing import Any, Final, NamedTuple

from everwrite.server.services.inspection import cluster_checks as cluster
from everwrite.server.services.inspection import lag_checks as lag
from everwrite.server.services.inspection import node_checks as node
from everwrite.server.services.inspection import outages
from everwrite.server.services.inspection.findings import START, Detector, Finding, bring_back, described

__all__ = ["OPTIONAL_CHECKS", "PROBLEMS", "Alert", "Occurrence", "Problem", "find_problems", "problem_fields"]


class Alert(NamedTuple):
    """A Prometheus rule that fires once its expression, by default on `everwrite_problem`, has held for `duration`."""

    name: str
    duration: str
    expression: str = ""
    summary: str = ""


class Problem(NamedTuple):
    """One kind of problem.

    Attributes:
        check: Its name for `--ignore`; empty if it cannot be ignored.
        when: When it is reported.
        advice: The next step, with fields for the values of a `Finding`.
        blocks: Whether `status --wait` waits for it without `--strict`.
        in_cause: Whether the cause, as the node words it, already has the next step.
    """

    name: str
    check: str
    detect: Detector
    when: str
    advice: str
    alerts: tuple[Alert, ...] = ()
    critical: bool = False
    blocks: bool = False
    in_cause: bool = False

    @property
    def severity(self) -> str:
        """The label of its alerts."""
        return "critical" if self.critical else "warning"

    @property
    def is_exported(self) -> bool:
        """Whether one of its alerts reads `everwrite_problem`. A node must then be able to find it alone."""
        return any(not alert.expression for alert in self.alerts)


class Occurrence(NamedTuple):
    """A problem that a cluster has now. `advice` is empty if `cause` includes it. `advisory`: see `Finding`."""

    problem: Problem
    cause: str
    advice: str
    advisory: bool

    def __str__(self) -> str:
        return f"{self.cause}. Next: {self.advice}" if self.advice else self.cause


_AT: Final = "{{ $labels.instance }}"
_JOB: Final = "{{ $labels.job }}"
_RECENT: Final = f"[{node.RECENT_MINUTES}m]"
_PERCENT: Final = "{{ $value | humanizePercentage }}"
_DURATION: Final = "{{ $value | humanizeDuration }}"
_WAIT: Final = "wait with `everwrite status --wait 1h`"
_FREE: Final = "delete keys or other files on {node}, or enlarge the volume"
_INDEX_ROOM: Final = "raise index_bytes on {node} and restart it, or drop indexes or documents"

PROBLEMS: Final = (
    # -- what clients cannot do; the status starts with these
    Problem(
        "stopped", "", outages.stopped,
        "homed writes, ordered commands, regional keys, global levels or the configuration need an absent region",
        "if the region is down, run `everwrite region take-over {region}`; or start it", critical=True, blocks=True,
    ),
    Problem(
        "quorum", "", cluster.quorums, "a node reaches too few replicas for `LOCAL_QUORUM`", START,
        (Alert(
            "QuorumLost", "1m",
            "everwrite_region_replicas_alive < ignoring (level) "
            'everwrite_region_replicas_required{level="LOCAL_QUORUM"}',
            f"{_AT} reaches too few nodes of its region for a quorum.",
        ),), critical=True, blocks=True,
    ),
    Problem(
        "no-leader", "", cluster.leaders, "partitions have no leader",
        "an election takes seconds; if this lasts, restore the links between the region's nodes",
        (Alert(
            "NoLeader", "1m", "everwrite_partitions_without_leader > 0",
            f"{_AT} has no leader for {{{{ $value }}}} partitions.",
        ),), critical=True, blocks=True,
    ),
    Problem(
        "disk-full", "disk", node.disk_full, "a node refuses writes for lack of space", _FREE,
        (Alert(
            "WritesRefused", "1m", "everwrite_read_only == 1",
            f"{_AT} refuses writes: its disk or those of its replicas are full, or it is out of file descriptors.",
        ),), critical=True,
    ),
    Problem(
        "clock-ahead", "clock", node.clocks_ahead, "a node refuses writes because its clock is ahead",
        "correct the system clock, and run `everwrite repair-clock` if it says so",
        (Alert(
            "ClockAhead", "1m", "everwrite_clock_refuses_writes == 1",
            f"{_AT} refuses writes because its clock is ahead.",
        ),), critical=True, in_cause=True,
    ),
    # -- availability
    Problem(
        "node-down", "", cluster.nodes_down, "a node does not report",
        "start {node}, or restore its network. If it is gone for good, replace it",
        (Alert("NodeDown", "2m", 'up{job=~"everwrite.*"} == 0', f"{_AT} cannot be scraped."),), blocks=True,
    ),
    Problem(
        "node-refused", "", cluster.nodes_refused,
        "a node runs, but is refused for its certificate, cluster, version, clock, directory or configuration",
        "depends on the cause", blocks=True,
    ),
    Problem(
        "not-ready", "", cluster.nodes_not_ready, "a node runs, but fails its readiness check",
        f"remove that cause; if the node is catching up, {_WAIT}", (Alert("NotReady", "15m"),), blocks=True,
    ),
    Problem(
        "margin", "margin", cluster.margins, "a failure has left a region, or the cluster, with a bare majority",
        f"{START}, and stop no other node until then", (Alert("MarginLost", "15m"),),
    ),
    Problem(
        "witness", "witness", cluster.witness, "a data node does not reach the witness, or its certificate expires",
        "start {name}, or restore its network. If it is gone for good, replace it", (Alert("WitnessLost", "15m"),),
    ),
    Problem(
        "region", "", cluster.regions, "a region is not healthy", f"remove that cause, and {_WAIT}",
        (Alert(
            "RegionUnhealthy", "1m", "quantile by (job, region) (0.5, everwrite_region_state) == 3",
            "Most nodes see region {{ $labels.region }} as unhealthy.",
        ),), critical=True, blocks=True,
    ),
    Problem("rebalancing", "", cluster.rebalancing, "a region is moving partitions", _WAIT, blocks=True),
    # -- replication
    Problem(
        "link", "", cluster.links, "two running regions or nodes are not connected",
        "restore the network path between {one} and {other}", blocks=True,
    ),
    Problem(
        "lag", "", lag.lag, f"a region or replica is over {lag.LAG_SECONDS_MAX} s behind", "depends on the cause",
        (Alert(
            "ReplicationLag", "5m",
            f"min by (job, instance, region) (everwrite_replication_lag_seconds) > {lag.LAG_SECONDS_MAX}",
            f"Writes of {_AT} have not reached {{{{ $labels.region }}}} for {_DURATION}.",
        ),), blocks=True,
    ),
    Problem(
        "log-retention", "log", lag.log_retention,
        f"a region or replica lacks {lag.LOG_RATIO_MAX:.0%} of the retained log",
        "end the lag, free disk space, or raise a `log_keep_bytes` that you have set", (Alert("LogRunningOut", "5m"),),
    ),
    Problem(
        "missing-writes", "", cluster.missing_writes,
        "in a sharded or restricted cluster, a node lacks writes that no log will bring", _WAIT,
        (Alert("WritesMissing", "1h"),), blocks=True,
    ),
    Problem(
        "clock", "clock", node.clocks,
        f"a clock has stepped, or two differ by {node.SKEW_RATIO_MAX:.0%} of `max_clock_drift_ms`",
        "correct the system clock of {nodes}, for example with NTP",
        (
            Alert("ClockSkew", "5m"),
            Alert(
                "ClockDrift", "5m",
                f'sum by (job, instance) (increase(everwrite_replication_errors_total{{cause="clock_drift"}}{_RECENT}))'
                " > 0",
                f"The clocks of {_AT} and a peer differ too much to replicate.",
            ),
        ),
    ),
    # -- data
    Problem(
        "damage", "", node.damage, "a node has damaged files that it has not repaired",
        "check the disk; delete the old files that it names, or replace the node",
        (Alert(
            "StorageDamaged", "5m", "everwrite_storage_damaged == 1", f"{_AT} has unrepaired damage."
        ),), critical=True, blocks=True, in_cause=True,
    ),
    Problem(
        "lost-writes", "lost", described("lost_writes"), "a node has rolled back committed writes in the last 24 hours",
        "list them with `everwrite conflicts list`, and restore those that you need",
        (Alert(
            "WritesLost", "", "everwrite_lost_keys > 0",
            f"{_AT} has lost committed writes to {{{{ $value }}}} keys.",
        ),), critical=True, in_cause=True,
    ),
    Problem(
        "backup", "backup", cluster.backups,
        "no backup within `backup_max_age_seconds` covers all keys; a new cluster has an hour for its first",
        "run `everwrite backup backups`, which writes to that directory, or change backup_max_age_seconds",
        (
            Alert(
                "BackupOld", "5m",
                "time() - max by (job) (everwrite_backup_timestamp_seconds) > "
                "min by (job) (everwrite_backup_max_age_seconds > 0)",
                f"The last backup of {_JOB} is {_DURATION} old.",
            ),
            Alert(
                "BackupMissing", "6h",
                "min by (job) (everwrite_backup_max_age_seconds > 0) unless "
                "max by (job) (everwrite_backup_timestamp_seconds)",
                f"{_JOB} has no recorded backup.",
            ),
        ),
    ),
    # -- unfinished changes
    Problem(
        "configuration", "configuration", cluster.configuration,
        "the configuration lacks its quorum, its leader or etcd, or configured presets are not applied",
        "start its voters, or run the command that it names",
        (Alert(
            "ConfigurationStuck", "15m", "max by (job) (everwrite_configuration_changeable) == 0",
            f"The configuration of {_JOB} cannot be changed.",
        ),), blocks=True, in_cause=True,
    ),
    Problem(
        "residency", "residency", cluster.residency, "the residency rules do not hold yet", _WAIT,
        (Alert("ResidencyPending", "6h"),), blocks=True,
    ),
    Problem(
        "erasure", "erasure", cluster.erasures, "an erasure is not complete",
        "wait with `everwrite status --wait 1h --strict`", (Alert("ErasurePending", "6h"),),
    ),
    Problem(
        "transfer", "transfer", cluster.transfers, "an import, export or restore was stopped or killed before its end",
        "repeat its command, or cancel it with `everwrite operations --cancel`", (Alert("TransferAbandoned", "1h"),),
    ),
    Problem(
        "failover", "failover", described("failover_problems"),
        "a home has too few voters or no region to fail over to, or is unconfirmed after a restart",
        "restore a region, let it catch up, or run the command that it names", (Alert("FailoverImpossible", "1h"),),
        blocks=True, in_cause=True,
    ),
    Problem(
        "takeover", "takeover", outages.takeovers,
        "a region or database is taken over, a former home has unreplicated writes, or keys need an expelled region",
        "run the command that it names", (Alert("TakeoverPending", "6h"),), in_cause=True,
    ),
    # -- resources
    Problem(
        "disk-space", "disk", node.disk_space,
        f"under {node.DISK_FREE_RATIO_MIN:.0%} and {node.DISK_FREE_BYTES_ENOUGH // 10**9} GB of a disk is free, it "
        f"will be full within {node.DISK_FULL_HOURS_MIN} hours, or a large key waits for space",
        _FREE,
        (
            Alert(
                "DiskLow", "5m",
                f"(everwrite_disk_free_bytes < {node.DISK_FREE_BYTES_ENOUGH}) / everwrite_disk_capacity_bytes < "
                f"{node.DISK_FREE_RATIO_MIN}",
                f"{_AT} has {_PERCENT} of its disk free.",
            ),
            Alert(
                "DiskFilling", "30m",
                "everwrite_disk_headroom_bytes / (-deriv(everwrite_disk_headroom_bytes[1h]) > 0) < "
                f"{node.DISK_FULL_HOURS_MIN} * 3600",
                f"At this rate, the disk of {_AT} is full in {_DURATION}.",
            ),
        ),
    ),
    Problem(
        "expired-data", "disk", node.expired_data, "expired keys cannot be removed while a node is away",
        f"{START}, or remove it from the cluster", (Alert("ExpiredDataRetained", "6h"),),
    ),
    Problem(
        "tombstones", "disk", node.tombstones,
        f"garbage collection has waited {node.COLLECTION_MINUTES_MAX} minutes for a node",
        f"{START}, or remove it from the cluster",
        (Alert(
            "TombstonesRetained", "6h", "everwrite_collection_lacking > 0",
            f"An absent node blocks garbage collection at {_AT}.",
        ),),
    ),
    Problem(
        "memory", "memory", node.memory,
        f"a node uses {node.MEMORY_RATIO_MAX:.0%} of its cgroup's limit or its machine's memory",
        "give {node} more memory, or lower its block_cache_bytes and memtable_bytes and restart it",
        (Alert(
            "MemoryHigh", "5m", f"everwrite_memory_bytes / everwrite_memory_limit_bytes > {node.MEMORY_RATIO_MAX}",
            f"{_AT} uses {_PERCENT} of its memory limit.",
        ),),
    ),
    Problem(
        "index-building", "indexing", node.indexes_building, "a node builds search indexes, and their queries wait",
        f"{_WAIT} before you stop another node", (Alert("IndexBuilding", "1h"),), blocks=True,
    ),
    Problem(
        "index-failed", "search", node.indexes_failed, "a node has unloaded a search index, or cannot update it",
        _INDEX_ROOM, (Alert("IndexFailed", "1m"),), critical=True,
    ),
    Problem(
        "index-memory", "search", node.index_memory,
        f"a node's search indexes take {node.INDEX_RATIO_MAX:.0%} of `index_bytes`", _INDEX_ROOM,
        (Alert("IndexMemoryHigh", "5m"),),
    ),
    Problem(
        "cpu", "load", node.cpu,
        f"a node's event loop was running, or waiting for a CPU, for {node.LOOP_RATIO_MAX:.0%} of a minute",
        "reduce its load or add nodes; if it mostly waits, give it more cores", (Alert("CpuSaturated", "10m"),),
    ),
    Problem(
        "descriptors", "descriptors", node.descriptors,
        f"a node has opened {node.DESCRIPTORS_RATIO_MAX:.0%} of the files that it may",
        "run `prlimit --pid {pid} --nofile={limit}:{hard}` on {node}, and raise LimitNOFILE for its next start",
        (Alert("DescriptorsLow", "5m"),),
    ),
    Problem(
        "certificate", "certificate", node.peer_certificate,
        f"a peer certificate or its authority expires within {node.CERTIFICATE_DAYS_MIN} days",
        "with a cluster file, repeat its init and deploy the node. Otherwise run `everwrite certs node CA_DIR --region "
        "{region} --name {node} --force` with a --host for each name that clients use, and replace the node's files. "
        "An authority that expires must be replaced first",
        (Alert(
            "CertificateExpires", "1h",
            f"everwrite_certificate_expiry_timestamp_seconds - time() < {node.CERTIFICATE_DAYS_MIN} * 86400",
            f"The certificate of {_AT} expires within {node.CERTIFICATE_DAYS_MIN} days.",
        ),),
    ),
    Problem(
        "tls-certificate", "certificate", node.tls_certificate,
        f"the certificate of the client ports expires within {node.CERTIFICATE_DAYS_MIN} days",
        "replace the files tls.cert and tls.key of {node}, which it reloads", (Alert("TlsCertificateExpires", "1h"),),
    ),
    # -- clients
    Problem(
        "errors", "errors", node.errors,
        f"over {node.ERROR_RATIO_MAX:.0%} of a node's replies, and at least {node.ERRORS_MIN}, were errors in the last "
        f"minute or {node.RECENT_MINUTES} minutes",
        "unless the cluster causes them, fix the clients; `INFO commandstats` counts the failed calls of each command",
        (Alert(
            "ClientErrors", "6m",
            f'(increase(everwrite_client_errors_total{{code!~"{"|".join(node.EXPECTED_CODES)}"}}{_RECENT}) >= '
            f"{node.RECENT_MINUTES * node.ERRORS_MIN}) / ignoring (code) group_left "
            f"increase(everwrite_client_replies_total{_RECENT}) > {node.ERROR_RATIO_MAX}",
            f"{_AT} answers {_PERCENT} of its requests with {{{{ $labels.code }}}}.",
        ),),
    ),
    Problem(
        "write-timeouts", "errors", node.write_timeouts,
        f"a write has timed out with an unknown outcome in the last {node.RECENT_MINUTES} minutes",
        "restore the links between the region's nodes and check their disks, or raise request_timeout_ms",
        (Alert(
            "WriteTimeouts", "10m", f"rate(everwrite_redis_write_timeouts_total{_RECENT}) > 0",
            f"Writes at {_AT} time out, with an unknown outcome.",
        ),),
    ),
    Problem(
        "overload", "load", node.overload,
        f"a node has shed over {node.SHED_PER_SECOND_MAX} request a second for {node.RECENT_MINUTES} minutes",
        "reduce the load on {node}, or add nodes to its region; `SLOWLOG GET` there shows costly commands",
        (Alert(
            "Overloaded", "10m",
            f"rate(everwrite_requests_refused_total{_RECENT}) + rate(everwrite_commands_overdue_total{_RECENT}) > "
            f"{node.SHED_PER_SECOND_MAX}",
            f"{_AT} is shedding load.",
        ),),
    ),
    Problem(
        "leases", "load", node.leases,
        f"a node has lost its leadership over {node.LEASES_LOST_MAX} times in {node.LEASES_MINUTES} minutes",
        "restore the links between the region's nodes, or end what pauses {node}: the dashboard lists its stalls",
        (Alert(
            "LeasesLost", "1m",
            f"increase(everwrite_leases_lost_total[{node.LEASES_MINUTES}m]) > {node.LEASES_LOST_MAX}",
            f"{_AT} keeps losing leadership: it is paused, overloaded or cut off.",
        ),),
    ),
    Problem(
        "connections", "clients", node.connections,
        f"a node has {node.CONNECTIONS_RATIO_MAX:.0%} of the Redis connections that it takes",
        "shrink the connection pools on {host}; `CLIENT KILL IP {host}` at {node} closes their connections",
        (Alert(
            "TooManyClients", "5m",
            f"everwrite_redis_clients / everwrite_redis_clients_max > {node.CONNECTIONS_RATIO_MAX}",
            f"{_AT} uses {_PERCENT} of its client connections.",
        ),),
    ),
    Problem(
        "overuse", "clients", node.overuse,
        "in the last minute, a shared resource refused 10 requests, or 10 logins failed", "fix or stop those clients",
        (Alert("ClientsRefused", "15m"),),
    ),
    Problem(
        "paused", "clients", node.paused, "`CLIENT PAUSE` is in effect", "send `CLIENT UNPAUSE` to {node}",
        (Alert("ClientsPaused", "5m"),),
    ),
)  # fmt: skip

OPTIONAL_CHECKS: Final = tuple(dict.fromkeys(problem.check for problem in PROBLEMS if problem.check))


def find_problems(status: Any, ignored: Collection[str] = ()) -> list[Occurrence]:
    """The problems in a document of `GET /v1/cluster`. `ignored` names some of `OPTIONAL_CHECKS`."""
    return [
        Occurrence(problem, each.cause, each.advice or _advice(status, problem, each), each.advisory)
        for problem in PROBLEMS
        if problem.check not in ignored
        for each in problem.detect(status)
    ]


def _advice(status: Any, problem: Problem, finding: Finding) -> str:
    if problem.in_cause:
        return ""
    first_step = bring_back(status, str(finding.values["nodes"])) if problem.advice.startswith(START) else ""
    return first_step + problem.advice.removeprefix(START).format(**finding.values)


def problem_fields(found: Sequence[Occurrence]) -> dict[str, object]:
    """The fields in which `GET /v1/cluster` and `everwrite status` give problems as JSON."""
    return {
        "problems": list(map(str, found)),
        "problem_details": [
            {"name": problem.name, "severity": problem.severity, "cause": cause, "advice": advice}
            for problem, cause, advice, _ in found
        ],
        "failing_checks": [*dict.fromkeys(each.problem.check for each in found if each.problem.check)],
    }

"""The status of the whole cluster: each node's report, and the summary that `GET /v1/cluster` returns. Sans-I/O."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import msgspec

from everwrite.server.common.placement.residency import Rules, recovery_lag
from everwrite.server.common.settings.coverage import Gap
from everwrite.server.common.settings.version import PREVIOUS_RELEASE, Release
from everwrite.server.control.operations.runner import LongOperation
from everwrite.server.control.planning.region_takeover import Usage
from everwrite.server.control.witness.messages import WitnessView
from everwrite.server.replication.protocol.peer import Refusal
from everwrite.server.replication.protocol.wire.messages import Basis, Version
from everwrite.server.requests.homes.order_use import RoundTrips
from everwrite.server.services.inspection.findings import NO_WITNESS_SETTING

__all__ = ["Backlog", "Link", "Margins", "NodeReport", "RingSummary", "Vitals", "links_of", "refusal_of", "summarize"]


class Link(msgspec.Struct, frozen=True, kw_only=True):
    """Replication towards one region. The lag is that of the oldest unacknowledged change; None if it is unknown."""

    connected: bool = False
    via: str | None = None
    lag_seconds: float | None = None
    lag_changes: int | None = None
    error_cause: str = ""  # why it is not connected
    error: str = ""


class Backlog(msgspec.Struct, frozen=True, kw_only=True):
    """What a node has yet to replicate `to` another region, or to a node (REGION/NODE) of its own."""

    to: str
    seconds: float
    connected: bool = True
    via: str | None = None
    error_cause: str = ""
    error: str = ""
    unsent_changes: int = 0
    unacked_bytes: int = 0
    rate_limit: int = 0  # `link_bytes_per_second`, if that is what holds the changes back
    resync_progress: float | None = None
    log_used: float = 0.0  # as a fraction of the retained log
    log_limit: str = "log_keep_bytes"  # what limits that
    log_seconds_left: float | None = None  # until it needs a resync, at the recent write rate; None: no limit in sight


class Margins(msgspec.Struct, frozen=True, kw_only=True):
    """How close a node is to its limits. Counts are those of the windows in `node_checks`."""

    cpu_window_seconds: float = 0.0
    cpu_cores: float = 0.0  # used by all threads
    loop_running: float = 0.0  # fractions of the window
    loop_waiting: float = 0.0
    replies: int = 0
    errors: dict[str, int] = {}
    write_timeouts: int = 0
    shed: int = 0
    leases_lost: int = 0
    spare_replicas: int = 0  # further failures that every partition's quorum survives; negative: one is lost
    absent_replicas: list[str] = []
    pid: int = 0
    descriptors: int = 0
    descriptors_max: int = 0
    descriptors_hard_max: int = 0
    clients_max: int = 0
    busiest_host: tuple[str, int] | None = None  # with its connections; only near `clients_max`
    paused_by: str = ""  # the sender of CLIENT PAUSE
    paused_logs: list[str] = []  # the regions whose logs wait here for something else
    fsync_seconds: float | None = None
    write_refusal: str = ""
    collection_blocked: bool = False
    configuration_changeable: bool = True
    certificate_expires: int | None = None  # Unix seconds
    tls_expires: int | None = None
    clock_faults: list[str] = []  # with `clock_refuses_writes`, the first says why
    clock_refuses_writes: bool = False
    clocks_ahead_ms: dict[str, int] = {}  # by peer
    clock_drift_ms_max: int = 0
    search: dict[str, int] = {}  # `Search.statistics`
    failed_indexes: list[tuple[int, str, str]] = []  # the first of `Search.failures`


class RingSummary(msgspec.Struct, frozen=True, kw_only=True):
    """A region's ring as one node knows it. `change` is the rebalance in progress."""

    epoch: int
    partitions: int
    replication_factor: int
    leases_active: bool
    partitions_without_leader: int
    change: dict[str, Any] | None


class Vitals(msgspec.Struct, frozen=True, kw_only=True):
    """A node's resources, and the `replies` and `errors` (by code) of its clients in the last `window_seconds`."""

    window_seconds: float = 0.0
    replies: int = 0
    errors: dict[str, int] = {}
    disk_free_bytes: int | None = None
    disk_capacity_bytes: int | None = None
    disk_full_seconds: float | None = None  # until the headroom is used up at the recent rate; None: it is not
    disk_trend_seconds: float = 0.0  # over which that rate was measured
    disk_headroom_bytes: int | None = None
    disk_refuses: str = ""  # the writes that may not add data: "local" or "all"
    join_needs_bytes: int = 0  # of free disk space, while a large key that was received waits for it
    expired_bytes: int = 0  # of the keys whose removal waits for the nodes `expiry_waits_for`
    expiry_waits_for: list[str] = []
    memory_bytes: int | None = None
    memory_limit_bytes: int | None = None
    memory_uses: dict[str, int] = {}  # bytes by consumer, as in INFO memory
    backup_at_ms: int | None = None
    backup_max_age_seconds: int = 0
    backup_gaps: list[Gap] = []  # the keys that every backup within that age lacks
    scrubbed_at_ms: int | None = None
    scrubbed_bytes: int = 0
    repaired_files: int = 0
    damage: list[str] = []
    overuse: list[str] = []  # what shared resources have refused, and to which clients


class NodeReport(msgspec.Struct, frozen=True, kw_only=True):
    """What a node reports about itself. Nodes exchange it, so a new field needs a default.

    `reads` and `writes` are cumulative latency histograms. `links` is by region. `peers` lists the nodes, as
    REGION/NODE, to which this one can relay a request.
    """

    state: str | None = None
    reasons: list[str] = []
    version: str | None = None
    release: Release = PREVIOUS_RELEASE
    cluster_version: Version = Version(PREVIOUS_RELEASE, Basis.ESTABLISHED)
    address: str | None = None
    roles: list[str] = []
    at_ms: int | None = None
    uptime_seconds: float | None = None
    keys: int | None = None
    disk_bytes: int | None = None
    clients: int | None = None
    partitions: int | None = None
    partitions_filled: int | None = None
    partitions_led: int | None = None
    leaving: bool = False
    read_only: bool = False
    reads: list[int] = []
    writes: list[int] = []
    ring: RingSummary | None = None
    links: dict[str, Link] = {}
    peers: list[str] = []
    vitals: Vitals | None = None
    margins: Margins | None = None
    backlogs: list[Backlog] = []
    log_seconds_left: float | None = None  # as in `Backlog`, for the peer that is furthest behind or stops now
    configuration_problem: str = ""
    preset_problem: str = ""
    takeovers: list[str] = []
    failover_problems: list[str] = []
    round_trips: list[RoundTrips] = []
    lost_writes: list[str] = []
    missing_writes: list[str] = []
    missing_links: list[str] = []  # as REGION/NODE
    detours: dict[str, str] = {}  # by REGION/NODE, the neighbour through which its requests go
    faults: list[str] = []  # why it is less fit to lead; see `Fault`
    refusals: dict[str, Refusal] = {}  # by REGION/NODE, the peers that it refuses or that refuse it
    operations: list[LongOperation] | None = None  # None: its release lists none
    witness: WitnessView | None = None
    usage: Usage = Usage()


def links_of(own_region: str, peers: Iterable[Mapping[str, Any]]) -> dict[str, Link]:
    """A node's link to each other region, from its peer statuses. A change is there once any node there has it."""
    grouped: dict[str, list[Link]] = {}
    for peer in peers:
        if peer["region"] != own_region:
            fields = {name: peer[name] for name in ("via", "lag_seconds", "lag_changes")}
            if not peer["sending"] and (error := peer.get("last_error")):
                fields |= {"error_cause": error["cause"], "error": error["message"]}
            grouped.setdefault(peer["region"], []).append(Link(connected=peer["sending"], **fields))
    return {
        region: min(links, key=lambda link: (not link.connected, link.lag_seconds is None, link.lag_seconds))
        for region, links in grouped.items()
    }


def summarize(
    health: Sequence[Mapping[str, Any]],
    reports: Mapping[str, NodeReport | str],
    last_heard: Mapping[str, tuple[float, int]],
    rules: Rules = (),
) -> dict[str, Any]:
    """The `regions`, `nodes`, `links` and `witness` of the cluster.

    Args:
        health: The `regions` of `GET /v1/health`.
        reports: By REGION/NODE, the node's report or the reason why there is none.
        last_heard: By region, the seconds and changes by which the most current node elsewhere may be behind it. This
            is the RPO of a region that does not report.
        rules: The residency rules. A region is no copy of the keys that it may not store.
    """
    answered: dict[str, list[NodeReport]] = {}
    for name, report in sorted(reports.items()):
        answered.setdefault(name.partition("/")[0], []).extend([report] if isinstance(report, NodeReport) else [])
    states = {each["region"]: each for each in health}
    links = {(one, other): _link(answered[one], other) for one in answered for other in answered if one != other}
    regions = []
    for region, own in answered.items():
        state = states.get(region, {})
        lags = {
            target: (link.lag_seconds, link.lag_changes or 0)
            for (source, target), link in links.items()
            if source == region and link.lag_seconds is not None
        }
        rpo = recovery_lag(rules, region, lags) if lags else last_heard.get(region, (None, None))
        ring = max((report.ring for report in own if report.ring), key=lambda ring: ring.epoch, default=None)
        regions.append(
            {
                "region": region,
                "state": state.get("state", "unknown"),
                "seconds": state.get("seconds"),
                "reasons": state.get("reasons", []),
                "declared": state.get("declared"),
                "drained_to": state.get("drained_to"),
                "rpo_seconds": rpo[0],
                "rpo_changes": rpo[1],
                "ring": msgspec.to_builtins(ring),
            }
        )
    return {
        "regions": regions,
        "nodes": [_node(name, reports) for name in sorted(reports)],
        "links": [{"from": one, "to": other, **msgspec.to_builtins(link)} for (one, other), link in links.items()],
        "witness": _witness(reports),
    }


def _witness(reports: Mapping[str, NodeReport | str]) -> dict[str, Any] | None:
    answered = {name: each for name, each in reports.items() if isinstance(each, NodeReport)}
    if not (views := {name: each.witness for name, each in answered.items() if each.witness}):
        return None
    unaware = msgspec.structs.replace(next(iter(views.values())), error=NO_WITNESS_SETTING)
    views = {name: unaware for name, each in answered.items() if each.partitions} | views
    errors = {name: views[name].error for name in sorted(views) if views[name].error}
    shown = msgspec.structs.asdict(min(views.values(), key=lambda view: (bool(view.error), not view.software)))
    del shown["error"]
    state = "healthy" if not errors else "degraded" if len(errors) < len(views) else "unhealthy"
    return {**shown, "state": state, "unreachable_from": errors}


def _link(reports: Sequence[NodeReport], target: str) -> Link:
    """A region's link lags as its worst data node does. It is connected if each has a link, or a neighbour's."""
    reports = [report for report in reports if "data" in report.roles]
    links = [report.links.get(target, Link()) for report in reports]
    direct = [link for link, report in zip(links, reports, strict=True) if not _is_relayed(report, target)]
    seconds = [link.lag_seconds for link in links if link.lag_seconds is not None]
    changes = [link.lag_changes for link in links if link.lag_changes is not None]
    failed = next((link for link in direct if link.error), Link())
    return Link(
        connected=bool(direct) and all(link.connected for link in direct),
        via=next((link.via for link in links if link.via), None),
        lag_seconds=max(seconds, default=None),
        lag_changes=sum(changes) if changes else None,
        error_cause=failed.error_cause,
        error=failed.error,
    )


def _is_relayed(report: NodeReport, target: str) -> bool:
    holds_all = report.ring is not None and report.partitions == report.ring.partitions
    return holds_all and any(name.startswith(f"{target}/") for name in report.detours)


def refusal_of(name: str, reports: Mapping[str, NodeReport | str]) -> Refusal | None:
    """Why a node that does not report is refused, according to any that does; None if it seems to be down."""
    answered = [report for report in reports.values() if isinstance(report, NodeReport)]
    refusals = (report.refusals[name] for report in answered if name in report.refusals)
    return next(refusals, None) if isinstance(reports[name], str) else None


def _node(name: str, reports: Mapping[str, NodeReport | str]) -> dict[str, Any]:
    region, _, node = name.partition("/")
    refusal = refusal_of(name, reports)
    report = refusal.message if refusal else reports[name]
    error, report = (report, NodeReport()) if isinstance(report, str) else (None, report)
    fields = msgspec.to_builtins(report)
    for internal in ("ring", "links", "peers", "release", "cluster_version", "read_only", "witness", "usage"):
        del fields[internal]
    fields["refusals"] = {peer: each._asdict() for peer, each in report.refusals.items()}
    fields["refused"] = refusal.kind if refusal else None
    return {"region": region, "node": node, "reachable": error is None, "error": error, **fields}

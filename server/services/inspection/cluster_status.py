"""The status of the whole cluster: each node's report, and the summary that `GET /v1/cluster` returns. Sans-I/O."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import msgspec

from everwrite.server.common.placement.residency import Rules, recovery_lag
from everwrite.server.common.settings.coverage import Gap
from everwrite.server.common.settings.presets.remedies import Race
from everwrite.server.common.settings.version import Release
from everwrite.server.control.operations.runner import LongOperation
from everwrite.server.replication.protocol.messages import Basis, Version

__all__ = ["Link", "NodeReport", "RingSummary", "Vitals", "links_of", "summarize"]


class Link(msgspec.Struct, frozen=True, kw_only=True):
    """Replication towards one region. The lag is that of the oldest unacknowledged change; None if it is unknown."""

    connected: bool = False
    via: str | None = None
    lag_seconds: float | None = None
    lag_changes: int | None = None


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
    numbered: bool = True  # without it, release 0.4 shows the version as 0.3
    release: Release = Release(0, 4)
    cluster_version: Version = Version(Release(0, 4), Basis.ESTABLISHED)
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
    configuration_problem: str = ""
    preset_problem: str = ""
    unsafe_sharing: list[str] = []
    races: list[Race] = []  # the same, for `everwrite preset races`
    takeovers: list[str] = []
    failover_problems: list[str] = []
    lost_writes: list[str] = []
    missing_writes: list[str] = []
    missing_links: list[str] = []  # as REGION/NODE
    operations: list[LongOperation] | None = None  # None: its release lists none


def links_of(own_region: str, peers: Iterable[Mapping[str, Any]]) -> dict[str, Link]:
    """A node's link to each other region, from its peer statuses. A change is there once any node there has it."""
    grouped: dict[str, list[Link]] = {}
    for peer in peers:
        if peer["region"] != own_region:
            lag = {name: peer[name] for name in ("lag_seconds", "lag_changes")}
            grouped.setdefault(peer["region"], []).append(Link(connected=peer["sending"], via=peer["via"], **lag))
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
    """The `regions`, `nodes` and `links` of the cluster.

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
                "drained_to": state.get("drained_to"),
                "rpo_seconds": rpo[0],
                "rpo_changes": rpo[1],
                "ring": msgspec.to_builtins(ring),
            }
        )
    return {
        "regions": regions,
        "nodes": [_node(name, report) for name, report in sorted(reports.items())],
        "links": [{"from": one, "to": other, **msgspec.to_builtins(link)} for (one, other), link in links.items()],
    }


def _link(reports: Sequence[NodeReport], target: str) -> Link:
    """A region's link is as good as the worst link of its data nodes."""
    links = [report.links.get(target, Link()) for report in reports if "data" in report.roles]
    seconds = [link.lag_seconds for link in links if link.lag_seconds is not None]
    changes = [link.lag_changes for link in links if link.lag_changes is not None]
    return Link(
        connected=bool(links) and all(link.connected for link in links),
        via=next((link.via for link in links if link.via), None),
        lag_seconds=max(seconds, default=None),
        lag_changes=sum(changes) if changes else None,
    )


def _node(name: str, report: NodeReport | str) -> dict[str, Any]:
    region, _, node = name.partition("/")
    error, report = (report, NodeReport()) if isinstance(report, str) else (None, report)
    fields = msgspec.to_builtins(report)
    for internal in ("ring", "links", "peers", "numbered", "release", "cluster_version", "read_only"):
        del fields[internal]
    return {"region": region, "node": node, "reachable": error is None, "error": error, **fields}

"""The checks of replication lag: its cause, and the retained log that it uses up."""

import re
from collections.abc import Iterator
from typing import Any, Final

from everwrite.server.services.inspection.findings import Finding, bring_back, rough_duration
from everwrite.server.services.inspection.node_checks import cpu_advice, cpu_use, is_cpu_bound

LAG_SECONDS_MAX: Final = 30
LOG_RATIO_MAX: Final = 0.5
# A receiver syncs once for each batch.
FSYNC_SECONDS_MAX: Final = 0.5
# With this much sent and not acknowledged, the sender is not the bottleneck.
UNACKED_BYTES_MANY: Final = 64 << 10
# How `HealthAgent` says that its region is behind another.
_LATE: Final = re.compile(r"[^:]*: writes made in (\S+) in the last \d+ s.*may be missing")

# By name: what the status says, and its advice. `_diagnose` has the order in which they are ruled out.
CAUSES: Final = {
    "receiver down": ("{node} does not answer: it is down, paused or cut off", "start or resume {node}"),
    "receiver refused": ("{node} is refused for its {detail}", "end the refusal of {node}"),
    "receiver's disk full": ("the disk of {node} is full", "free or enlarge the disk of {node}"),
    "clock": ("{node} refuses a clock that differs too much", "correct the system clocks, for example with NTP"),
    "link down": ("the link is down{detail}", "restore the network path between {node} and {other}"),
    "sender's quorum": ("{node} has no quorum to commit its writes", "start {detail}"),
    "rate limit": (
        "{node} sends as much as its link_bytes_per_second of {detail} allows",
        "raise the limit, or set `link_bytes_per_second = 0`, in the settings of {node}, and restart it",
    ),
    "receiver's disk slow": ("an fsync takes {detail} at {node}", "give {node} a faster disk"),
    "receiver's CPU": ("the receiver {node} is short of CPU: {detail}", "as for the problem `cpu`"),
    "sender's CPU": ("the sender {node} is short of CPU: {detail}", "as for the problem `cpu`"),
    "receiver paused": (
        "{node} has paused the log until it gets an earlier write or a large key",
        "restore the other links of {node}, or wait for that key",
    ),
    "resync": ("{node} is sending a resync, {detail} done", "wait with `everwrite status --wait 1h`"),
    "network": (
        "{detail} are unacknowledged although both ends keep up, so the network is too slow",
        "add bandwidth between {node} and {other}, or write less",
    ),
    "unknown": ("neither end reports a cause", "read the logs of {node} and {other}"),
}  # fmt: skip


def _backlogs(status: Any, region: str, target: str) -> list[tuple[Any, Any]]:
    """The nodes of a region that are ahead of a target, each with that backlog, the oldest first."""
    found = [
        (node, backlog)
        for node in status["nodes"]
        for backlog in node.get("backlogs", ())
        if node["region"] == region and backlog["to"] == target
    ]
    return sorted(found, key=lambda each: -each[1]["seconds"])


def lag_source(status: Any, region: str, reason: str) -> str | None:
    """The region that one of the reasons for a region's state says it is behind, if `lag` explains that."""
    late = _LATE.fullmatch(reason)
    return late[1] if late and _backlogs(status, late[1], region) else None


def _paths(status: Any) -> list[tuple[str, str]]:
    return sorted({(node["region"], each["to"]) for node in status["nodes"] for each in node.get("backlogs", ())})


def lag(status: Any) -> Iterator[Finding]:
    """Backlogs that are too old, with their causes."""
    # A region stays degraded until it has caught up well below the threshold.
    late = {
        (lag_source(status, region["region"], reason), region["region"])
        for region in status["regions"]
        for reason in region["reasons"]
    }
    down = {f"{node['region']}/{node['node']}" for node in status["nodes"] if not node["reachable"]}
    for source, target in _paths(status):
        seconds = _backlogs(status, source, target)[0][1]["seconds"]
        if (seconds > LAG_SECONDS_MAX and target not in down) or (source, target) in late:
            cause, advice = _explain(status, source, target)
            yield Finding(f"replication from {source} to {target} is {rough_duration(seconds)} behind: {cause}", advice)


def log_retention(status: Any) -> Iterator[Finding]:
    """Backlogs that the retained log barely covers."""
    for source, target in _paths(status):
        node, backlog = max(_backlogs(status, source, target), key=lambda each: each[1]["log_used"])
        if backlog["log_used"] >= LOG_RATIO_MAX and backlog["resync_progress"] is None:
            used = f"{backlog['log_used']:.0%} of" if backlog["log_used"] < 1 else "more than"
            yield Finding(
                f"{target} lacks {used} the log that node {node['node']} retains, and needs a resync beyond that",
                f"{_explain(status, source, target)[1]}; or raise {backlog['log_limit']}",
            )


def _explain(status: Any, source: str, target: str) -> tuple[str, str]:
    """The cause of a backlog, and the advice for it."""
    senders = _backlogs(status, source, target)
    if via := senders[0][1]["via"]:
        senders += _backlogs(status, source, via) + _backlogs(status, via, target)
    places = {target, via}
    receivers = [node for node in status["nodes"] if places & {node["region"], f"{node['region']}/{node['node']}"}]
    name, node, detail = next(_diagnose(senders, receivers))
    cause, advice = (text.format(node=node["node"], other=target, detail=detail) for text in CAUSES[name])
    advice = bring_back(status, detail) if name == "sender's quorum" else advice
    return cause, cpu_advice(node["node"], node["margins"]) if name.endswith("CPU") else advice


def _absence(node: Any) -> tuple[str, Any, str]:
    return ("receiver refused", node, node["refused"]) if node.get("refused") else ("receiver down", node, "")


def _diagnose(senders: list[tuple[Any, Any]], receivers: list[Any]) -> Iterator[tuple[str, Any, str]]:
    """The causes that there is evidence for, the most certain first: its name, the node at fault, and a detail."""
    (sender, oldest), up = senders[0], [node for node in receivers if node["reachable"]]
    measured = [(node, node["margins"]) for node in up if node.get("margins")]
    if receivers and not up:
        yield _absence(receivers[0])
    # A node that still has some room ends the link at the first batch that does not fit.
    was_refused = any(backlog["error_cause"].endswith("disk_full") for _, backlog in senders)
    for node in up:
        if (refuses := (node["vitals"] or {}).get("disk_refuses")) == "all" or (refuses and was_refused):
            yield "receiver's disk full", node, ""
    for node, backlog in senders:
        if backlog["error_cause"].endswith("clock_drift"):
            yield "clock", node, ""
        if not backlog["connected"]:
            yield "link down", node, backlog["error"] and f" ({backlog['error']})"
    if sender["margins"]["spare_replicas"] < 0:
        yield "sender's quorum", sender, ", ".join(sender["margins"]["absent_replicas"])
    yield from (("rate limit", node, f"{each['rate_limit']:,}") for node, each in senders if each["rate_limit"])
    # What has not even been sent is no fault of the receiver or the network.
    is_sent = oldest["unacked_bytes"] >= UNACKED_BYTES_MANY or not oldest["unsent_changes"]
    for node, margins in measured if is_sent else ():
        if (margins["fsync_seconds"] or 0) > FSYNC_SECONDS_MAX:
            yield "receiver's disk slow", node, f"{margins['fsync_seconds']:.1f} s"
        if is_cpu_bound(margins):
            yield "receiver's CPU", node, cpu_use(margins)
        if sender["region"] in margins["paused_logs"]:
            yield "receiver paused", node, ""
    if is_cpu_bound(sender["margins"]):
        yield "sender's CPU", sender, cpu_use(sender["margins"])
    if oldest["resync_progress"] is not None:
        yield "resync", sender, f"{oldest['resync_progress']:.0%}"
    yield from (_absence(node) for node in receivers if not node["reachable"])
    if oldest["unacked_bytes"]:
        yield "network", sender, f"{oldest['unacked_bytes']:,} bytes"
    yield "unknown", sender, ""

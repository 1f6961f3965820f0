"""What is wrong with a cluster, judged by the document of `GET /v1/cluster`, which may come from an older release."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterator
from typing import Any, Final

from everwrite.util.quantities import plural

__all__ = ["EXPECTED_CODES", "OPTIONAL_CHECKS", "backup_age_seconds", "failures", "problems_of", "rough_duration"]

# docs/deploy/alerts.yml has the same thresholds.
ERROR_RATIO_MAX: Final = 0.01
ERRORS_MIN: Final = 10
DISK_FREE_RATIO_MIN: Final = 0.1
DISK_FREE_BYTES_ENOUGH: Final = 20 * 10**9
MEMORY_RATIO_MAX: Final = 0.9
# A node knows its trend for only ten minutes, so it looks less far ahead than the alert does.
DISK_FULL_SECONDS_MIN: Final = 3600
DISK_TREND_SECONDS: Final = 540
# Less than this is not worth a line beside the one about the absent node.
EXPIRED_BYTES_MIN: Final = 10**6
# Clients provoke these to find out whether a script or a consumer group exists.
EXPECTED_CODES: Final = ("NOSCRIPT", "BUSYGROUP")


def problems_of(status: Any, ignored: Collection[str] = ()) -> list[str]:
    """One line per problem. `ignored` names some of `OPTIONAL_CHECKS`."""
    checks = [_availability, _damage, *(check for name, check in OPTIONAL_CHECKS.items() if name not in ignored)]
    return [problem for check in checks for problem in check(status)]


def failures(vitals: Any) -> tuple[float, Counter[str]]:
    """The fraction of a node's recent replies that were unexpected errors, and those errors by code."""
    errors = Counter({code: count for code, count in vitals["errors"].items() if code not in EXPECTED_CODES})
    return errors.total() / max(vitals["replies"], errors.total(), 1), errors


def backup_age_seconds(status: Any) -> float | None:
    """The age of the newest complete backup; None if no node knows of one."""
    newest = max((vitals["backup_at_ms"] or 0 for _, vitals in _vitals(status)), default=0)
    return max(0.0, (status["at_ms"] - newest) / 1000) if newest else None


def rough_duration(seconds: float) -> str:
    """A duration in its largest unit that gives at least 2."""
    for unit, length in (("d", 86400), ("h", 3600), ("min", 60)):
        if seconds >= 2 * length:
            return f"{int(seconds // length)} {unit}"
    return f"{int(seconds)} s"


def _vitals(status: Any) -> list[tuple[str, Any]]:
    return [(node["node"], node["vitals"]) for node in status["nodes"] if node.get("vitals")]


def _availability(status: Any) -> Iterator[str]:
    for node in status["nodes"]:
        if not node["reachable"]:
            yield f"node {node['node']} does not report: {node['error']}"
        elif node["reasons"]:
            yield f"node {node['node']} is not ready: {'; '.join(node['reasons'])}"
    for region in status["regions"]:
        name, ring = region["region"], region["ring"]
        if region["state"] != "healthy":
            yield ": ".join(filter(None, [f"region {name} is {region['state']}", "; ".join(region["reasons"])]))
        if ring and ring["partitions_without_leader"]:
            yield f"region {name} has no leader for {plural(ring['partitions_without_leader'], 'partition')}"
        if ring and (change := ring["change"]):
            yield (
                f"region {name} is rebalancing: {plural(change['partitions_left'], 'partition')} left, "
                f"{plural(change['replicas_left'], 'replica')} to copy"
            )
    reporting = {node["region"] for node in status["nodes"] if node["reachable"]}
    for link in status["links"]:
        if not link["connected"] and {link["from"], link["to"]} <= reporting:
            yield f"replication from {link['from']} to {link['to']} is interrupted"
    running = {f"{node['region']}/{node['node']}" for node in status["nodes"] if node["reachable"]}
    for node in status["nodes"]:
        if authors := [each for each in node.get("missing_links", ()) if each in running]:
            yield f"node {node['region']}/{node['node']} has no link to {', '.join(authors)}"
    yield from _reported("missing_writes")(status)


def _configuration(status: Any) -> Iterator[str]:
    if problem := next(filter(None, (node.get("configuration_problem") for node in status["nodes"])), None):
        yield f"the configuration cannot be changed: {problem}"
    # Only the node that applies them knows the cause.
    if problem := max((node.get("preset_problem") or "" for node in status["nodes"]), key=len, default=""):
        yield problem


def _residency(status: Any) -> Iterator[str]:
    if (found := status.get("residency")) and not found["hold"]:
        nodes = "".join(f"; {node} is {text}" for node, text in found["pending"].items())
        yield f"the residency rules do not hold yet: phase {found['phase']}{nodes}"


def _reported(field: str) -> Callable[[Any], Iterator[str]]:
    """The check for problems that nodes describe themselves, in a field of their reports."""
    return lambda status: iter(sorted({text for node in status["nodes"] for text in node.get(field, ())}))


def _sharing(status: Any) -> Iterator[str]:
    lines = list(_reported("unsafe_sharing")(status))
    if any(race["prefix"] for node in status["nodes"] for race in node.get("races", ())):
        lines[-1] += ". `everwrite preset races` prints a preset file that ends all reported races"
    yield from lines


def _errors(status: Any) -> Iterator[str]:
    for node, vitals in _vitals(status):
        ratio, errors = failures(vitals)
        if ratio > ERROR_RATIO_MAX and errors.total() >= ERRORS_MIN:
            codes = ", ".join(f"{count:,} {code}" for code, count in errors.most_common(3))
            yield f"node {node} answered {ratio:.0%} of its requests with errors in the last minute: {codes}"


def _clients(status: Any) -> Iterator[str]:
    for node, vitals in _vitals(status):
        yield from (f"at node {node}, {text}" for text in vitals.get("overuse", ()))


def _disk(status: Any) -> Iterator[str]:
    for node, vitals in _vitals(status):
        free, capacity = vitals["disk_free_bytes"], vitals["disk_capacity_bytes"]
        seconds, is_steady = vitals.get("disk_full_seconds"), vitals.get("disk_trend_seconds", 0) >= DISK_TREND_SECONDS
        is_soon = is_steady and seconds is not None and seconds < DISK_FULL_SECONDS_MIN
        if refuses := vitals.get("disk_refuses"):
            replicated = ", also replicated ones" if refuses == "all" else ""
            yield (
                f"node {node} has a full disk, and refuses writes that add data{replicated}: delete keys or other "
                "files, or enlarge the volume"
            )
        elif capacity and (is_soon or free < min(DISK_FREE_RATIO_MIN * capacity, DISK_FREE_BYTES_ENOUGH)):
            when = "when it is full" if seconds is None else f"in {rough_duration(seconds)} at this rate"
            yield f"node {node} has {free / capacity:.0%} of its disk free, and refuses writes {when}"
        if needed := vitals.get("join_needs_bytes"):
            yield (
                f"node {node} needs {needed / 1e6:,.0f} MB of free disk space to merge a large key that it has "
                "received: delete keys or other files, or enlarge the volume"
            )
        if vitals.get("expired_bytes", 0) >= EXPIRED_BYTES_MIN:
            outlook = "is not filling" if seconds is None else f"will be full in {rough_duration(seconds)} at this rate"
            yield (
                f"node {node} has {vitals['expired_bytes'] / 1e6:,.0f} MB of expired data that waits for the return or "
                f"removal of {', '.join(vitals['expiry_waits_for'])}; its disk {outlook}"
            )


def _damage(status: Any) -> Iterator[str]:
    for node, vitals in _vitals(status):
        yield from (f"node {node} has damaged data: {text}" for text in vitals.get("damage", ()))


def _memory(status: Any) -> Iterator[str]:
    for node, vitals in _vitals(status):
        used, limit = vitals["memory_bytes"], vitals["memory_limit_bytes"]
        if used and limit and used > MEMORY_RATIO_MAX * limit:
            largest = sorted(vitals.get("memory_uses", {}).items(), key=lambda use: -use[1])[:3]
            named = "".join(f", {size / limit:.0%} for {name}" for name, size in largest)
            yield f"node {node} uses {used / limit:.0%} of its memory limit{named}"


def _backup(status: Any) -> Iterator[str]:
    import msgspec  # too slow for --help

    from everwrite.server.common.settings.coverage import Gap, gaps_by_holders

    age = backup_age_seconds(status)
    if age is not None and any(0 < vitals["backup_max_age_seconds"] < age for _, vitals in _vitals(status)):
        yield f"the last backup is {rough_duration(age)} old: run `everwrite backup`, or raise backup_max_age_seconds"
    reported: Any = next((vitals["backup_gaps"] for _, vitals in _vitals(status) if vitals.get("backup_gaps")), [])
    for regions, names in gaps_by_holders(msgspec.convert(reported, list[Gap])).items():
        yield f"no recent backup has the keys of {names}. Run `everwrite backup` at a node of {regions}"


OPTIONAL_CHECKS: Final[dict[str, Callable[[Any], Iterator[str]]]] = {
    "configuration": _configuration,
    "residency": _residency,
    "erasure": lambda status: iter(status.get("erasures", ())),
    "errors": _errors,
    "clients": _clients,
    "disk": _disk,
    "memory": _memory,
    "backup": _backup,
    "sharing": _sharing,
    "failover": _reported("failover_problems"),
    "takeover": _reported("takeovers"),
    "lost": _reported("lost_writes"),
}

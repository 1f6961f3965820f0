"""The checks of each node's resources and clients."""

from collections import Counter
from collections.abc import Iterator
from typing import Any, Final

from everwrite.server.services.inspection.findings import Finding, each_node, rough_duration
from everwrite.util.quantities import plural

ERROR_RATIO_MAX: Final = 0.01
ERRORS_MIN: Final = 10
# Clients provoke these to find out whether a script or a consumer group exists.
EXPECTED_CODES: Final = ("NOSCRIPT", "BUSYGROUP")
# The cluster causes these, whatever its clients send.
CLUSTER_CODES: Final = (
    "LOADING", "UNAVAILABLE", "WRITETIMEOUT", "READTIMEOUT", "CLUSTERDOWN", "MISCONF", "OVERLOADED", "BEHIND", "STALE",
    "HTTP_503", "HTTP_504", "HTTP_507",
)  # fmt: skip
_OWN_ERRORS: Final = "the clients are not at fault: end the other problems, and this one follows within 5 minutes"
# Counters are judged over this window, as by the alert rules.
RECENT_MINUTES: Final = 5
SHED_PER_SECOND_MAX: Final = 1
LEASES_LOST_MAX: Final = 2
LEASES_MINUTES: Final = 15
CONNECTIONS_RATIO_MAX: Final = 0.9
DESCRIPTORS_RATIO_MAX: Final = 0.9
MEMORY_RATIO_MAX: Final = 0.9
INDEX_RATIO_MAX: Final = 0.8
LOOP_RATIO_MAX: Final = 0.9
# A start or a burst is no shortage.
CPU_SECONDS_MIN: Final = 50
DISK_FREE_RATIO_MIN: Final = 0.1
DISK_FREE_BYTES_ENOUGH: Final = 20 * 10**9
DISK_FULL_HOURS_MIN: Final = 6
DISK_TREND_SECONDS: Final = 540
# A trend is extrapolated no further than so many times its length.
DISK_TREND_REACH: Final = 12
# Less than this is not worth a line beside the one about the absent node.
EXPIRED_BYTES_MIN: Final = 10**6
COLLECTION_MINUTES_MAX: Final = 15
CERTIFICATE_DAYS_MIN: Final = 30
# Of `max_clock_drift_ms`, beyond which nodes refuse each other.
SKEW_RATIO_MAX: Final = 0.5


def failures(vitals: Any) -> tuple[float, Counter[str]]:
    """The fraction of a node's recent replies that were unexpected errors, and those errors by code."""
    errors = Counter({code: count for code, count in vitals["errors"].items() if code not in EXPECTED_CODES})
    return errors.total() / max(vitals["replies"], errors.total(), 1), errors


def is_cpu_bound(margins: Any) -> bool:
    """Whether a node's event loop has been running, or waiting for a CPU, nearly all the time."""
    return bool(margins) and margins["loop_running"] + margins["loop_waiting"] >= LOOP_RATIO_MAX


def cpu_use(margins: Any) -> str:
    """How a node's event loop has spent its time."""
    running, waiting = margins["loop_running"], margins["loop_waiting"]
    return f"its event loop ran {running:.0%} of the last minute, and waited for a CPU {waiting:.0%} of it"


def cpu_advice(node: str, margins: Any) -> str:
    """What relieves a node that `is_cpu_bound`."""
    if margins["loop_waiting"] > margins["loop_running"]:
        return f"give {node} more cores, raise its CPU limit, or stop other processes on its machine"
    return f"reduce the load on {node}, or add nodes to its region; `SLOWLOG GET` there shows costly commands"


def errors(status: Any) -> Iterator[Finding]:
    """Nodes whose clients get many errors."""
    for node in status["nodes"]:
        for part, window in (("vitals", "minute"), ("margins", f"{RECENT_MINUTES} minutes")):
            ratio, found = failures(node[part]) if node.get(part) else (0.0, Counter())
            if ratio > ERROR_RATIO_MAX and found.total() >= ERRORS_MIN:
                codes = ", ".join(f"{count:,} {code}" for code, count in found.most_common(3))
                share = f"{ratio:.0%} of its requests with errors"
                cause = f"node {node['node']} answered {share} in the last {window}: {codes}"
                is_own = 2 * sum(found[code] for code in CLUSTER_CODES) >= found.total()
                yield Finding(cause, _OWN_ERRORS * is_own, advisory=part == "margins", node=node["node"])
                break


def write_timeouts(status: Any) -> Iterator[Finding]:
    """Nodes at which writes have timed out."""
    for node, margins in each_node(status, "margins"):
        if count := margins["write_timeouts"]:
            writes = plural(count, "write")
            cause = f"at node {node}, {writes} got too few replicas in time in the last {RECENT_MINUTES} minutes"
            yield Finding(cause, advisory=True)  # `errors` counts them while they last


def overload(status: Any) -> Iterator[Finding]:
    """Nodes that shed load."""
    for node, margins in each_node(status, "margins"):
        if margins["shed"] > SHED_PER_SECOND_MAX * 60 * RECENT_MINUTES:
            yield Finding(
                f"node {node} shed {margins['shed']:,} requests in the last {RECENT_MINUTES} minutes", node=node
            )


def leases(status: Any) -> Iterator[Finding]:
    """Nodes that keep losing their leadership."""
    for node, margins in each_node(status, "margins"):
        if (count := margins["leases_lost"]) > LEASES_LOST_MAX:
            yield Finding(f"node {node} lost its leadership {count} times in {LEASES_MINUTES} minutes", node=node)


def cpu(status: Any) -> Iterator[Finding]:
    """Nodes whose event loop has no time to spare."""
    for node, margins in each_node(status, "margins"):
        if margins["cpu_window_seconds"] >= CPU_SECONDS_MIN and is_cpu_bound(margins):
            yield Finding(f"node {node} is short of CPU: {cpu_use(margins)}", cpu_advice(node, margins))


def overuse(status: Any) -> Iterator[Finding]:
    """Clients that exhaust a shared resource."""
    for node, vitals in each_node(status, "vitals"):
        yield from (Finding(f"at node {node}, {text}") for text in vitals.get("overuse", ()))


def connections(status: Any) -> Iterator[Finding]:
    """Nodes near their limit of Redis connections."""
    for node in status["nodes"]:
        if (margins := node.get("margins")) and margins["busiest_host"]:
            (host, count), used = margins["busiest_host"], f"{node['clients']:,} of {margins['clients_max']:,}"
            yield Finding(
                f"node {node['node']} has {used} Redis connections, {count:,} from {host}", node=node["node"], host=host
            )


def paused(status: Any) -> Iterator[Finding]:
    """Nodes under CLIENT PAUSE."""
    for node, margins in each_node(status, "margins"):
        if by := margins["paused_by"]:
            yield Finding(f"node {node} holds commands back after CLIENT PAUSE from {by}", node=node)


def descriptors(status: Any) -> Iterator[Finding]:
    """Nodes near their limit of open files."""
    for node, margins in each_node(status, "margins"):
        used, limit = margins["descriptors"], margins["descriptors_max"]
        if limit and used > DESCRIPTORS_RATIO_MAX * limit:
            cause = f"node {node} has {used:,} files open, and may have {limit:,}"
            yield Finding(
                cause,
                node=node,
                pid=margins["pid"],
                limit=2 * limit,
                hard=max(2 * limit, margins["descriptors_hard_max"]),
            )


def disk_full(status: Any) -> Iterator[Finding]:
    """Nodes that refuse writes for lack of space."""
    for node in status["nodes"]:
        name, refuses = node["node"], (node.get("vitals") or {}).get("disk_refuses")
        if refuses:
            replicated = ", also replicated ones" if refuses == "all" else ""
            yield Finding(f"node {name} has a full disk, and refuses writes that add data{replicated}", node=name)
        elif refusal := (node.get("margins") or {}).get("write_refusal"):
            yield Finding(f"node {name} refuses writes that add data: {refusal}", node="the nodes that lack space")


def disk_space(status: Any) -> Iterator[Finding]:
    """Disks that are nearly full, or soon will be."""
    for node, vitals in each_node(status, "vitals"):
        free, capacity = vitals["disk_free_bytes"], vitals["disk_capacity_bytes"]
        seconds, trend = vitals.get("disk_full_seconds"), vitals.get("disk_trend_seconds", 0)
        horizon = min(3600 * DISK_FULL_HOURS_MIN, DISK_TREND_REACH * trend) if trend >= DISK_TREND_SECONDS else 0
        if needed := vitals.get("join_needs_bytes"):
            need = f"{needed / 1e6:,.0f} MB of free disk space"
            yield Finding(f"node {node} needs {need} to merge a large key that it has received", node=node)
        if vitals.get("disk_refuses") or not capacity:
            continue
        is_soon = seconds is not None and seconds < horizon
        if is_soon or free < min(DISK_FREE_RATIO_MIN * capacity, DISK_FREE_BYTES_ENOUGH):
            when = "when it is full" if seconds is None else f"in {rough_duration(seconds)} at this rate"
            cause = f"node {node} has {free / capacity:.0%} of its disk free, and refuses writes {when}"
            yield Finding(cause, node=node)


def expired_data(status: Any) -> Iterator[Finding]:
    """Expired keys that wait for an absent node."""
    for node, vitals in each_node(status, "vitals"):
        if vitals.get("expired_bytes", 0) >= EXPIRED_BYTES_MIN:
            seconds, absent = vitals["disk_full_seconds"], ", ".join(vitals["expiry_waits_for"])
            outlook = "is not filling" if seconds is None else f"will be full in {rough_duration(seconds)} at this rate"
            yield Finding(
                f"node {node} has {vitals['expired_bytes'] / 1e6:,.0f} MB of expired data that waits for the return or "
                f"removal of {absent}; its disk {outlook}",
                nodes=absent,
            )


def tombstones(status: Any) -> Iterator[Finding]:
    """Garbage collection that waits for an absent node."""
    if blocked := [node for node, margins in each_node(status, "margins") if margins["collection_blocked"]]:
        absent = [node["node"] for node in status["nodes"] if not node["reachable"]]
        absent = absent or [node["node"] for node in status["nodes"] if node["reasons"]]
        yield Finding(
            f"garbage collection has waited for a node for over {COLLECTION_MINUTES_MAX} minutes, so tombstones pile "
            f"up at {', '.join(blocked)}",
            nodes=", ".join(absent) or "the nodes that are cut off",
        )


def damage(status: Any) -> Iterator[Finding]:
    """Damage that is not repaired."""
    for node, vitals in each_node(status, "vitals"):
        yield from (Finding(f"node {node} has damaged data: {text}") for text in vitals.get("damage", ()))


def memory(status: Any) -> Iterator[Finding]:
    """Nodes near their memory limit."""
    for node, vitals in each_node(status, "vitals"):
        used, limit = vitals["memory_bytes"], vitals["memory_limit_bytes"]
        if used and limit and used > MEMORY_RATIO_MAX * limit:
            largest = sorted(vitals.get("memory_uses", {}).items(), key=lambda use: -use[1])[:3]
            named = "".join(f", {size / limit:.0%} for {name}" for name, size in largest)
            yield Finding(f"node {node} uses {used / limit:.0%} of its memory limit{named}", node=node)


def indexes_building(status: Any) -> Iterator[Finding]:
    """Nodes that cannot answer some queries yet."""
    for node, margins in each_node(status, "margins"):
        if count := margins.get("search", {}).get("search_indexes_building"):
            yield Finding(f"node {node} is building {plural(count, 'search index', 'search indexes')}")


def indexes_failed(status: Any) -> Iterator[Finding]:
    """Search indexes that a node has unloaded, or cannot update."""
    for node, margins in each_node(status, "margins"):
        for database, name, error in margins.get("failed_indexes", ()):
            code, _, reason = error.partition(" ")
            advice = "" if code == "OOM" else f"remove the cause that the log of {node} names; the node keeps retrying"
            cause = f"node {node} cannot query the search index {name!r} of database {database}: {reason}"
            yield Finding(cause, advice, node=node)


def index_memory(status: Any) -> Iterator[Finding]:
    """Nodes that will soon unload a search index."""
    for node, margins in each_node(status, "margins"):
        search = margins.get("search", {})
        if (ratio := search.get("search_index_bytes", 0) / search.get("search_index_bytes_max", 1)) > INDEX_RATIO_MAX:
            cause = f"the search indexes of node {node} take {ratio:.0%} of index_bytes, beyond which one is unloaded"
            yield Finding(cause, node=node)


def peer_certificate(status: Any) -> Iterator[Finding]:
    """Peer certificates that expire soon."""
    return _expiring(status, "certificate_expires", "peer certificate")


def tls_certificate(status: Any) -> Iterator[Finding]:
    """Certificates of the client ports that expire soon."""
    return _expiring(status, "tls_expires", "certificate for clients")


def _expiring(status: Any, field: str, what: str) -> Iterator[Finding]:
    for node in status["nodes"]:
        if expires := (node.get("margins") or {}).get(field):
            left = expires - status["at_ms"] / 1000
            if left < CERTIFICATE_DAYS_MIN * 86400:
                when = f"expires in {rough_duration(left)}" if left > 0 else "has expired"
                yield Finding(f"the {what} of node {node['node']} {when}", node=node["node"], region=node["region"])


def clocks(status: Any) -> Iterator[Finding]:
    """Clocks that have stepped, or are drifting apart."""
    ahead: dict[str, Finding] = {}
    for node, margins in each_node(status, "margins"):
        for fault in margins["clock_faults"][margins["clock_refuses_writes"] :]:
            yield Finding(f"node {node} has a clock fault: {fault}", nodes=node)
        for peer, milliseconds in margins["clocks_ahead_ms"].items():
            if milliseconds > SKEW_RATIO_MAX * margins["clock_drift_ms_max"]:
                limit = f"they cannot replicate beyond {margins['clock_drift_ms_max']} ms"
                cause = f"the clock of {peer} is {milliseconds:,} ms ahead of that of {node}; {limit}"
                ahead.setdefault(peer, Finding(cause, nodes=f"{peer} and {node}"))
    yield from ahead.values()


def clocks_ahead(status: Any) -> Iterator[Finding]:
    """Nodes that refuse writes because of their clock."""
    for node, margins in each_node(status, "margins"):
        if margins["clock_refuses_writes"]:
            yield Finding(f"node {node} refuses writes: {''.join(margins['clock_faults'][:1])}")

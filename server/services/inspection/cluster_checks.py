"""The checks of the cluster as a whole: its nodes, quorums, regions, links, configuration and backups."""

import math
from collections.abc import Iterator
from typing import Any, Final

from everwrite.server.services.inspection.findings import (
    NO_WITNESS_SETTING,
    Finding,
    absent_nodes,
    bring_back,
    described,
    each_node,
    link_fault,
    refusal_advice,
    refusal_between,
    rough_duration,
)
from everwrite.server.services.inspection.lag_checks import lag_source
from everwrite.server.services.inspection.node_checks import CERTIFICATE_DAYS_MIN
from everwrite.server.services.inspection.outages import restore_advice
from everwrite.util.quantities import plural

# A new cluster gets this long for its first backup.
FIRST_BACKUP_SECONDS: Final = 3600


def backup_age_seconds(status: Any) -> float | None:
    """The age of the newest complete backup; None if no node knows of one."""
    newest = max((vitals["backup_at_ms"] or 0 for _, vitals in each_node(status, "vitals")), default=0)
    return max(0.0, (status["at_ms"] - newest) / 1000) if newest else None


def nodes_down(status: Any) -> Iterator[Finding]:
    """Nodes that do not report."""
    for node in status["nodes"]:
        if not node["reachable"] and not node.get("refused"):
            yield Finding(f"node {node['node']} does not report: {node['error']}", node=node["node"])


def nodes_refused(status: Any) -> Iterator[Finding]:
    """Nodes that run, but that their peers refuse or that refuse their peers."""
    for node in status["nodes"]:
        if kind := node.get("refused"):
            cause = f"node {node['node']} runs, but is refused for its {kind}: {node['error']}"
            yield Finding(cause, refusal_advice(kind, node["node"]))
    # A copy of a node is refused while the original reports.
    running = {f"{node['region']}/{node['node']}": node["node"] for node in status["nodes"] if node["reachable"]}
    copies = {
        running[peer]: refusal["message"]
        for _, refusals in each_node(status, "refusals")
        for peer, refusal in refusals.items()
        if peer in running and refusal["kind"] == "directory"
    }
    for name, message in copies.items():
        cause = f"a process that runs as node {name} is refused for its directory: {message}"
        yield Finding(cause, refusal_advice("directory", name), advisory=True)


def nodes_not_ready(status: Any) -> Iterator[Finding]:
    """Nodes that run, but cannot serve."""
    for node in status["nodes"]:
        if node["reachable"] and node["reasons"]:
            absent = absent_nodes(status, node["region"])
            cause = f"node {node['node']} is not ready: {'; '.join(node['reasons'])}"
            yield Finding(cause, absent and f"{bring_back(status, absent)}, and remove any other cause named here")


def _weakest(status: Any) -> Iterator[tuple[str, str, int, str]]:
    """For each region with absent replicas: its node with the fewest to spare, that number, and the absent ones."""
    found: dict[str, tuple[int, str, str]] = {}
    for node in status["nodes"]:
        if (margins := node.get("margins")) and margins["absent_replicas"]:
            seen = margins["spare_replicas"], node["node"], ", ".join(margins["absent_replicas"])
            found[node["region"]] = min(seen, found.get(node["region"], seen))
    return ((region, node, spare, absent) for region, (spare, node, absent) in found.items())


def quorums(status: Any) -> Iterator[Finding]:
    """Regions in which a node has no quorum."""
    for region, node, spare, absent in _weakest(status):
        if spare < 0:
            yield Finding(f"node {node} has no quorum in region {region} without {absent}", nodes=absent)


def margins(status: Any) -> Iterator[Finding]:
    """Majorities that one more failure would end."""
    for region, _, spare, absent in _weakest(status):
        if spare == 0:
            yield Finding(f"without {absent}, region {region} loses its quorum if another node fails", nodes=absent)
    names = [region["region"] for region in status["regions"]]
    down = [name for name in names if not any(each["reachable"] for each in status["nodes"] if each["region"] == name)]
    if down and len(names) - len(down) == len(names) // 2 + 1:
        yield Finding(
            f"without {', '.join(down)}, GLOBAL_QUORUM, SERIAL and changes of the configuration stop if another "
            "region fails",
            nodes=", ".join(absent_nodes(status, name) for name in down),
        )


def witness(status: Any) -> Iterator[Finding]:
    """A witness that some data nodes do not reach, or whose certificate expires."""
    if not (found := status.get("witness")):
        return
    name, errors = found["region"], found["unreachable_from"]
    if errors:
        nodes = ", ".join(each.partition("/")[2] for each in errors) if found["state"] == "degraded" else "any node"
        cause, advice = min(errors.values()), ""
        if cause == NO_WITNESS_SETTING:
            advice = f"run `everwrite config set replication.witness={name}@{found['address']}`"
        elif found["state"] == "degraded":
            advice = f"restore the network path between {nodes} and {name}"
        yield Finding(
            f"the witness {name} at {found['address']} cannot be reached from {nodes} ({cause}), so the loss of a "
            "region may need an operator",
            advice,
            name=name,
        )
    left = (found["certificate_expires"] or math.inf) - status["at_ms"] / 1000
    if left < CERTIFICATE_DAYS_MIN * 86400:
        yield Finding(
            f"the certificate of the witness {name} expires in {rough_duration(max(left, 0))}",
            "run `everwrite cluster init` again, and install the witness's bundle",
        )


def leaders(status: Any) -> Iterator[Finding]:
    """Regions with leaderless partitions."""
    for region in status["regions"]:
        if (ring := region["ring"]) and (count := ring["partitions_without_leader"]):
            absent = absent_nodes(status, region["region"])
            cause = f"region {region['region']} has no leader for {plural(count, 'partition')}"
            yield Finding(cause, bring_back(status, absent))


def regions(status: Any) -> Iterator[Finding]:
    """Regions that are not healthy, for another reason than lag."""
    for region in status["regions"]:
        name, state = region["region"], region["state"]
        # The receiver reports lag, whatever its cause. The check for lag names that.
        reasons = [each for each in region["reasons"] if not lag_source(status, name, each)]
        if state == "healthy" or (state == "degraded" and region["reasons"] and not reasons):
            continue
        if region.get("declared"):
            advice = restore_advice(status, name)
        else:
            advice = bring_back(status, absent_nodes(status, name))
        yield Finding(": ".join(filter(None, [f"region {name} is {state}", "; ".join(reasons)])), advice)


def rebalancing(status: Any) -> Iterator[Finding]:
    """Regions that are moving partitions."""
    for region in status["regions"]:
        if (ring := region["ring"]) and (change := ring["change"]):
            absent = absent_nodes(status, region["region"])
            yield Finding(
                f"region {region['region']} is rebalancing: {plural(change['partitions_left'], 'partition')} left, "
                f"{plural(change['replicas_left'], 'replica')} to copy",
                bring_back(status, absent),
            )


def links(status: Any) -> Iterator[Finding]:
    """Missing connections between running regions or nodes."""
    reporting = {node["region"] for node in status["nodes"] if node["reachable"]}
    for link in status["links"]:
        source, target = link["from"], link["to"]
        if not link["connected"] and {source, target} <= reporting:
            error, advice = link_fault(status, link)
            cause = f"replication from {source} to {target} is interrupted{error and f': {error}'}"
            yield Finding(cause, advice)
    yield from _node_links(status)


def _node_links(status: Any) -> Iterator[Finding]:
    """The lost links between running nodes, each under the end that has lost more."""
    running = {f"{node['region']}/{node['node']}": node for node in status["nodes"] if node["reachable"]}
    interrupted = {(link["from"], link["to"]) for link in status["links"] if not link["connected"]}
    lost: dict[str, set[str]] = {name: set() for name in running}
    for name, node in running.items():
        for other in running.keys() & node["missing_links"]:
            if (running[other]["region"], node["region"]) not in interrupted:
                lost[name].add(other)
                lost[other].add(name)
    for name in sorted(lost, key=lambda name: (-len(lost[name]), not running[name]["missing_links"], name)):
        if others := sorted(lost[name]):
            for other in others:
                lost[other].discard(name)
            error, advice = refusal_between(status, [name], others)
            effects = _link_effects(status, running[name], [running[other] for other in others])
            cause = f"node {name} has no link to {', '.join(others)}{error and f' ({error})'}: {effects}"
            yield Finding(cause, advice, one=name, other=", ".join(others))


def _link_effects(status: Any, node: Any, others: list[Any]) -> str:
    totals = {each["region"]: each["ring"]["partitions"] for each in status["regions"] if each["ring"]}
    is_sharded = any(each["partitions"] != totals.get(each["region"]) for each in (node, *others))
    effects = ["writes between them may arrive late" if is_sharded else "writes replicate through other nodes"]
    if vias := sorted({*node.get("detours", {}).values()}):
        effects.append(f"its requests go through {', '.join(vias)}")
    if any(fault.startswith("no_") for fault in node.get("faults", ())):
        effects.append("it leads only if no node is fitter")
    return "; ".join(effects)


def configuration(status: Any) -> Iterator[Finding]:
    """Obstacles to changing the configuration, and presets that are not applied."""
    changeable = {each["configuration_changeable"] for _, each in each_node(status, "margins")}
    if problem := next(filter(None, (node.get("configuration_problem") for node in status["nodes"])), None):
        yield Finding(f"the configuration cannot be changed: {problem}")
    elif changeable == {False}:
        cause = "the configuration cannot be changed: too few of its voters are reachable"
        yield Finding(cause, bring_back(status, absent_nodes(status)) or "restore the links between them")
    # Only the node that applies them knows the cause.
    if problem := max((node.get("preset_problem") or "" for node in status["nodes"]), key=len, default=""):
        yield Finding(problem)


def _awaiting(status: Any, cause: str) -> Finding:
    """Work that needs every node."""
    return Finding(cause, bring_back(status, absent_nodes(status)))


def missing_writes(status: Any) -> Iterator[Finding]:
    """Nodes that lack writes which no log will bring."""
    return (_awaiting(status, each.cause) for each in described("missing_writes")(status))


def residency(status: Any) -> Iterator[Finding]:
    """Residency rules that do not hold yet."""
    if (found := status.get("residency")) and not found["hold"]:
        nodes = "".join(f"; {node} is {text}" for node, text in found["pending"].items())
        yield _awaiting(status, f"the residency rules do not hold yet: phase {found['phase']}{nodes}")


def erasures(status: Any) -> Iterator[Finding]:
    """Unfinished erasures."""
    return (_awaiting(status, text) for text in status.get("erasures", ()))


def transfers(status: Any) -> Iterator[Finding]:
    """Imports, exports and restores whose tool has stopped before the end."""
    for each in status.get("operations", ()):
        kind = each["id"].partition(":")[0]
        if kind in ("import", "export", "restore") and (advice := each["waiting_for"].get("an operator")):
            cause = f"the {kind} from {each['subject']} is unfinished: {each['phase']}"
            yield Finding(cause, f"{advice}, or run `everwrite operations --cancel {each['id']}`", advisory=True)


def backups(status: Any) -> Iterator[Finding]:
    """A backup that is missing, old or incomplete, and a schedule that does not work."""
    import msgspec  # too slow for --help

    from everwrite.server.common.settings.coverage import Gap, gaps_by_holders

    age, vitals = backup_age_seconds(status), [each for _, each in each_node(status, "vitals")]
    age_max = min(filter(None, (each["backup_max_age_seconds"] for each in vitals)), default=0)
    uptime = max((node["uptime_seconds"] or 0 for node in status["nodes"]), default=0)
    if age_max and age is None and uptime > FIRST_BACKUP_SECONDS:
        yield Finding("the cluster has no recorded backup", advisory=True)
    if age_max and age is not None and age > age_max:
        yield Finding(f"the last backup is {rough_duration(age)} old")
    for each in status.get("operations", ()):
        if each["id"].startswith("backup:") and (advice := each["waiting_for"].get("an operator")):
            advice += "" if each["final"] else f", or run `everwrite operations --cancel {each['id']}`"
            cause = f"the backup schedule of {each['subject']} is {each['phase']}"
            yield Finding(cause, advice, advisory=each["phase"].startswith("stopped"))
    reported: Any = next((each["backup_gaps"] for each in vitals if each.get("backup_gaps")), [])
    for holders, names in gaps_by_holders(msgspec.convert(reported, list[Gap])).items():
        yield Finding(
            f"no recent backup has the keys of {names}", f"run `everwrite backup backups` at a node of {holders}"
        )

"""What stops with a region, and what is taken over: the fields of the status, and the checks that read them."""

from collections.abc import Collection, Iterator
from typing import TYPE_CHECKING, Any, Final

from everwrite.server.services.inspection.findings import Finding, absent_nodes, bring_back, described, link_fault

if TYPE_CHECKING:
    from everwrite.server.control.planning.region_takeover import RegionTakeover, View

__all__ = ["outage_fields", "restore_advice", "stopped", "takeovers"]

NAMED_MAX: Final = 8


def outage_fields(takeover: RegionTakeover, view: View, expelled: Collection[str]) -> dict[str, object]:
    """The plans for the lost regions and for those that are taken over, and the commands that need each region."""
    plans = {region: takeover.steps(region, view) for region in sorted(view.lost)}
    return {
        "homed_in": takeover.homed_in(),
        "outages": [
            {
                "region": region,
                "expelled": region in expelled,
                "needs_force": region in view.unconfirmed,
                "steps": [{"resumes": each.stopped, "text": each.text} for each in steps if each.run],
                "unrecoverable": [each.stopped for each in steps if not each.run],
            }
            for region, steps in plans.items()
        ],
        "taken_regions": {name: [each.text for each in takeover.undo_steps(name)] for name in takeover.taken_regions()},
        "taken_instances": [
            {
                "database": each.number,
                "region": each.region,
                "served_by": each.holder,
                "served_as": each.alias,
                "has_keys": any(each[:2] in usage.instances for usage in view.usage.values()),
                "has_clients": any(each.alias in usage.clients for usage in view.in_region(each.holder)),
            }
            for each in takeover.taken_instances()
        ],
    }


def _stopped(names: list[str], where: Collection[str], cause: str) -> str:
    shown = "; ".join(names[:NAMED_MAX]) + f"; and {len(names) - NAMED_MAX} more" * (len(names) > NAMED_MAX)
    return f"stopped for the clients of {', '.join(sorted(where))}, because {cause}: {shown}"


def _serving(status: Any) -> set[str]:
    return {node["region"] for node in status["nodes"] if node["reachable"]}


def _is_relayed(status: Any, region: str, home: str) -> bool:
    linked = {(link["from"], link["to"]) for link in status["links"] if link["connected"]}
    return any({(region, via), (via, home)} <= linked for via in status.get("relay_regions", ()))


def stopped(status: Any) -> Iterator[Finding]:
    """What clients cannot do without a region that is down, cut off or without a quorum."""
    serving, lost = _serving(status), {each["region"]: each for each in status.get("outages", ())}
    for region, outage in lost.items():
        if outage["expelled"]:
            continue
        start, cause = bring_back(status, absent_nodes(status, region)), f"region {region} does not answer"
        if names := [step["resumes"] for step in outage["steps"]]:
            command = f"everwrite region take-over {region}" + " --force" * outage["needs_force"]
            doubt = "this region may be the one that is cut off: " * outage["needs_force"]
            advice = f"{doubt}if {region} is down and not just cut off, run `{command}`; or {start}"
            yield Finding(_stopped(names, serving, cause), advice)
        if names := outage["unrecoverable"]:
            yield Finding(_stopped(names, serving, f"{cause}, and no other may take them over"), start)
    if lost and 2 * len(serving) <= len(status["regions"]):
        cause = _stopped(["GLOBAL_QUORUM", "SERIAL"], serving, "no majority of the regions answers")
        yield Finding(cause, bring_back(status, absent_nodes(status)))
    for home, names in status.get("homed_in", {}).items():
        nodes = [node for node in status["nodes"] if node["region"] == home and node["margins"]]
        cut = [x for x in status["links"] if x["to"] == home and x["from"] in serving and not x["connected"]]
        cut = [link for link in cut if not _is_relayed(status, link["from"], home)]
        if nodes and all(node["margins"]["spare_replicas"] < 0 for node in nodes):
            advice = bring_back(status, ", ".join(nodes[0]["margins"]["absent_replicas"]))
            yield Finding(_stopped(names, serving, f"their home {home} has no quorum"), advice)
        elif cut and home not in lost:
            cause = _stopped(names, [link["from"] for link in cut], f"they do not reach the home {home}")
            yield Finding(cause, link_fault(status, cut[0])[1])


def takeovers(status: Any) -> Iterator[Finding]:
    """What an expulsion has left without a region, and the takeovers that have yet to be undone."""
    expelled = [each for each in status.get("outages", ()) if each["expelled"]]
    for outage in expelled:
        cause = f"region {outage['region']} was expelled"
        if names := [step["resumes"] for step in outage["steps"]]:
            command = f"run `everwrite region take-over {outage['region']}`"
            yield Finding(_stopped(names, _serving(status), cause), command)
        if names := outage["unrecoverable"]:
            advice = "let a region that is not drained store them, and keep a database number free there"
            yield Finding(_stopped(names, _serving(status), cause), advice)
    for region in status.get("taken_regions", ()):
        yield Finding(f"region {region} is taken over", restore_advice(status, region))
    for each in status.get("taken_instances", ()):
        region, holder, alias = each["region"], each["served_by"], each["served_as"]
        advice = f"run `everwrite database hand-back {each['database']} {region}`"
        if each["has_clients"]:
            advice = f"stop the clients of database {alias} in {holder}"
        if region in (outage["region"] for outage in expelled):
            advice = f"use or delete the keys of database {alias} in {holder}" if each["has_keys"] else advice
        elif holder not in _serving(status):
            continue  # it is stopped
        elif absent := absent_nodes(status, region):
            advice = f"run its workers in {holder} on database {alias}, and {bring_back(status, absent)}"
        elif region in status["taken_regions"]:
            advice = restore_advice(status, region)
        yield Finding(f"{holder} serves database {each['database']} of {region} as database {alias}", advice)
    yield from described("takeovers")(status)


def restore_advice(status: Any, region: str) -> str:
    """The next step toward `region restore`. It is that command only once all its steps would be accepted."""
    # Moving homes back needs every node.
    if absent := absent_nodes(status, None if status.get("taken_regions", {}).get(region) else region):
        return bring_back(status, absent)
    if region in status.get("taken_regions", ()):
        for each in status["taken_instances"]:
            if each["region"] == region and each["has_clients"]:
                return f"stop the clients of database {each['served_as']} in {each['served_by']}"
    return f"run `everwrite region restore {region}`"

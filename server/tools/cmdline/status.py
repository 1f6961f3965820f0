"""`everwrite status`: all regions and nodes, as `GET /v1/cluster` reports them."""

import re
import time
from collections.abc import Callable, Iterator
from typing import Any, Final

import click

from everwrite.errors import UnreachableError
from everwrite.server.services.inspection.cluster_checks import backup_age_seconds
from everwrite.server.services.inspection.findings import rough_duration
from everwrite.server.services.inspection.node_checks import failures
from everwrite.server.services.inspection.problems import OPTIONAL_CHECKS, Occurrence, find_problems, problem_fields
from everwrite.server.tools.cmdline.support.node_api import call_node, node_option
from everwrite.server.tools.cmdline.support.options import Seconds, echo_json, echo_line, output_option, shown_time
from everwrite.util.quantities import plural
from everwrite.util.terminal import columns

__all__ = ["status"]

POLL_SECONDS: Final = 1.0
EVENTS_SHOWN: Final = 10
EVENT_SECONDS: Final = 86_400
HEARD_SECONDS: Final = 1.0
YEAR_SECONDS: Final = 365 * 86_400


@click.command()
@node_option
@output_option
@click.option(
    "--wait", type=Seconds(min=0), metavar="DURATION",
    help="Wait until there is no availability problem. Exit with status 1 if one outlasts this time, which may be 0.",
)  # fmt: skip
@click.option(
    "--ignore", type=click.Choice(OPTIONAL_CHECKS), multiple=True, metavar="CHECK",
    help=f"Do not count the problems of a check; can be repeated. One of: {', '.join(OPTIONAL_CHECKS)}.",
)  # fmt: skip
@click.option("--strict", is_flag=True, help="Make --wait count warnings too, except past errors and no first backup.")
@click.option("--watch", is_flag=True, help="Keep running, and print when a problem begins or ends.")
@click.pass_context
def status(
    ctx: click.Context, address: str, output: str, wait: int | None, ignore: tuple[str, ...], strict: bool, watch: bool
) -> None:
    """Show the cluster's problems, and every region and node.

    It starts with what is stopped. Each problem names its cause and the next step.
    """
    if watch and (wait is not None or output == "json"):
        raise click.UsageError("--watch prints text until it is interrupted: use it without --wait and --output json")

    def awaited(found: Any) -> list[Occurrence]:
        # A cluster serves despite the others, so they must not stall a deployment that waits for it.
        return [each for each in find_problems(found, ignore) if each.problem.blocks or (strict and not each.advisory)]

    found = _await_health(address, wait or 0, awaited)
    found |= problem_fields(find_problems(found, ignore))
    if output == "json":
        echo_json(found)
    else:
        _show(found)
    if watch:
        _watch(address, found, ignore)
    ctx.exit(1 if wait is not None and awaited(found) else 0)


def _await_health(address: str, seconds: float, awaited: Callable[[Any], list[Occurrence]]) -> dict[str, Any]:
    """The first status without problems, or the last one within `seconds`. Reports progress on standard error."""
    deadline, shown = time.monotonic() + seconds, ""
    while True:
        last_try = time.monotonic() >= deadline
        try:
            found = call_node(address, "GET", "/v1/cluster")
            problems = [each.cause for each in awaited(found)]
            if last_try or not problems:
                return dict(found)
        except UnreachableError as error:
            if last_try:
                raise
            problems = [str(error)]
        if problems[0] != shown:
            shown = problems[0]
            echo_line(f"waiting: {shown}" + (f" (and {len(problems) - 1} more)" if problems[1:] else ""), err=True)
        time.sleep(POLL_SECONDS)


def _watch(address: str, found: Any, ignored: tuple[str, ...]) -> None:
    """Print each change of a region's state, and each problem that begins or ends, until interrupted."""

    def problems_in(found: Any) -> dict[object, Occurrence]:
        # A problem stays the same while only its figures change. Names such as eu-1 are no figures.
        changing = r"(?<![\w-])(?<!database )\d[\d,.]*( (s|min|h|d)\b)?"
        return {re.sub(changing, "", each.cause): each for each in find_problems(found, ignored)}

    events, problems, failure = found.get("events", []), problems_in(found), ""
    while True:
        time.sleep(POLL_SECONDS)
        try:
            found = call_node(address, "GET", "/v1/cluster")
        except UnreachableError as error:
            if str(error) != failure:
                echo_line(failure := str(error), err=True)
            continue
        at, current = shown_time(found["at_ms"]), problems_in(found)
        for line in (
            *(_event_line(each) for each in found["events"] if each not in events),
            *(f"{at} ended: {each.cause}" for key, each in problems.items() if key not in current),
            *(f"{at} {each}" for key, each in current.items() if key not in problems),
        ):
            echo_line(line)
        events, problems, failure = found["events"], current, ""


def _show(found: Any) -> None:
    nodes = found["nodes"]
    members = {(each["region"], node["node"]): node for each in found.get("members", ()) for node in each["nodes"]}
    regions = [
        ("region", "state", "for", "nodes ready", "RPO"),
        *(_region_row(each, nodes) for each in found["regions"]),
    ]
    header = (
        "node",
        "address",
        "state",
        "version",
        "uptime",
        "keys",
        "disk",
        "clients",
        "partitions",
        "leads",
        "store",
    )
    rows = [_node_row(node, members.get((node["region"], node["node"]), {}).get("store")) for node in nodes]
    for problem in found["problems"] or ["no problems"]:
        echo_line(problem)
    click.echo()
    echo_line(f"cluster {found['cluster']}, as seen by {found['node']}")
    click.echo(f"\n{columns(regions)}\n\n{columns([header, *rows])}\n")
    if witness := found.get("witness"):
        details = [witness["state"], witness["software"], "" if witness["votes"] else "no voter of the configuration"]
        echo_line(f"witness {witness['region']} at {witness['address']}: {', '.join(filter(None, details))}")
        click.echo()
    if expelled := [f"{region}/{name}" for (region, name), node in members.items() if node["state"] == "expelled"]:
        echo_line(f"expelled: {', '.join(expelled)}")
        click.echo()
    if rows := [_vitals_row(node, found["at_ms"]) for node in nodes if node.get("vitals")]:
        titles = ("node", "last scrub", "repairs", "disk free", "memory", "CPU (loop)", "replies/s")
        click.echo(columns([(*titles, "errors in the last minute"), *rows]))
        age = backup_age_seconds(found)
        click.echo(f"\nlast backup: {'none recorded' if age is None else f'{rough_duration(age)} ago'}\n")
    if lines := list(_retention_lines(nodes)):
        for line in lines:
            echo_line(line)
        click.echo()
    if events := [each for each in found.get("events", ()) if each["at_ms"] > found["at_ms"] - 1000 * EVENT_SECONDS]:
        for event in events[-EVENTS_SHOWN:]:
            echo_line(_event_line(event))
        click.echo()
    for line in found.get("ordering", ()):
        echo_line(line)
    for rule in found["residency"]["rules"] if found.get("residency") else ():
        echo_line(f"residency {'holds' if found['residency']['hold'] else 'is pending'}: {rule}")
    for each in found.get("operations", ()):
        echo_line(f"operation {each['id']} ({each['subject']}): {each['phase']}")
    if notice := found.get("upgrade", {}).get("notice"):
        echo_line(notice)


def _retention_lines(nodes: list[Any]) -> Iterator[str]:
    """How long each lagging peer, or else any peer, can be away until the first node has cut the log that it lacks."""
    left: dict[str, float] = {}
    for backlog in (each for node in nodes for each in node.get("backlogs", ())):
        if (seconds := backlog.get("log_seconds_left")) is not None and backlog["resync_progress"] is None:
            left[backlog["to"]] = min(seconds, left.get(backlog["to"], seconds))
    for target, seconds in sorted(left.items()):
        if seconds:
            yield f"log: {target} can be away for another {_time_left(seconds)} without a resync"
        else:
            yield f"log: {target} needs a resync, because the log that it lacks has been cut"
    times = [node["log_seconds_left"] for node in nodes if node.get("log_seconds_left")]
    if times and not left:
        yield f"log: a node or region can be away for {_time_left(min(times))} without a resync"


def _time_left(seconds: float) -> str:
    # The estimate for an idle cluster is astronomical.
    return rough_duration(min(seconds, YEAR_SECONDS)) + (" or more" if seconds > YEAR_SECONDS else "")


def _event_line(event: Any) -> str:
    """A change of a region's state, or the arrival of writes that it had not replicated."""
    why = "; ".join(event["reasons"]) or event["signal"]
    if "missed" in event:  # no change of its state
        return f"{shown_time(event['at_ms'])} {event['region']}: {event['signal']}: {why}"
    lag, behind = event.get("lag_seconds") or 0.0, ""
    # One that was heard a moment ago still sends what it has.
    if lag >= HEARD_SECONDS:
        behind = f"; its writes of the last {lag:.1f} s may be missing until it recovers"
    lacking = [
        f"{each['node']} lacks {plural(each['changes'], 'change')}" for each in event.get("lag", ()) if each["changes"]
    ]
    behind += f" ({', '.join(lacking)})" if lacking else ""
    return f"{shown_time(event['at_ms'])} {event['region']} is {event['after']}: {why}{behind}"


def _region_row(region: Any, nodes: list[Any]) -> tuple[str, ...]:
    states = [_state(node) for node in nodes if node["region"] == region["region"]]
    return (
        region["region"],
        region["state"] + (f", drained to {region['drained_to']}" if region["drained_to"] else ""),
        "-" if region["seconds"] is None else rough_duration(region["seconds"]),
        f"{states.count('ready')}/{len(states)}",
        "-" if region["rpo_seconds"] is None else f"{region['rpo_seconds']:.1f} s",
    )


def _state(node: Any) -> str:
    if node.get("refused"):
        return "refused"
    return "unreachable" if not node["reachable"] else "not ready" if node["reasons"] else "ready"


def _node_row(node: Any, store: str | None) -> tuple[str, ...]:
    from rich.filesize import decimal

    cells = (
        node["node"], node["address"] or None, _state(node), node["version"],
        None if node["uptime_seconds"] is None else rough_duration(node["uptime_seconds"]), node["keys"],
        None if node["disk_bytes"] is None else decimal(node["disk_bytes"]), node["clients"], node["partitions"],
        node["partitions_led"], store,
    )  # fmt: skip
    return tuple("-" if cell is None else str(cell) for cell in cells)


def _vitals_row(node: Any, at_ms: int) -> tuple[str, ...]:
    from rich.filesize import decimal

    def share(part: int | None, whole: int | None) -> str:
        return f"{decimal(part)} ({part / whole:.0%})" if part is not None and whole else "-"

    vitals, margins = node["vitals"], node.get("margins")
    ratio, errors = failures(vitals)
    codes = ", ".join(f"{count:,} {code}" for code, count in errors.most_common(5))
    scrubbed_ms = vitals.get("scrubbed_at_ms")
    return (
        node["node"],
        f"{rough_duration(max(0, at_ms - scrubbed_ms) / 1000)} ago" if scrubbed_ms else "-",
        str(vitals.get("repaired_files", "-")),
        share(vitals["disk_free_bytes"], vitals["disk_capacity_bytes"]),
        share(vitals["memory_bytes"], vitals["memory_limit_bytes"]),
        f"{margins['cpu_cores']:.0%} ({margins['loop_running']:.0%})" if margins else "-",
        f"{vitals['replies'] / max(vitals['window_seconds'], 1):,.0f}",
        f"{ratio:.1%}: {codes}" if errors else "none",
    )

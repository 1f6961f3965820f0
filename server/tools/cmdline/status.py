"""`everwrite status`: all regions and nodes, as `GET /v1/cluster` reports them."""

from __future__ import annotations

import json
import time
from typing import Any, Final

import click

from everwrite.errors import UnreachableError
from everwrite.server.services.inspection.problems import (
    OPTIONAL_CHECKS,
    backup_age_seconds,
    failures,
    problems_of,
    rough_duration,
)
from everwrite.server.tools.cmdline.node_api import call_node, node_option
from everwrite.server.tools.cmdline.options import Seconds, echo_line, output_option

__all__ = ["status"]

POLL_SECONDS: Final = 1.0
# A cluster serves despite these, so they must not stall a deployment that waits for it.
ADVISORY_CHECKS: Final = ("errors", "clients", "disk", "memory", "backup", "sharing", "takeover", "lost", "erasure")


@click.command()
@node_option
@output_option
@click.option(
    "--wait", type=Seconds(min=0), metavar="DURATION",
    help="Wait until there is no availability problem. Exit with status 1 if one outlasts this time, which may be 0.",
)  # fmt: skip
@click.option(
    "--ignore", type=click.Choice(list(OPTIONAL_CHECKS)), multiple=True,
    help="Do not count problems of this kind; can be repeated.",
)  # fmt: skip
@click.option("--strict", is_flag=True, help="Make --wait count every problem.")
@click.pass_context
def status(
    ctx: click.Context, address: str, output: str, wait: int | None, ignore: tuple[str, ...], strict: bool
) -> None:
    """Show every region and node of the cluster, and its problems."""
    tolerated = ignore if strict else (*ignore, *ADVISORY_CHECKS)
    found = _await_health(address, wait or 0, tolerated)
    found["problems"] = problems_of(found, ignore)
    if output == "json":
        click.echo(json.dumps(found, indent=2))
    else:
        _show(found)
    if not any("failover_problems" in node for node in found["nodes"]):
        echo_line(
            f"warning: {found['node']} runs an older release, which leaves out checks such as failover and damaged "
            "data: upgrade it",
            err=True,
        )
    ctx.exit(1 if wait is not None and problems_of(found, tolerated) else 0)


def _await_health(address: str, seconds: float, ignored: tuple[str, ...]) -> dict[str, Any]:
    """The first status without problems, or the last one within `seconds`. Reports progress on standard error."""
    deadline, shown = time.monotonic() + seconds, ""
    while True:
        last_try = time.monotonic() >= deadline
        try:
            found = call_node(address, "GET", "/v1/cluster")
            problems = problems_of(found, ignored)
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


def _show(found: Any) -> None:
    from everwrite.server.tools.labs.view import columns

    nodes = found["nodes"]
    regions = [("region", "state", "nodes ready", "RPO")]
    for region in found["regions"]:
        states = [_state(node) for node in nodes if node["region"] == region["region"]]
        drained = f", drained to {region['drained_to']}" if region["drained_to"] else ""
        rpo = "-" if region["rpo_seconds"] is None else f"{region['rpo_seconds']:.1f} s"
        regions.append((region["region"], region["state"] + drained, f"{states.count('ready')}/{len(states)}", rpo))
    header = ("node", "address", "state", "version", "uptime", "keys", "disk", "clients", "partitions", "leads")
    echo_line(f"cluster {found['cluster']}, as seen by {found['node']}")
    click.echo(f"\n{columns(regions)}\n\n{columns([header, *map(_node_row, nodes)])}\n")
    if rows := [_vitals_row(node["node"], node["vitals"], found["at_ms"]) for node in nodes if node.get("vitals")]:
        titles = ("node", "last scrub", "repairs", "disk free", "memory", "replies/s", "errors in the last minute")
        click.echo(columns([titles, *rows]))
        age = backup_age_seconds(found)
        click.echo(f"\nlast backup: {'none recorded' if age is None else f'{rough_duration(age)} ago'}\n")
    for rule in found["residency"]["rules"] if found.get("residency") else ():
        echo_line(f"residency {'holds' if found['residency']['hold'] else 'is pending'}: {rule}")
    if notice := found.get("upgrade", {}).get("notice"):
        echo_line(notice)
    for problem in found["problems"] or ["no problems"]:
        echo_line(problem)


def _state(node: Any) -> str:
    return "unreachable" if not node["reachable"] else "not ready" if node["reasons"] else "ready"


def _node_row(node: Any) -> tuple[str, ...]:
    from rich.filesize import decimal

    cells = (
        node["node"], node["address"] or None, _state(node), node["version"],
        None if node["uptime_seconds"] is None else rough_duration(node["uptime_seconds"]), node["keys"],
        None if node["disk_bytes"] is None else decimal(node["disk_bytes"]), node["clients"], node["partitions"],
        node["partitions_led"],
    )  # fmt: skip
    return tuple("-" if cell is None else str(cell) for cell in cells)


def _vitals_row(name: str, vitals: Any, at_ms: int) -> tuple[str, ...]:
    from rich.filesize import decimal

    def share(part: int | None, whole: int | None) -> str:
        return f"{decimal(part)} ({part / whole:.0%})" if part is not None and whole else "-"

    ratio, errors = failures(vitals)
    codes = ", ".join(f"{count:,} {code}" for code, count in errors.most_common(5))
    scrubbed_ms = vitals.get("scrubbed_at_ms")
    return (
        name,
        f"{rough_duration(max(0, at_ms - scrubbed_ms) / 1000)} ago" if scrubbed_ms else "-",
        str(vitals.get("repaired_files", "-")),
        share(vitals["disk_free_bytes"], vitals["disk_capacity_bytes"]),
        share(vitals["memory_bytes"], vitals["memory_limit_bytes"]),
        f"{vitals['replies'] / max(vitals['window_seconds'], 1):,.0f}",
        f"{ratio:.1%}: {codes}" if errors else "none",
    )

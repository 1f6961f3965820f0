"""`everwrite status`: all regions and nodes, as `GET /v1/cluster` reports them."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from typing import Any, Final

import click

from everwrite.errors import UnreachableError
from everwrite.server.cmdline.node_api import call_node, node_option
from everwrite.server.cmdline.options import Seconds, echo_line, output_option
from everwrite.util.quantities import plural

__all__ = ["status"]

POLL_SECONDS: Final = 1.0


@click.command()
@node_option
@output_option
@click.option(
    "--wait", type=Seconds(min=0), metavar="DURATION",
    help="Wait until there is no problem. Exit with status 1 if there still is one after this time, which may be 0.",
)  # fmt: skip
@click.pass_context
def status(ctx: click.Context, address: str, output: str, wait: int | None) -> None:
    """Show every region and node of the cluster, and its problems."""
    found = _await_health(address, wait or 0)
    if output == "json":
        click.echo(json.dumps(found, indent=2))
    else:
        _show(found)
    ctx.exit(1 if wait is not None and found["problems"] else 0)


def _await_health(address: str, seconds: float) -> dict[str, Any]:
    """The first status without `problems`, or the last one within `seconds`. Reports progress on standard error."""
    deadline, shown = time.monotonic() + seconds, ""
    while True:
        last_try = time.monotonic() >= deadline
        try:
            found = call_node(address, "GET", "/v1/cluster")
            problems = list(_problems(found))
            if last_try or not problems:
                return {**found, "problems": problems}
        except UnreachableError as error:
            if last_try:
                raise
            problems = [str(error)]
        if problems[0] != shown:
            shown = problems[0]
            echo_line(f"waiting: {shown}" + (f" (and {len(problems) - 1} more)" if problems[1:] else ""), err=True)
        time.sleep(POLL_SECONDS)


def _problems(found: Any) -> Iterator[str]:
    for node in found["nodes"]:
        if not node["reachable"]:
            yield f"node {node['node']} does not report: {node['error']}"
        elif node["reasons"]:
            yield f"node {node['node']} is not ready: {'; '.join(node['reasons'])}"
    for region in found["regions"]:
        name, ring = region["region"], region["ring"]
        if region["state"] != "healthy":
            yield ": ".join(filter(None, [f"region {name} is {region['state']}", "; ".join(region["reasons"])]))
        if ring and ring["partitions_without_leader"]:
            yield f"region {name} has no leader for {plural(ring['partitions_without_leader'], 'partition')}"
        if ring and ring["change"]:
            yield f"region {name} is rebalancing: {plural(ring['change']['partitions_left'], 'partition')} left"
    reporting = {node["region"] for node in found["nodes"] if node["reachable"]}
    for link in found["links"]:
        if not link["connected"] and {link["from"], link["to"]} <= reporting:
            yield f"replication from {link['from']} to {link['to']} is interrupted"


def _show(found: Any) -> None:
    from everwrite.server.labs.view import columns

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
    for problem in found["problems"] or ["no problems"]:
        echo_line(problem)


def _state(node: Any) -> str:
    return "unreachable" if not node["reachable"] else "not ready" if node["reasons"] else "ready"


def _node_row(node: Any) -> tuple[str, ...]:
    from rich.filesize import decimal

    cells = (
        node["node"], node["address"] or None, _state(node), node["version"],
        None if node["uptime_seconds"] is None else _uptime(int(node["uptime_seconds"])), node["keys"],
        None if node["disk_bytes"] is None else decimal(node["disk_bytes"]), node["clients"], node["partitions"],
        node["partitions_led"],
    )  # fmt: skip
    return tuple("-" if cell is None else str(cell) for cell in cells)


def _uptime(seconds: int) -> str:
    for unit, length in (("d", 86400), ("h", 3600), ("min", 60)):
        if seconds >= 2 * length:
            return f"{seconds // length} {unit}"
    return f"{seconds} s"

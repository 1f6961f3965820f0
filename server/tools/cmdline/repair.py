"""`everwrite repair`: have a node compare what it holds with all others that hold it, and mend what differs."""

from __future__ import annotations

import json
import time
from typing import Any

import click

from everwrite.server.tools.cmdline.node_api import call_node, node_option
from everwrite.server.tools.cmdline.options import output_option
from everwrite.util.quantities import plural
from everwrite.util.terminal import escape

__all__ = ["repair"]

LOOK_SECONDS = 0.2


@click.command()
@node_option
@click.option("--dry-run", is_flag=True, help="Only report the differences.")
@click.option("--thorough", is_flag=True, help="Also compare tombstones, which reads every key.")
@output_option
def repair(address: str, output: str, dry_run: bool, thorough: bool) -> None:
    """Run anti-entropy on a node now.

    Compares its data with all other replicas, and repairs the differences. Nodes also do this every few minutes.
    Concurrent writes may count as differences, so a few keys in a dry run are normal. In a sharded region, run it on
    each node.
    """
    found = call_node(address, "POST", "/v1/repair", json.dumps({"dry_run": dry_run, "thorough": thorough}).encode())
    shown = None
    while found["state"] == "running":
        left = sum(node["partitions_left"] for node in found["nodes"].values())
        if left != shown:
            click.echo(f"{plural(left, 'partition comparison')} left", err=True)
            shown = left
        time.sleep(LOOK_SECONDS)
        found = call_node(address, "GET", "/v1/repair")
    click.echo(json.dumps(found, indent=2) if output == "json" else _text(found))


def _text(found: Any) -> str:
    from everwrite.server.tools.labs.view import columns

    rows = [("node", "partitions", "keys that differed", "only here", "only there", "taken", "given")]
    notes = []
    for name, node in found["nodes"].items():
        figures = ("partitions", "keys_differed", "only_here", "only_there", "taken", "given")
        rows.append((name, *(str(node[figure]) for figure in figures)))
        if node["examples"]:
            notes.append(f"differed from {name}: {', '.join(node['examples'])}")
        notes += [f"why {name} may differ: {why}" for why in node.get("why", ())]
        if node["partitions_left"]:
            notes.append(
                f"{name} is unreachable: "
                f"{plural(node['partitions_left'], 'partition was', 'partitions were')} not compared with it"
            )
    notes += [
        f"no node of region {region} is connected with this one: ask another node, too"
        for region in found["regions_left_out"]
    ]
    if found["equal"]:
        notes.append("nothing differed")
    elif found["dry_run"]:
        notes.append("nothing was changed")
    return "\n".join([columns(rows), *map(escape, notes)])

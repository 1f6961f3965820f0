"""`everwrite repair`: have a node compare what it holds with all others that hold it, and mend what differs."""

import json
from typing import Any

import click

from everwrite.errors import CorruptionError, ServerError
from everwrite.server.tools.cmdline.support.node_api import call_node, local_node_option, poll_task
from everwrite.server.tools.cmdline.support.options import output_option
from everwrite.util.quantities import plural
from everwrite.util.terminal import columns, escape

__all__ = ["check_undamaged", "repair", "run_repair"]


@click.command()
@local_node_option
@click.option("--dry-run", is_flag=True, help="Only report the differences.")
@click.option("--thorough", is_flag=True, help="Also verify all files and compare tombstones.")
@output_option
def repair(address: str, output: str, dry_run: bool, thorough: bool) -> None:
    """Run anti-entropy on a node now.

    Compares its data with all other replicas, and repairs the differences. Nodes also do this every few minutes.
    Concurrent writes may count as differences, so a few keys in a dry run are normal. In a sharded region, run it on
    each node.

    Damaged files are repaired first, also in a dry run. Exits with an error if damage remains.
    """
    found = run_repair(address, dry_run=dry_run, thorough=thorough)
    click.echo(json.dumps(found, indent=2) if output == "json" else _text(found))
    check_undamaged(found)


def check_undamaged(found: Any) -> None:
    """Raise `CorruptionError` if the result of a repair names damage that is left."""
    if damage := found.get("damage"):
        raise CorruptionError(f"the node has damaged data: {'; '.join(damage)}")


def run_repair(address: str, *, dry_run: bool, thorough: bool) -> Any:
    """Start a repair at the node with this HTTP address, show its progress, and return its result."""
    found = call_node(address, "POST", "/v1/repair", {"dry_run": dry_run, "thorough": thorough})
    number, shown = found["number"], None
    while found["state"] == "running":
        left = sum(node["partitions_left"] for node in found["nodes"].values())
        if left and left != shown:
            click.echo(f"{plural(left, 'partition comparison')} left", err=True)
            shown = left
        found = poll_task(address, "/v1/repair", found)
        if found["number"] != number:
            raise ServerError(f"{address} was restarted, or has started another repair: repeat the command")
    return found


def _text(found: Any) -> str:
    rows: list[tuple[str, ...]]
    rows = [("node", "partitions", "keys that differed", "only here", "only there", "taken", "given")]
    notes = [f"repaired {plural(count, 'damaged file')}"] if (count := found.get("repaired_files")) else []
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

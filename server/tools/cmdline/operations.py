"""`everwrite operations`: list and cancel long operations."""

import json

import click

from everwrite.server.tools.cmdline.support.node_api import call_node, node_option
from everwrite.server.tools.cmdline.support.options import echo_json, echo_line, output_option

__all__ = ["operations"]


@click.command()
@click.option("--cancel", metavar="ID", help="Return to the state before this operation; a transfer only stops.")
@node_option
@output_option
def operations(cancel: str | None, address: str, output: str) -> None:
    """List or cancel unfinished long operations.

    These are changes of residency, scopes and rings, erasures, takeovers, home moves, fences, drains, pins, imports,
    exports and restores. Each is shown with its progress, and the nodes that it waits for.
    """
    if cancel is not None:
        found = call_node(address, "POST", "/v1/operations/cancel", {"id": cancel})
        echo_line(json.dumps(found) if output == "json" else f"cancelled {found['id']} ({found['subject']})")
        return
    found = call_node(address, "GET", "/v1/operations")
    if output == "json":
        echo_json(found)
        return
    for each in found["operations"]:
        echo_line(f"{each['id']} ({each['subject']}): {each['phase']}, {each['done']} of {each['total']} done")
        for node, doing in each["waiting_for"].items():
            echo_line(f"  waits for {node}: {doing}")
        undo = f"`everwrite operations --cancel {each['id']}` cancels it"
        echo_line(f"  cannot be cancelled: {each['final']}" if each["final"] else f"  {undo}")
    if not found["operations"]:
        echo_line("no operation is running")
    if found["missing"]:
        echo_line(f"no report from {', '.join(found['missing'])}")

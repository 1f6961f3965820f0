"""`everwrite upgrade`: show the cluster version, and finalize an upgrade."""

import sys
from typing import Any

import click

from everwrite.server.tools.cmdline.support.node_api import call_node, node_option
from everwrite.server.tools.cmdline.support.options import echo_json, echo_line, output_option
from everwrite.util.terminal import columns

__all__ = ["upgrade"]


@click.group()
def upgrade() -> None:
    """Show or finalize an upgrade to a new release."""


@upgrade.command()
@node_option
@output_option
def status(address: str, output: str) -> None:
    """Show the cluster version, and the release of each node."""
    _show(call_node(address, "GET", "/v1/upgrade"), output)


@upgrade.command()
@node_option
@output_option
@click.option("--yes", is_flag=True, help="Do not ask for confirmation on a terminal.")
def finalize(address: str, output: str, yes: bool) -> None:
    """Make an upgrade final.

    Every node must be running the new release. Afterwards none can return to the previous one.
    """
    found = call_node(address, "GET", "/v1/upgrade")
    if not (found["finalized"] or found["obstacles"]):
        echo_line(
            "No node will be able to return to an earlier release. With several regions, locks, pops and scripts begin "
            'to run at one home, unless the nodes have `ordering = "local"`.',
            err=output == "json",
        )
        if not yes and sys.stdin.isatty():
            click.confirm("Finalize the upgrade?", abort=True, err=True)
    _show(call_node(address, "POST", "/v1/upgrade/finalize"), output)


def _show(found: Any, output: str) -> None:
    if output == "json":
        echo_json(found)
        return
    rows = [(each["node"], each["release"] or "-", each["cluster_version"] or "-") for each in found["nodes"]]
    click.echo(columns([("node", "release", "cluster version"), *rows]) + "\n")
    echo_line(found["notice"] or f"the cluster is finalized at version {found['cluster_version']}")
    for obstacle in found["obstacles"]:
        echo_line(obstacle)

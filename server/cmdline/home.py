"""`everwrite home`: see in which regions buckets are written, and move one."""

from __future__ import annotations

import json
from typing import Any

import click

from everwrite.server.cmdline.node_api import call_node, node_option
from everwrite.server.cmdline.options import output_option, shown_time

__all__ = ["home"]


@click.group()
def home() -> None:
    """See in which region the keys of a bucket are written, and move that."""


@home.command("list")
@node_option
@output_option
def show(address: str, output: str) -> None:
    """Show the buckets that have a home region."""
    _tell(call_node(address, "GET", "/v1/homes"), output)


@home.command()
@click.argument("prefix")
@click.argument("region")
@node_option
@output_option
@click.option("--force", is_flag=True, help="Without nodes that can't be reached: these may still take writes.")
def move(prefix: str, region: str, address: str, output: str, force: bool) -> None:
    """Have the keys that begin with PREFIX written in REGION from now on.

    No write is lost, and none is refused as long as it may wait: writes wait until the new home has all that the
    old one has written. Every node of every region has to hear of it.
    """
    _tell(_move(address, prefix, region, force=force), output)


@home.command()
@click.argument("prefix")
@node_option
@output_option
@click.option("--force", is_flag=True, help="Without nodes that can't be reached.")
def clear(prefix: str, address: str, output: str, force: bool) -> None:
    """Let every region write the keys that begin with PREFIX."""
    _tell(_move(address, prefix, None, force=force), output)


def _move(address: str, prefix: str, region: str | None, *, force: bool) -> Any:
    body = json.dumps({"prefix": prefix, "region": region, "force": force}).encode()
    return call_node(address, "POST", "/v1/homes", body)


def _tell(homes: Any, output: str) -> None:
    from everwrite.server.labs.view import columns

    if output == "json":
        click.echo(json.dumps(homes, indent=2))
        return
    rows = [("prefix", "home", "since")]
    for each in homes:
        since = "configured" if each["moved_ms"] is None else shown_time(each["moved_ms"])
        since = "not finished: move it again" if each["moving"] else since
        rows.append((each["prefix"], each["region"] or "any region", since))
    click.echo(columns(rows))

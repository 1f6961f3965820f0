"""`everwrite share`: how many of its clients a node gets, while its operator wants it to have fewer."""

import click

from everwrite.server.tools.cmdline.support.node_api import call_node, local_node_option

__all__ = ["share"]


@click.command()
@click.argument("percent", type=click.IntRange(0, 100), required=False)
@local_node_option
def share(percent: int | None, address: str) -> None:
    """Show or set a node's HAProxy weight, in PERCENT.

    At 0 the node gets no new clients and keeps its connected ones, which drains it before a stop. A restart resets the
    weight.
    """
    method, body = ("GET", None) if percent is None else ("POST", {"share": percent / 100})
    click.echo(f"{call_node(address, method, '/v1/share', body)['share'] * 100:.0f}%")

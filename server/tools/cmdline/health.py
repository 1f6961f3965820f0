"""`everwrite health`: how the regions are, and why."""

from __future__ import annotations

import json
import time
from typing import Any

import click

from everwrite.server.tools.cmdline.status import EVENTS_SHOWN, event_line
from everwrite.server.tools.cmdline.support.node_api import call_node, node_option
from everwrite.server.tools.cmdline.support.options import echo_line, output_option

__all__ = ["health"]

WATCH_SECONDS = 0.5


@click.command(hidden=True)
@node_option
@output_option
@click.option("--watch", is_flag=True, help="Keep running, and print each change.")
def health(address: str, output: str, watch: bool) -> None:
    """Show the health of the regions, as a node sees it."""
    found = call_node(address, "GET", "/v1/health")
    if output == "json" and not watch:
        click.echo(json.dumps(found, indent=2))
        return
    if output == "text":
        _tell(found["regions"])
    events = found["events"]
    for event in events[-EVENTS_SHOWN:]:
        _tell_event(event, output)
    while watch:
        time.sleep(WATCH_SECONDS)
        known = {json.dumps(event) for event in events}
        events = call_node(address, "GET", "/v1/health")["events"]
        for event in events:
            if json.dumps(event) not in known:
                _tell_event(event, output)


def _tell(regions: list[Any]) -> None:
    from everwrite.server.tools.labs.view import columns

    rows = [("region", "state", "for", "why")]
    rows += [(each["region"], each["state"], f"{each['seconds']:.0f} s", _why(each)) for each in regions]
    click.echo(columns(rows))


def _why(region: Any) -> str:
    """Why it is as it is, and why it gets no clients though it may be well."""
    drained = [f"drained to {region['drained_to']}, and gets no new clients"] if region["drained_to"] else []
    return "; ".join(drained + region["reasons"])


def _tell_event(event: Any, output: str) -> None:
    if output == "json":
        click.echo(json.dumps(event))
    else:
        echo_line(event_line(event))

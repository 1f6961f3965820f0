"""`everwrite ownership`: who writes each database and bucket, as `GET /v1/ownership` reports it."""

from __future__ import annotations

import json
from typing import Any

import click

from everwrite.server.tools.cmdline.node_api import await_order, node_option
from everwrite.server.tools.cmdline.options import output_option

__all__ = ["ownership"]


@click.command()
@node_option
@output_option
@click.option("--exact", is_flag=True, help="Scan all keys, instead of 10,000 for each row and node.")
def ownership(address: str, output: str, exact: bool) -> None:
    """Show the scope and owner of each database and bucket.

    Each row also has its conflict policy, its size in the node's region, its limit, and the number of keys for which
    `everwrite database unreplicated` has writes. A count that ends in + is a lower bound.
    """
    from everwrite.server.tools.labs.view import columns

    rows = await_order(address, "GET", "/v1/ownership" + "?exact=true" * exact)
    titles = "name", "scope", "owner", "failover", "policy", "keys", "size", "limit", "unreplicated", "stored in"
    click.echo(json.dumps(rows, indent=2) if output == "json" else columns([titles, *map(_cells, rows)]))


def _cells(row: Any) -> tuple[str, ...]:
    from rich.filesize import decimal

    more = "" if row["complete"] else "+"
    return (
        (row["prefix"] or f"database {row['database']}") + (f" of {row['region']}" if row["region"] else ""),
        row["scope"],
        (row["owner"] or "all") + ", moving" * row["moving"],
        row["failover"] or "-",
        row["policy"],
        f"{row['keys']:,}{more}",
        decimal(row["bytes"]) + more,
        f"{decimal(row['limit_bytes'])}, {row['eviction']}" if row["limit_bytes"] else "-",
        f"{row['unreplicated_keys']:,}" + (f", awaiting {', '.join(row['fenced'])}" if row["fenced"] else ""),
        "all" if row.get("stored_in") is None else ", ".join(row["stored_in"]) or "none",
    )

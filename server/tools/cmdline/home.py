"""`everwrite home`: set and move the home regions of buckets and databases."""

import click

from everwrite.crdt.database_keys import DATABASES
from everwrite.server.tools.cmdline.support.node_api import call_node, node_option
from everwrite.server.tools.cmdline.support.options import echo_table, output_option, shown_time
from everwrite.server.tools.cmdline.support.plans import (
    dry_run_option,
    review,
    yes_option,
)

__all__ = ["home"]

_database_option = click.option("--database", is_flag=True, help="PREFIX is the number of a Redis database.")
_ordered_option = click.option(
    "--ordered", is_flag=True, help="Only the home of ordered commands. PREFIX is the number of a database, or `all`."
)


@click.group()
def home() -> None:
    """Set and move the home regions of buckets and databases."""


@home.command()
@click.argument("prefix")
@click.argument("region")
@node_option
@output_option
@_database_option
@_ordered_option
@click.option("--force", is_flag=True, help="Skip unreachable nodes, which may still accept writes.")
@click.option(
    "--seal/--merge",
    default=None,
    help="With --force: set the old home's unreplicated writes aside (the default), or merge them when they arrive.",
)
@click.option(
    "--failover",
    type=click.Choice(["manual", "automatic"]),
    help="Whether a majority of the regions elects another home when this one fails. Default: automatic from three "
    "regions, or two and a witness, unless you have chosen manual before.",
)
@dry_run_option
@yes_option
def move(
    prefix: str,
    region: str,
    address: str,
    output: str,
    *,
    database: bool,
    ordered: bool,
    force: bool,
    seal: bool | None,
    failover: str | None,
    dry_run: bool,
    yes: bool,
) -> None:
    """Make REGION the home of the keys with PREFIX.

    No write is lost: writes wait, up to their deadline, until the new home has all writes of the old one. Every node of
    every region must acknowledge the move. A home that was moved with --ordered no longer follows the use.
    """
    if ordered:
        if seal or dry_run:
            raise click.UsageError("--ordered takes neither --seal nor --dry-run: late writes of its old home merge")
        _move_ordered(address, prefix, {"region": region, "force": force, "failover": failover}, output)
        return
    fields = _keys(prefix, database=database) | ({"failover": failover} if failover else {})
    fields |= {} if seal is None else {"seal": seal}
    _move(address, fields | {"region": region, "force": force}, output, dry_run=dry_run, yes=yes)


@home.command()
@click.argument("prefix")
@node_option
@output_option
@_database_option
@_ordered_option
@click.option("--force", is_flag=True, help="Skip unreachable nodes.")
@dry_run_option
def clear(prefix: str, address: str, output: str, database: bool, ordered: bool, force: bool, dry_run: bool) -> None:
    """Let every region write the keys with PREFIX.

    With --ordered, let the home of ordered commands follow the use again.
    """
    if ordered and dry_run:
        raise click.UsageError("--ordered takes no --dry-run")
    if ordered:
        _move_ordered(address, prefix, {"force": force}, output)
    else:
        _move(address, _keys(prefix, database=database) | {"region": None, "force": force}, output, dry_run=dry_run)


def _move_ordered(address: str, database: str, body: dict[str, object], output: str) -> None:
    if database not in ("all", *map(str, range(DATABASES))):
        raise click.UsageError(f"--ordered takes `all` or a number from 0 to {DATABASES - 1}, not {database!r}")
    body |= {} if database == "all" else {"database": int(database)}
    homes = call_node(address, "POST", "/v1/homes/ordered", body)
    rows = [(x["name"], x["region"], "pinned" if x["pinned"] else "follows the use", x["failover"]) for x in homes]
    titles = "commands", "home", "placement", "failover"
    echo_table(output, homes, [titles, *rows])


def _keys(prefix: str, *, database: bool) -> dict[str, object]:
    if not database:
        return {"prefix": prefix}
    if prefix not in map(str, range(1, DATABASES)):
        raise click.UsageError(f"--database takes a number from 1 to {DATABASES - 1}, not {prefix!r}")
    return {"database": int(prefix)}


def _move(address: str, body: dict[str, object], output: str, *, dry_run: bool, yes: bool = False) -> None:
    review(address, {"homes": [body]}, output, dry_run=dry_run, yes=yes)
    homes = call_node(address, "POST", "/v1/homes", body)
    rows = [("prefix", "home", "since", "failover")]
    for each in homes:
        since = "configured" if each["moved_ms"] is None else shown_time(each["moved_ms"])
        since = "not finished: move it again" if each["moving"] else since
        since += ", being sealed: writes wait" if each.get("sealing") else ""
        name = f"database {each['database']}" if each.get("database") else each["prefix"]
        rows.append((name, each["region"] or "any region", since, each.get("failover", "manual")))
    echo_table(output, homes, rows)

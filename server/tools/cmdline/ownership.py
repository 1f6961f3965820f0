"""`everwrite ownership`: who writes each database and bucket, as `GET /v1/ownership` reports it."""

from collections.abc import Iterator
from typing import Any, Final

import click

from everwrite.errors import AuthenticationError, EverwriteError, ServerError
from everwrite.server.common.planning.ownership_groups import grouped
from everwrite.server.tools.cmdline.support.node_api import await_order, node_option
from everwrite.server.tools.cmdline.support.options import echo_json, echo_line, output_option, shown_time
from everwrite.server.tools.cmdline.support.unreplicated import instance_name
from everwrite.util.terminal import columns

__all__ = ["ownership"]

PREFIXES_PER_LINE: Final = 4


@click.command()
@node_option
@output_option
@click.option("--exact", is_flag=True, help="Scan all keys, instead of 10,000 for each row and node.")
def ownership(address: str, output: str, exact: bool) -> None:
    """Show the scope and home of each database and bucket.

    The home is the region that executes the writes. Buckets with the same rule share a row. Each row also has its
    conflict policy, its size in the node's region, its limit, and the number of keys with writes that were set aside.
    A count that ends in + is a lower bound. Notes below the table show moves, takeovers and resolvers.
    """
    errors: list[EverwriteError] = []

    def fetch(path: str) -> Any:
        # The sizes need a quorum and an administrator's rights. The rest is shown without them.
        try:
            return await_order(address, "GET", path)
        except (ServerError, AuthenticationError) as error:
            errors.append(error)
            return []

    rows = fetch("/v1/ownership" + "?exact=true" * exact)
    homes, instances, buckets = map(fetch, ("/v1/homes", "/v1/databases", "/v1/buckets"))
    if output == "json":
        if rows or not errors:
            echo_json([_with_details(row, homes, instances, buckets) for row in rows])
    else:
        titles = "name", "scope", "home", "failover", "policy", "keys", "size", "limit", "unreplicated", "stored in"
        if rows or not errors:
            click.echo(columns([titles, *(line for row in grouped(rows) for line in _lines(row))]))
        for line in _details(homes, instances, buckets, brief=bool(rows)):
            echo_line(f"note: {line}")
    if errors:
        raise errors[0]


def _with_details(row: Any, homes: Any, instances: Any, buckets: Any) -> Any:
    """A row with its entries of /v1/homes and /v1/databases, and its resolver."""
    prefix, number = row["prefix"], row["database"]
    home = (each for each in homes if (each["prefix"] == prefix if prefix else each.get("database") == (number or -1)))
    instance = (each for each in instances if (each["database"], each["region"]) == (number or 0, row["region"]))
    covering = [each for each in buckets if (prefix or "").startswith(each["prefix"])]
    return row | {
        "home": next(home, None),
        "instance": next(instance, None),
        "resolver": max(covering, key=lambda each: len(each["prefix"]))["resolver"] if covering else None,
    }


def _details(homes: Any, instances: Any, buckets: Any, *, brief: bool) -> Iterator[str]:
    """What the table has no column for. Unless `brief`, also the policies and homes that it would have shown."""
    for each in homes:
        name = f"database {each['database']}:" if each.get("database") else f"bucket {each['prefix']}"
        home = f"home {each['region']}, {each.get('failover', 'manual')} failover" if each["region"] else "no home"
        since = "as configured" if each["moved_ms"] is None else f"since {shown_time(each['moved_ms'])}"
        since = "the move is not finished: move it again" if each["moving"] else since
        yield f"{name} {home}, {since}" + "; writes wait until the move ends" * bool(each.get("sealing"))
    for each in instances:
        facts = []
        if each["region"] and (each["served_by"] != each["region"] or not brief):
            facts.append(f"home {each['served_by']}, as database {each['served_as']}")
        facts += ["moving: writes wait"] * each["moving"]
        facts += [f"writes of {late['written_by']} set aside at {shown_time(late['at_ms'])}" for late in each["sealed"]]
        if facts:
            yield f"{instance_name(each)}: {'; '.join(facts)}"
    for each in buckets:
        if each["resolver"] or not brief:
            yield f"bucket {each['prefix']} policy {each['policy']}" + f", resolver {each['resolver']}" * bool(
                each["resolver"]
            )


def _lines(row: Any) -> Iterator[tuple[str, ...]]:
    """A row's cells. Its prefixes go on in further lines."""
    database = "regional prefixes in " * bool(row.get("partial")) + f"database {row['database']}"
    names = [*(row["prefixes"] or [database])]
    names[-1] += f" of {row['region']}" if row["region"] else ""
    cells = _cells(row)
    for at in range(0, len(names), PREFIXES_PER_LINE):
        name = ", ".join(names[at : at + PREFIXES_PER_LINE]) + "," * (at + PREFIXES_PER_LINE < len(names))
        yield (f"  {name}", *[""] * len(cells)) if at else (name, *cells)


def _cells(row: Any) -> tuple[str, ...]:
    from rich.filesize import decimal

    more = "" if row["complete"] else "+"
    return (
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

"""Reads the missed, void and set-aside writes that a running cluster knows, for `conflicts list --unreplicated`."""

import json
from collections.abc import Iterator
from typing import Any, Final
from urllib.parse import urlencode

import click

from everwrite.server.tools.cmdline.support.lost_writes import Listing, LostWrite, bytes_of, name_of, quoted
from everwrite.server.tools.cmdline.support.node_api import await_order, call_node
from everwrite.server.tools.cmdline.support.options import echo_line, shown_time
from everwrite.util.quantities import plural

__all__ = ["VOID_RULES", "instance_name", "show_unreplicated"]

VOID_RULES: Final = ("lost", "doubtful", "rollback", "override")
MISSED_SHOWN: Final = 20  # of an outage, as text
VOID_SHOWN: Final = 1000  # of a rule


def show_unreplicated(address: str, output: str, *, region: str | None, prefix: str | None) -> None:
    """Print the outages that a node has seen, the void writes in its journal, and every database's set-aside writes."""
    listing, away = Listing(output, (prefix or "").encode()), set[str]()
    filters = {"region": region, "prefix": prefix}
    for outage in call_node(address, "GET", "/v1/regions/missed"):
        if region in (None, outage["region"]):
            _show_outage(listing, outage)
    for rule in VOID_RULES:
        query = {"rule": rule, "limit": VOID_SHOWN} | {name: each for name, each in filters.items() if each}
        _show_void(listing, rule, call_node(address, "GET", f"/v1/conflicts?{urlencode(query)}"))
    for instance in await_order(address, "GET", "/v1/databases"):
        number, of = instance["database"], instance["region"]
        writers = sorted({each["written_by"] for each in instance["sealed"] if region in (None, each["written_by"])})
        if not writers:
            continue
        discard = f"`everwrite database discard {number} {of or ''}".rstrip() + "`"
        listing.heading(f"{instance_name(instance)}: set aside from {', '.join(writers)}, until {discard}", number)
        for write in _set_aside(address, number, of, away):
            if write["written_by"] in writers:
                _show_set_aside(listing, {"instance": of, **write})
    more = f"; more may arrive from {', '.join(sorted(away))}" if away else ""
    echo_line(f"{plural(listing.counts['set_aside'], 'key')} with writes that were set aside{more}", err=True)


def _show_outage(listing: Listing, found: Any) -> None:
    """Print an entry of /v1/regions/missed."""
    name, count, bound = found["region"], found["writes"], "" if found["exact"] else "at least "
    writes_have = bound + plural(count, "unreplicated write has", "unreplicated writes have")
    state = {
        "away": "its unreplicated writes will be known when it recovers",
        "arriving": f"{writes_have} arrived so far, and more may follow",
        "complete": f"{writes_have} now arrived" if count or bound else "all writes were replicated",
        "given up": f"it was expelled; {bound}{plural(count, 'write')} had arrived late",
    }[found["state"]]
    listing.heading(f"{name} failed at {shown_time(found['ended_ms'])}: {state}")
    writes, shown = found.pop("keys"), 0
    if listing.is_json:
        click.echo(json.dumps({"kind": "outage", **found}))
    for each in writes:
        if shown == MISSED_SHOWN and not listing.is_json:
            listing.note(f"  ... --output json shows {len(writes)} of the {bound}{count} writes")
            break
        summary = f"written by {each['node']} at {shown_time(each['at_ms'])}"
        shown += listing.add(LostWrite("missed", *_name_of(each["key"]), None, name, each["at_ms"], summary, each))


def _show_void(listing: Listing, rule: str, entries: Any) -> None:
    """Print the entries of /v1/conflicts that have one of the `VOID_RULES`."""
    if entries:
        listing.heading(f"discarded after a change of leader ({rule}), until `everwrite conflicts restore ID`")
    for each in entries:
        region, at_ms = each["loser"]["region"], each["loser"]["at_ms"]
        summary = f"written at {shown_time(at_ms)}, ID {each['id']}"
        details = {name: each[name] for name in ("id", "rule")}
        listing.add(LostWrite("void", each["database"], each["name"], each["type"], region, at_ms, summary, details))
    if len(entries) == VOID_SHOWN:
        echo_line(f"`everwrite conflicts list --rule {rule} --until MS` shows older entries", err=True)


def _name_of(shown: Any) -> tuple[int, Any]:
    """`name_of` a stored key that a node has shown, perhaps only by its length."""
    return (0, shown) if (stored := bytes_of(shown)) is None else name_of(stored)


def instance_name(instance: Any) -> str:
    """The name of an entry of /v1/databases."""
    if instance["region"]:
        return f"database {instance['database']} of {instance['region']}"
    return f"database {instance['database']}" if instance["database"] else "buckets"


def _set_aside(address: str, number: int, region: str | None, away: set[str]) -> Iterator[Any]:
    """Yield the writes page by page, then add to `away` the regions that may have more."""
    query: dict[str, Any] = {"database": number, "cursor": ""} | ({"region": region} if region else {})
    while query["cursor"] is not None:
        page = await_order(address, "GET", f"/v1/databases/unreplicated?{urlencode(query)}")
        query["cursor"] = page["cursor"]
        yield from page["writes"]
    away.update(page["unreachable"])


def _show_set_aside(listing: Listing, found: Any) -> None:
    """Print an entry of /v1/databases/unreplicated."""
    written, removed = (
        " ".join("=".join(map(quoted, element.values())) for element in found.get(name) or ())
        for name in ("elements", "removed")
    )
    summary = "; ".join(filter(None, (written, removed and f"removed {removed}"))) or "only removals"
    write = LostWrite(
        "set_aside", found["database"], found["key"], found["type"], found["written_by"], found["at_ms"], summary, found
    )
    applied = [quoted(each["key"]) + listing.where(each["database"]) for each in found["applied_keys"]]
    if listing.add(write) and applied:
        listing.note(f"    its transactions did take effect on {', '.join(applied)}")

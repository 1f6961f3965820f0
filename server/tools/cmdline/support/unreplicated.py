"""The writes that a failed region had not replicated: those that were set aside, and those that merged late."""

from __future__ import annotations

import base64
import json
from collections.abc import Iterator
from typing import Any, Final
from urllib.parse import urlencode

import click

from everwrite.server.tools.cmdline.support.node_api import await_order, call_node
from everwrite.server.tools.cmdline.support.options import echo_line, shown_time
from everwrite.util.quantities import plural

__all__ = ["instance_name", "show_unreplicated"]

KEYS_SHOWN: Final = 20


def show_unreplicated(address: str, output: str, *, region: str | None, prefix: str | None) -> None:
    """Print the outages that a node has seen, then the set-aside writes of every database; as JSON, one per line."""
    start = (prefix or "").encode()
    outages = [each for each in call_node(address, "GET", "/v1/regions/missed") if region in (None, each["region"])]
    for outage in outages:
        outage["keys"] = [each for each in outage["keys"] if _has_prefix(each["key"], start)]
        if output == "json":
            click.echo(json.dumps({"kind": "outage", **outage}))
        else:
            _show_outage(outage)
    count, away = 0, set[str]()
    for instance in await_order(address, "GET", "/v1/databases"):
        number, of = instance["database"], instance["region"]
        writers = sorted({each["written_by"] for each in instance["sealed"] if region in (None, each["written_by"])})
        if not writers:
            continue
        if output != "json":
            discard = f"`everwrite database discard {number} {of or ''}".rstrip() + "`"
            echo_line(f"{instance_name(instance)}: set aside from {', '.join(writers)}, until {discard}")
        for write in _set_aside(address, number, of, away):
            if write["written_by"] in writers and _has_prefix(write["key"], start):
                count += 1
                _show_write({"kind": "set_aside", "instance": of, **write}, number, output)
    more = f"; more may arrive from {', '.join(sorted(away))}" if away else ""
    echo_line(f"{plural(count, 'key')} with writes that were set aside{more}", err=True)


def _show_outage(found: Any) -> None:
    """Print an entry of /v1/regions/missed."""
    name, count, bound = found["region"], found["writes"], "" if found["exact"] else "at least "
    writes_have = bound + plural(count, "unreplicated write has", "unreplicated writes have")
    ended = f"{name} failed at {shown_time(found['ended_ms'])}"
    state = {
        "away": "its unreplicated writes will be known when it recovers",
        "arriving": f"{writes_have} arrived so far, and more may follow",
        "complete": f"{writes_have} now arrived" if count or bound else "all writes were replicated",
        "given up": f"it was expelled; {bound}{plural(count, 'write')} had arrived late",
    }[found["state"]]
    echo_line(f"{ended}: {state}")
    for each in found["keys"][:KEYS_SHOWN]:
        key = each["key"].get("text", each["key"])
        echo_line(f"  {shown_time(each['at_ms'])} {each['node']} {key}")
    if found["writes"] > KEYS_SHOWN:
        echo_line(f"  ... {found['writes'] - KEYS_SHOWN} more, of which --output json shows some")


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


def _show_write(write: Any, number: int, output: str) -> None:
    if output == "json":
        click.echo(json.dumps(write))
        return
    written, removed = (
        " ".join("=".join(map(_text, element.values())) for element in write.get(name) or ())
        for name in ("elements", "removed")
    )
    values = "; ".join(filter(None, (written, removed and f"removed {removed}"))) or "only removals"
    echo_line(f"  {_text(write['key'])} ({write['type']}{_where(write, number)}): {values}")
    if applied := [_text(key["key"]) + _where(key, number) for key in write.get("applied_keys", ())]:
        echo_line(f"    its transactions did take effect on {', '.join(applied)}")


def _has_prefix(key: Any, prefix: bytes) -> bool:
    if "text" in key:
        return bool(key["text"].encode().startswith(prefix))
    # A key that is too long to be shown may match.
    return "base64" not in key or base64.b64decode(key["base64"]).startswith(prefix)


def _where(key: Any, number: int) -> str:
    return f" in database {key['database']}" if key.get("database", number) != number else ""


def _text(shown: Any) -> str:
    return json.dumps(shown["text"], ensure_ascii=False) if "text" in shown else f"base64:{shown['base64']}"

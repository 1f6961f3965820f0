"""`everwrite erase` and `everwrite erasures`."""

import json
import os
import time
from typing import Any, Final
from urllib.parse import quote

import click

from everwrite.errors import DeadlineError, EverwriteError
from everwrite.server.tools.cmdline.support.node_api import call_node, node_option, node_session
from everwrite.server.tools.cmdline.support.options import Seconds, echo_line, echo_table, output_option, shown_time
from everwrite.server.tools.cmdline.support.plans import (
    confirm,
    yes_option,
)
from everwrite.server.tools.cmdline.support.progress import ProgressLine
from everwrite.util.quantities import plural

__all__ = ["erase", "erasures"]

COUNT_SECONDS: Final = 600
POLL_SECONDS: Final = 0.2
NAMES_BYTES_MAX: Final = 60_000

_wait_option = click.option(
    "--wait", type=Seconds(0), default="2m", show_default=True, metavar="DURATION",
    help="How long to wait for all nodes. They go on afterwards.",
)  # fmt: skip


@click.command()
@click.argument("keys", metavar="[KEY]...", nargs=-1)
@click.option("--prefix", "prefixes", multiple=True, help="Erase all keys that begin with this text; not a pattern.")
@click.option(
    "--database", "databases", type=click.IntRange(0, 15), multiple=True,
    help="Only in this Redis database; can be repeated.  [default: all]",
)  # fmt: skip
@click.option("--dry-run", is_flag=True, help="Only list the matching keys, and count them on each node.")
@click.option("--literal", is_flag=True, help="A * at the end of a key or the prefix is part of the name.")
@yes_option
@_wait_option
@node_option
@output_option
def erase(
    keys: tuple[str, ...],
    prefixes: tuple[str, ...],
    databases: tuple[int, ...],
    dry_run: bool,
    literal: bool,
    yes: bool,
    wait: int,
    address: str,
    output: str,
) -> None:
    """Delete keys, and remove their bytes from every node.

    This cannot be undone: a restore into this cluster skips the keys. Every data node reads all its tables, so name
    many keys at once. Exits with status 1 while a node is pending, or if clients have written keys again.

    \b
        everwrite erase user:17 cart:17
        everwrite erase --prefix tenant:acme: --dry-run
    """
    # An empty prefix is probably an unset shell variable.
    if bool(keys) + len(prefixes) != 1 or "" in prefixes:
        raise click.UsageError("give either keys, or one --prefix that is not empty")
    has_star = not literal and any(name.endswith("*") for name in keys or prefixes)
    advice = "names are literal text, not patterns: use --prefix without the *, or add --literal"
    names = [quote(os.fsencode(name), safe=":/@{}") for name in keys or prefixes]
    if len(json.dumps(names)) > NAMES_BYTES_MAX:
        raise click.UsageError(f"the names exceed {NAMES_BYTES_MAX:,} bytes: split them, or use --prefix")
    body = {"keys" if keys else "prefix": names if keys else names[0], "databases": databases, "dry_run": dry_run}
    if has_star and prefixes and not dry_run and not _matches_keys(address, body, wait):
        raise click.UsageError(f"no key was found with this prefix; {advice}")
    confirm(yes=yes or dry_run)
    name = call_node(address, "POST", "/v1/erasures", body)["id"]
    if not dry_run:
        echo_line(f"erasure {name} has begun, and goes on if this command ends", err=True)
    if has_star:
        echo_line(f"warning: {advice}", err=True)
    _follow(address, name, wait, output)


@click.command()
@click.argument("name", metavar="[ID]", required=False)
@_wait_option
@node_option
@output_option
def erasures(name: str | None, wait: int, address: str, output: str) -> None:
    """List the erasures, or wait for one.

    With an ID, it reports and exits as `everwrite erase` does.
    """
    if name is not None:
        _follow(address, name, wait, output)
        return
    with node_session(address) as fetch:
        orders = call_node(address, "GET", "/v1/erasures")
        found = [json.loads(fetch("GET", _progress_path(order["id"]), None)) for order in orders]
    rows = [("erasure", "ordered", "state", "pending nodes")]
    for each in found:
        state = "complete" if each["complete"] else "running"
        rows.append((each["id"], shown_time(each["at_ms"]), state, ", ".join(each["pending"])))
    echo_table(output, found, rows)


def _progress_path(name: str) -> str:
    return f"/v1/erasures/progress?id={quote(os.fsencode(name))}"


def _matches_keys(address: str, body: dict[str, Any], seconds: int) -> bool:
    deadline = time.monotonic() + max(seconds, COUNT_SECONDS)
    name = call_node(address, "POST", "/v1/erasures", body | {"dry_run": True})["id"]
    # An unfinished count proves nothing, whatever `--wait` says.
    while not (status := _await(address, name, max(seconds, 1)))["complete"] and not any(status["keys"].values()):
        if time.monotonic() >= deadline:
            raise click.UsageError("the keys with this prefix could not be counted; if the * is meant, add --literal")
    return any(status["keys"].values())


def _await(address: str, name: str, seconds: int) -> Any:
    """The status of an erasure once it is complete, or after `seconds`."""
    deadline, line = time.monotonic() + seconds, ProgressLine()
    try:
        while True:
            status = call_node(address, "GET", _progress_path(name))
            if status["complete"] or time.monotonic() >= deadline:
                return status
            line.show(next((f"{node} is {text}" for node, text in status["pending"].items() if text), "finishing"))
            time.sleep(POLL_SECONDS)
    finally:
        line.clear()


def _follow(address: str, name: str, seconds: int, output: str) -> None:
    status = _await(address, name, seconds)
    if status["dry_run"]:
        status |= call_node(address, "GET", f"/v1/erasures/keys?id={status['id']}")
    for text in [json.dumps(status)] if output == "json" else _report(status):
        echo_line(text)
    if not status["complete"]:
        what = "dry run" if status["dry_run"] else "erasure"
        raise DeadlineError(f"the {what} is not complete, and goes on: `everwrite erasures {name}` waits for it")
    if status["rewritten"]:
        raise EverwriteError("keys were written during the erasure, and stay: stop their writers, and erase them again")


def _report(status: Any) -> list[str]:
    verb = "would erase" if status["dry_run"] else "deleted"
    lines = [f"database {number}: {name}" for number, names in status.get("names", {}).items() for name in names]
    lines += [f"{node}: {verb} {plural(count, 'key')}" for node, count in sorted(status["keys"].items()) if count]
    if status["complete"] and not lines:
        lines.append("no live key was counted; the remains of deleted keys are erased too")
    lines += [f"pending: {node} is {text or 'waiting for the others'}" for node, text in status["pending"].items()]
    for node, count in sorted(status["rewritten"].items()):
        lines.append(f"{node} keeps {plural(count, 'key')} that clients have written again")
    if nodes := ", ".join(status["values_removed"]):
        lines.append(f"the values are gone from the files of {nodes}; the names go when every node has finished")
    if unlisted := ", ".join(f"{count:,} of {node}" for node, count in sorted(status.get("unlisted", {}).items())):
        lines.append(f"names not listed: {unlisted}; a node lists only its first keys, and only to their own regions")
    if status["dry_run"]:
        lines.append("dry run: no key was changed")
    elif status["complete"]:
        lines.append(f"erasure {status['id']} is complete on every data node")
    return [*lines, "copies that an erasure cannot reach:", *(f"  {text}" for text in status["outside"])]

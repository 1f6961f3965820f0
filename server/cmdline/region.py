"""`everwrite region`: see the regions, take one out of service or declare it failed, and give one up that is gone for
good."""

from __future__ import annotations

import getpass
import json
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import click

from everwrite.errors import ServerError, UnreachableError
from everwrite.server.cmdline.node_api import call_node, node_option
from everwrite.server.cmdline.options import echo_line, output_option, shown_time

__all__ = ["region"]

LOOK_SECONDS = 0.1
KEYS_SHOWN = 20

dry_run_option = click.option("--dry-run", is_flag=True, help="Say what it would do and what prevents it, no more.")


@click.group()
def region() -> None:
    """See the regions of the cluster, drain one or declare it failed, and expel one that is gone for good."""


@region.command("list")
@node_option
@output_option
def show(address: str, output: str) -> None:
    """Show the regions, their nodes, and which of these the node is connected with."""
    _tell(call_node(address, "GET", "/v1/regions"), output)


@region.command()
@click.argument("name", metavar="REGION")
@click.option("--to", metavar="REGION", required=True, help="Which region writes for it.")
@node_option
@output_option
@click.option("--force", is_flag=True, help="Without nodes of it that can't be reached: these may still take writes.")
@dry_run_option
def drain(name: str, to: str, address: str, output: str, force: bool, dry_run: bool) -> None:
    """Take a region out of service without losing a write.

    What its clients write is carried out in another region from now on; they can go on reading there. Then all regions
    are proven equal: nothing is left that only this one has, and it can be stopped.
    """
    if dry_run:
        _tell_plan(address, output, {"action": "drain", "region": name, "to": to}, force=force)
        return
    again = (
        f"`everwrite region drain {name} --to {to}` goes on from there, `everwrite region restore {name}` takes it back"
    )
    body = json.dumps({"region": name, "to": to, "force": force}).encode()
    with _when_cut_short(f"the node goes on with what it was told: `everwrite region list` shows if {name} is drained"):
        found = call_node(address, "POST", "/v1/regions/drain", body)
        while found["state"] == "running" and not found["drained"]:
            found = _look_again(address, "/v1/regions/drain")
    if found["drained"] and output != "json":
        echo_line(f"what clients of {name} write is carried out in {to} from now on")
    with _when_cut_short(f"{name} is drained, and its nodes go on handing over their rights: {again}"):
        _follow_drain(address, found, name, to, again)
    with _when_cut_short(f"{name} is drained, but nobody knows yet if anything is left that only it has: {again}"):
        found = _prove(address)
    if found["state"] != "done":
        raise ServerError(
            f"{address}: {name} is drained, but the regions weren't proven equal: {found['reason']}. Before it is "
            "stopped for good, `everwrite region converged` should succeed"
        )
    if output == "json":
        click.echo(json.dumps(call_node(address, "GET", "/v1/regions"), indent=2))
    else:
        echo_line(f"nothing is left that only {name} has: it can be stopped, and expelled if it won't come back")


def _follow_drain(address: str, found: Any, name: str, to: str, again: str) -> None:
    """Wait until a drain is done; says on standard error how far it is. Raises `ServerError` when it fails."""
    shown = ""
    while found["state"] == "running":
        line = (
            f"{', '.join(found['nodes_left'])} still to hand over rights of bounded counters: "
            f"{found['counters']} counters so far"
        )
        if found["nodes_left"] and line != shown:
            echo_line(line, err=True)
            shown = line
        found = _look_again(address, "/v1/regions/drain")
    if (found["region"], found["to"]) != (name, to):
        raise ServerError(f"{address} was restarted, or drains another region: {again}")
    if found["state"] != "done" and found["drained"]:
        raise ServerError(f"{address}: {name} is drained, but not all is handed over: {found['reason']}. {again}")
    if found["state"] != "done":
        raise ServerError(f"{address}: {name} isn't drained: {found['reason']}")


@contextmanager
def _when_cut_short(truth: str) -> Iterator[None]:
    """Say how things stand when somebody interrupts the command, or the node gives no answer."""
    try:
        yield
    except (KeyboardInterrupt, UnreachableError):
        click.echo(truth, err=True)
        raise


@region.command()
@click.argument("name", metavar="REGION")
@click.option("--reason", default="", help="Why, for those who see it.")
@node_option
@output_option
@click.option("--force", is_flag=True, help="Also when no other region serves.")
@dry_run_option
def fail(name: str, reason: str, address: str, output: str, force: bool, dry_run: bool) -> None:
    """Declare a region failed at once, whatever the nodes find.

    Clients that ask `everwrite dns` go elsewhere. It stays so, also when the region is well, until `everwrite region
    restore`. The region isn't stopped: who is connected with it can go on.
    """
    if dry_run:
        _tell_plan(address, output, {"action": "fail", "region": name}, force=force)
        return
    body = json.dumps({"region": name, "by": _user(), "reason": reason, "force": force}).encode()
    regions = call_node(address, "POST", "/v1/regions/fail", body)
    if output == "json":
        click.echo(json.dumps(regions, indent=2))
    else:
        echo_line(f"{name} counts as unhealthy until `everwrite region restore {name}`")


@region.command()
@click.argument("name", metavar="REGION")
@node_option
@output_option
@click.option("--force", is_flag=True, help="Without nodes of it that can't be reached.")
@dry_run_option
def restore(name: str, address: str, output: str, force: bool, dry_run: bool) -> None:
    """Let a region that was drained write again, and one that was declared failed count as it is found."""
    if dry_run:
        _tell_plan(address, output, {"action": "restore", "region": name}, force=force)
        return
    body = json.dumps({"region": name, "force": force}).encode()
    _tell(call_node(address, "POST", "/v1/regions/restore", body), output)


@region.command()
@click.argument("name", metavar="REGION", required=False)
@node_option
@output_option
def missed(name: str | None, address: str, output: str) -> None:
    """Show which writes had not left a region when it ended.

    They come when the region is back, and are known from then on.
    """
    found = [each for each in call_node(address, "GET", "/v1/regions/missed") if name in (None, each["region"])]
    if output == "json":
        click.echo(json.dumps(found, indent=2))
        return
    for each in found:
        _tell_missed(each)
    if not found:
        echo_line(f"this node hasn't seen {name or 'any region'} end")


@region.command()
@click.argument("name", metavar="REGION")
@node_option
@output_option
@click.option("--force", is_flag=True, help="Also when it is connected, or another region isn't.")
def expel(name: str, address: str, output: str, force: bool) -> None:
    """Give up a region that is gone for good.

    Nobody waits for it any more: deletes are forgotten without it, and majorities of regions are those of the
    others. Its stores are refused from then on; it may come back with empty ones. What only it has written stays in
    its folders: `everwrite lane` shows it, and writes it anew.
    """
    body = json.dumps({"region": name, "force": force}).encode()
    _tell(call_node(address, "POST", "/v1/regions/expel", body), output)


@region.command()
@node_option
@output_option
def converged(address: str, output: str) -> None:
    """Prove up to which moment all regions are equal.

    All nodes of the region that is asked compare what they hold with the other regions, by digests, once everybody has
    what was acknowledged anywhere when it began. What differs is joined on the way.
    """
    found = _prove(address)
    if found["state"] != "done":
        raise ServerError(f"{address}: the regions weren't proven equal: {found['reason']}")
    if output == "json":
        click.echo(json.dumps(found, indent=2))
        return
    echo_line(f"{', '.join(found['regions'])} are equal up to {shown_time(found['as_of_ms'])}")
    if found["keys_differed"]:
        echo_line(f"{found['keys_differed']} keys differed at first: as a rule what was written meanwhile")


def _prove(address: str) -> Any:
    """Have a node prove that all regions are equal; what came of it."""
    found = call_node(address, "POST", "/v1/regions/converged")
    before = found.get("ended", 0)
    while found["state"] == "running":
        # Others may ask for proofs all the time. The second that ends has begun after this one was asked for.
        if found.get("ended", 0) >= before + 2:
            return found | {"state": "failed" if found["reason"] else "done"}
        found = _look_again(address, "/v1/regions/converged")
    return found


def _look_again(address: str, path: str) -> Any:
    time.sleep(LOOK_SECONDS)
    return call_node(address, "GET", path)


def _tell(regions: Any, output: str) -> None:
    from everwrite.server.labs.view import columns

    if output == "json":
        click.echo(json.dumps(regions, indent=2))
        return
    rows = [("region", "node", "store", "state")]
    rows += [
        (
            each["region"],
            node["node"],
            node["store"] or "unknown",
            node["state"] + (f", drained to {each['drained_to']}" if each["drained_to"] else ""),
        )
        for each in regions
        for node in each["nodes"]
    ]
    click.echo(columns(rows))
    for line in _left_behind(regions):
        echo_line(line)


def _left_behind(regions: Any) -> list[str]:
    """What nobody writes any more, since it was to be written in a region that was expelled, and how to mend it."""
    lines = []
    for gone in [each["region"] for each in regions if {node["state"] for node in each["nodes"]} == {"expelled"}]:
        for each in regions:
            if each["drained_to"] == gone:
                name = each["region"]
                lines.append(f"{name} is drained to {gone}, which is gone: `everwrite region restore {name}`")
            if each["region"] == gone:
                lines += [
                    f"{prefix} is written in {gone}, which is gone: `everwrite home move '{prefix}' REGION`"
                    for prefix in each["homes"]
                ]
    return lines


def _user() -> str:
    """Who calls, as the system knows him."""
    try:
        return getpass.getuser()[:100]
    except (KeyError, OSError):  # one without a name
        return "somebody"


def _tell_plan(address: str, output: str, asked: dict[str, str], *, force: bool) -> None:
    """Show what something would do; exit status 1 when it can't be done."""
    found = call_node(address, "POST", "/v1/regions/plan", json.dumps(asked).encode())
    prevented = [each for each in found["obstacles"] if not (force and each["forced"])]
    if output == "json":
        click.echo(json.dumps(found, indent=2))
    else:
        for each in found["obstacles"]:
            echo_line(f"prevented: {each['why']}" + (" (--force does it all the same)" if each["forced"] else ""))
        for line in [*found["effects"], *_circumstances(found)]:
            echo_line(line)
        click.echo("nothing was changed")
    if prevented:
        raise SystemExit(1)


def _circumstances(found: Any) -> list[str]:
    """What there is to know before a region is out of service."""
    if found["action"] == "restore" or not found["effects"]:
        return []
    name, majority = found["region"], found["majority"]
    lines = [
        f"{each['node']} lacks {each['changes']} changes of {name}, {each['seconds']:.1f} s" for each in found["lag"]
    ] or [f"no node of another region tells what it lacks of {name}"]
    enough = "enough" if majority["enough"] else "too few"
    lines.append(
        f"without {name} {majority['left']} of {majority['regions']} regions can be reached: {enough} for "
        f"GLOBAL_QUORUM and SERIAL, which need {majority['required']}"
    )
    if found["away"]:
        lines.append(f"can't be reached in {name}: {', '.join(found['away'])}")
    return lines


def _tell_missed(found: Any) -> None:
    name, count = found["region"], f"{'' if found['exact'] else 'at least '}{found['writes']}"
    ended = f"{name} ended at {shown_time(found['ended_ms'])}"
    state = {
        "away": "what had not left it is known when it is back",
        "arriving": f"{count} writes had not left it so far, and more may come",
        "complete": f"{count} writes had not left it, and are here now" if count != "0" else "everything had left it",
        "given up": f"it was given up; {count} writes had come late",
    }[found["state"]]
    echo_line(f"{ended}: {state}")
    for each in found["keys"][:KEYS_SHOWN]:
        key = each["key"].get("text", each["key"])
        echo_line(f"  {shown_time(each['at_ms'])} {each['node']} {key}")
    if found["writes"] > KEYS_SHOWN:
        echo_line(f"  ... {found['writes'] - KEYS_SHOWN} more, of which --output json shows some")

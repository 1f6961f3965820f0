"""`everwrite ring`: look at a region's ring and change it, through any of its nodes."""

import json
import math
import time
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from everwrite.errors import ServerError, UnreachableError
from everwrite.server.tools.cmdline.migrate import migrate
from everwrite.server.tools.cmdline.support.node_api import call_node, local_node_option
from everwrite.server.tools.cmdline.support.options import DRY_RUN_NOTE, echo_json, output_option, stacked
from everwrite.util.quantities import plural
from everwrite.util.terminal import columns

if TYPE_CHECKING:
    from everwrite.server.common.placement.ring import RingNode
    from everwrite.server.common.placement.view import NodeBody

__all__ = ["SPARES_NOTE", "ring", "traffic_lines"]

# How often `--wait` looks, and how long it bears a node that doesn't answer.
LOOK_SECONDS = 0.5
SILENCE_SECONDS_MAX = 30.0
PIN_SECONDS = 60.0
VOTERS_SECONDS = 15.0  # the asked node may learn of the new voters after the new ring

NODE = "NAME=HOST:PORT[,weight=N][,rack=NAME][,roles=ROLE+ROLE]"
SPARES_NOTE = "Spares store nothing, so that all keys stay on one replica set: see `everwrite ring plan --spread`."


@click.group()
def ring() -> None:
    """Show a region's ring; add, remove and replace nodes.

    docs/guides/ring.md describes rings and rebalancing.
    """


ring.add_command(migrate)


change_options = stacked(
    output_option,
    local_node_option,
    click.option("--add", "adds", multiple=True, metavar=NODE, help="Add a node that runs with join = true."),
    click.option("--remove", "removes", multiple=True, metavar="NAME", help="Remove a node."),
    click.option("--replace", "replaces", multiple=True, metavar=f"OLD={NODE}", help="Replace a node by another."),
    click.option("--weight", "weights", multiple=True, metavar="NAME=N", help="Change a node's weight."),
    click.option(
        "--spread/--no-spread",
        default=None,
        help="Shard the region over all its data nodes and spares.  [default: the setting spread]",
    ),
    click.option("--regroup", is_flag=True, help="Divide the nodes into replica groups, now and in later changes."),
)


@ring.command()
@local_node_option
@output_option
def show(address: str, output: str) -> None:
    """Show nodes, partitions, leaders and rebalancing."""
    found = call_node(address, "GET", "/v1/ring")
    click.echo(json.dumps(found, indent=2) if output == "json" else _ring_text(found))


@ring.command()
@change_options
def plan(address: str, output: str, **changes: Any) -> None:
    """Show what a change would move and break, without applying it."""
    found = call_node(address, "POST", "/v1/ring/plan", _body(**changes))
    click.echo(json.dumps(found, indent=2) if output == "json" else _plan_text(found))


@ring.command()
@change_options
@click.option("--wait", is_flag=True, help="Wait for rebalancing to finish.")
def apply(address: str, output: str, wait: bool, **changes: Any) -> None:
    """Apply a change, and rebalance online."""
    found = call_node(address, "POST", "/v1/ring/apply", _body(**changes))
    voting = []
    if wait:
        leaving = [node["name"] for node in found["nodes"] if node["leaving"] and node["alive"]]
        found = _wait(address, found)
        voting = _still_voting(address, found["region"], leaving)
    click.echo(json.dumps(found, indent=2) if output == "json" else _ring_text(found))
    if voting:
        raise click.ClickException(
            f"{', '.join(voting)} left the ring, but may still vote on the cluster configuration: "
            "stop or restart no node until `everwrite status` is clean"
        )


@ring.command()
@click.option(
    "--database", "databases", type=click.IntRange(0, 15), multiple=True, metavar="NUMBER", help="A Redis database."
)
@click.option("--bucket", "buckets", multiple=True, metavar="PREFIX", help="A key prefix.")
@local_node_option
@output_option
def pin(address: str, output: str, databases: tuple[int, ...], buckets: tuple[str, ...]) -> None:
    """Keep databases or buckets on one replica set, online.

    Their transactions and scripts then keep working when a region is sharded. All nodes must be up. A region that is
    already sharded has to shrink meanwhile, and the refusal says how. Each node pauses while it reads its keys once.
    The exit status is 1 if a node has not confirmed within a minute; it does so later by itself, and the command can be
    repeated.
    """
    if not databases and not buckets:
        raise click.UsageError("name what to pin with --database or --bucket")
    body, deadline = {"databases": databases, "buckets": buckets}, time.monotonic() + PIN_SECONDS
    while (found := call_node(address, "POST", "/v1/ring/pin", body))["waits_for"] and time.monotonic() < deadline:
        time.sleep(LOOK_SECONDS)
    if output == "json":
        echo_json(found)
    elif found["waits_for"]:
        click.echo(f"not yet confirmed by {', '.join(found['waits_for'])}; until then no region is sharded")
    else:
        click.echo(_placement_line(found["placement"]))
    if found["waits_for"]:
        click.get_current_context().exit(1)


@ring.command()
@click.argument("path", metavar="STORE", type=click.Path(path_type=Path))
@click.option("--region", required=True, help="The node's region.")
@click.option(
    "--member", "members", multiple=True, required=True, metavar=f"{NODE}[,slot=NAME]", help="A node of the ring."
)
@click.option("--partitions", type=int, default=256, show_default=True, help="As in the nodes' settings.")
@click.option("--replication-factor", type=int, default=3, show_default=True, help="As in the nodes' settings.")
@click.option("--force", is_flag=True, help="Replace an existing ring, and do not check the new one against the data.")
@click.option("--dry-run", is_flag=True, help="Only show the ring that would be written.")
def recover(path: Path, region: str, members: tuple[str, ...], dry_run: bool, **options: Any) -> None:
    """Rebuild a region's lost ring.

    STORE is the data directory of a stopped node. Backups of release 0.1 lack the ring. Name every member as of the
    backup. A node that replaced another needs slot=NAME with the name of the first node in that place. The other nodes
    get the ring from this one.
    """
    from everwrite.api.database import open_database
    from everwrite.server.replication.protocol.ring.ring_recovery import recover_ring

    nodes = [_member(text) for text in members]
    with open_database(path, create=False) as store:
        rebuilt = recover_ring(store, path, region, nodes, dry_run=dry_run, **options)
    text = f"ring {rebuilt.epoch} of region {region} with {', '.join(sorted(rebuilt.nodes))}"
    click.echo(f"would write {text}\n{DRY_RUN_NOTE}" if dry_run else f"wrote {text}: start the node")


def _member(text: str) -> RingNode:
    items = text.split(",")
    slots = [item for item in items[1:] if item.startswith("slot=")]
    node = _node(",".join(item for item in items if item not in slots), "--member").node()
    return replace(node, slot=slots[-1].removeprefix("slot=")) if slots else node


def _wait(address: str, found: Any) -> Any:
    """The ring once its change is done; says on standard error how far it is."""
    shown = None
    while found["change"] is not None:
        if (line := _progress(found)) != shown:
            click.echo(line, err=True)
            shown = line
        found = _next_ring(address, found["epoch"])
    return found


def _next_ring(address: str, epoch: int) -> Any:
    """The node's ring, at `epoch` or later. A node that restarts may be down, have no ring, or have an older one."""
    deadline = time.monotonic() + SILENCE_SECONDS_MAX
    while True:
        time.sleep(LOOK_SECONDS)
        try:
            found = call_node(address, "GET", "/v1/ring")
        except UnreachableError, ServerError:
            if time.monotonic() > deadline:
                raise
            continue
        if found["epoch"] >= epoch:
            return found
        if time.monotonic() > deadline:
            raise ServerError(f"{address} has gone back to ring {found['epoch']}: ask another node")


def _still_voting(address: str, region: str, nodes: list[str]) -> list[str]:
    """Those of the removed `nodes` that may vote on the configuration."""
    deadline = time.monotonic() + VOTERS_SECONDS
    while nodes:
        with suppress(UnreachableError, ServerError):  # the ring change is done all the same
            voters = call_node(address, "GET", "/v1/config").get("voters", ())
            nodes = [name for name in nodes if f"{region}/{name}" in voters]
        if not nodes or time.monotonic() > deadline:
            break
        time.sleep(LOOK_SECONDS)
    return nodes


# ---- what is asked ----


def _body(
    adds: tuple[str, ...],
    removes: tuple[str, ...],
    replaces: tuple[str, ...],
    weights: tuple[str, ...],
    regroup: bool,
    spread: bool | None,
) -> object:
    import msgspec

    from everwrite.server.common.placement.view import ChangeBody, ReplaceBody

    if not (adds or removes or replaces or weights or regroup or spread):
        raise click.UsageError("give a change: --add, --remove, --replace, --weight, --spread or --regroup")
    pairs = [text.partition("=") for text in replaces]
    return msgspec.to_builtins(
        ChangeBody(
            tuple(_node(text, "--add") for text in adds),
            removes,
            tuple(ReplaceBody(old, _node(text, "--replace")) for old, _, text in pairs),
            {name: _number(text, "--weight") for name, _, text in (text.partition("=") for text in weights)},
            regroup,
            spread,
        )
    )


def _node(text: str, option: str) -> NodeBody:
    from everwrite.server.common.placement.view import NodeBody

    first, *others = text.split(",")
    name, equals, address = first.partition("=")
    if not (name and equals and address):
        raise click.BadParameter(f"{text!r} must be {NODE}", param_hint=option)
    node = NodeBody(name, address)
    for item in others:
        key, _, value = item.partition("=")
        match key:
            case "weight":
                node.weight = _number(value, option)
            case "rack":
                node.rack = value
            case "roles":
                node.roles = tuple(value.lower().split("+"))
            case _:
                raise click.BadParameter(
                    f"{item!r} in {text!r}: the attributes are weight, rack and roles", param_hint=option
                )
    return node


def _number(text: str, option: str) -> float:
    with suppress(ValueError):
        if math.isfinite(number := float(text)):
            return number
    raise click.BadParameter(f"{text!r} must be a number", param_hint=option)


# ---- what is shown ----


def _ring_text(found: Any) -> str:
    leased = found.get("leases_active", False)
    rows = [("node", "address", "weight", "rack", "roles", "partitions", "filled", "leads", "epoch", "state")]
    for node in found["nodes"]:
        state = ("alive" if node["alive"] else "not heard") + (", leaving" if node["leaving"] else "")
        rows.append(
            (
                node["name"], node["address"] or "-", f"{node['weight']:g}", node["rack"] or "-",
                "spare" if node.get("spare") else "+".join(node["roles"]), str(node["partitions"]),
                _or_dash(node["filled"]), _or_dash(node["partitions_led"] if leased else None),
                _or_dash(node["epoch"]), state,
            )
        )  # fmt: skip
    what = f"{plural(found['partitions'], 'partition')}, {plural(found['replication_factor'], 'replica')}"
    lines = [f"region {found['region']}: ring {found['epoch']}, {what}", columns(rows)]
    for group in sorted({node["group"] for node in found["nodes"] if "group" in node}):
        members = [node["name"] for node in found["nodes"] if node.get("group") == group]
        lines.append(f"group {group}: {', '.join(members)}")
    if any(node.get("spare") for node in found["nodes"]):
        lines.append(SPARES_NOTE)
    if placement := found.get("placement"):
        lines.append(_placement_line(placement))
    if not leased:
        lines.append("no leaders: leases are not active in this region")
    elif found["leader"] is not None:
        lines.append(f"leader: {found['leader']}")
    elif found["partitions_without_leader"]:
        lines.append(f"partitions without a leader: {found['partitions_without_leader']}")
    if found["change"] is not None:
        lines.append(_progress(found))
    for fill in found["fills"]:
        had, state = ", ".join(fill["filled_from"]) or "none", "under way" if fill["under_way"] else "waiting"
        lines.append(
            f"this node bootstraps partition {fill['partition']} ({state}): copied from {had}, needs {fill['needed']}, "
            f"next {' or '.join(fill['waits_for']) or 'none'}"
        )
    return "\n".join(lines)


def _progress(found: Any) -> str:
    change = found["change"]
    return (
        f"ring {found['epoch']}: rebalancing to {', '.join(change['target'])}: "
        f"{plural(change['partitions_left'], 'partition')} left, "
        f"{plural(change['replicas_left'], 'replica')} to copy, {plural(len(change['moving']), 'partition')} moving"
    )


def _plan_text(found: Any) -> str:
    rows = [("node", "partitions", "gains", "loses", "estimated bytes")]
    rows += [
        (node["name"], str(node["partitions"]), str(node["gains"]), str(node["loses"]), _or_dash(node["bytes"]))
        for node in found["nodes"]
    ]
    total = "" if found["bytes"] is None else f", about {plural(found['bytes'], 'byte')}"
    moves = f"{plural(found['replicas'], 'replica')} of {plural(found['partitions'], 'partition')} to move{total}"
    return "\n".join(
        [f"region {found['region']}, from ring {found['epoch']}: {moves}", columns(rows), *traffic_lines(found)]
    )


def _placement_line(placement: Any) -> str:
    pinned = "".join(f", pinned {prefix!r}" for prefix in placement["pinned"])
    pinned += "".join(f", pinned database {number}" for number in placement.get("pinned_databases", ()))
    return f"placement: {placement['rule']}{pinned}"


def traffic_lines(plan: Any) -> list[str]:
    """The lines about the commands that a plan of `POST /v1/ring/plan` would break."""
    if (traffic := plan.get("multi_key_traffic")) is None:
        return [f"Spares: {', '.join(plan['spares'])}. {SPARES_NOTE}"] if plan.get("spares") else []
    lines = ["", "No command with keys in several partitions was seen in the last day."]
    if traffic["items"]:
        rows = [("database", "command", "calls", "last", "example keys")]
        rows += [
            (
                str(item["database"]), item["command"], str(item["calls"]), f"{item['seconds_ago']} s ago",
                " ".join(map(_key_text, item["keys"])),
            )
            for item in traffic["items"]
        ]  # fmt: skip
        when = "from now on" if plan["splits_replica_sets"] else "until the partitions have moved"
        lines[1:] = [
            f"These commands use keys in several partitions, and would get CROSSSLOT {when}:",
            columns(rows),
            "First give their keys a common {hash tag}, or run `everwrite ring pin` for their database or bucket.",
            "To replace a node, use --replace: an unsharded region then stays unsharded.",
        ]
    if plan["splits_replica_sets"]:
        lines.append("MGET, MSET, DEL and EXISTS will be atomic only for keys of one replica set.")
    if traffic["missing"]:
        lines.append(f"The traffic of {', '.join(traffic['missing'])} is unknown: no answer.")
    return lines


def _key_text(key: Any) -> str:
    return json.dumps(key["text"]) if "text" in key else f"base64:{key['base64']}"


def _or_dash(value: int | None) -> str:
    return "-" if value is None else str(value)

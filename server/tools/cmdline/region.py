"""`everwrite region`: drain, fail, take over, restore and expel regions, and verify that they have converged."""

import getpass
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import click

from everwrite.errors import ServerError, UnreachableError
from everwrite.server.tools.cmdline.support.node_api import call_node, node_option, poll_task
from everwrite.server.tools.cmdline.support.options import (
    DRY_RUN_NOTE,
    echo_json,
    echo_line,
    echo_result,
    echo_table,
    output_option,
    shown_time,
)
from everwrite.server.tools.cmdline.support.plans import (
    approve,
    confirm,
    dry_run_option,
    preview,
    yes_option,
)
from everwrite.util.quantities import plural

__all__ = ["region"]

QUIET_SECONDS = 10.0  # before a verification shows its progress
PATIENCE_SECONDS = 3600.0  # for a step that waits for a region to catch up
RETRY_SECONDS = 1.0


@click.group()
def region() -> None:
    """Drain, fail over and expel regions."""


@region.command()
@click.argument("name", metavar="REGION")
@click.option("--to", metavar="REGION", required=True, help="The region that takes over its writes.")
@node_option
@output_option
@click.option("--force", is_flag=True, help="Skip unreachable nodes, which may still accept writes.")
@dry_run_option
def drain(name: str, to: str, address: str, output: str, force: bool, dry_run: bool) -> None:
    """Take a region out of service without losing a write.

    Its clients' writes are forwarded to another region; they can still read locally. Convergence of all regions is then
    verified, after which the region can be stopped.
    """
    if dry_run:
        _tell_plan(address, output, {"action": "drain", "region": name, "to": to}, force=force)
        return
    approve(address, {"drain": {"region": name, "to": to}})
    again = f"`everwrite region drain {name} --to {to}` resumes it, `everwrite region restore {name}` undoes it"
    body = {"region": name, "to": to, "force": force}
    with _when_cut_short(f"the node continues the operation: `everwrite status` shows if {name} is drained"):
        found = call_node(address, "POST", "/v1/regions/drain", body)
        while found["state"] == "running" and not found["drained"]:
            found = poll_task(address, "/v1/regions/drain", found)
    if found["drained"] and output != "json":
        echo_line(f"writes in {name} are now forwarded to {to}")
    with _when_cut_short(f"{name} is drained, and its nodes continue to transfer their rights: {again}"):
        _follow_drain(address, found, name, to, again)
    with _when_cut_short(f"{name} is drained, but may still have unreplicated writes: {again}"):
        found = _prove(address)
    if found["state"] != "done":
        raise ServerError(
            f"{address}: {name} is drained, but convergence was not verified: {found['reason']}. Before it is "
            "stopped permanently, `everwrite region converged` should succeed"
        )
    if output == "json":
        echo_json(call_node(address, "GET", "/v1/regions"))
    else:
        echo_line(f"{name} has no unreplicated writes: it can be stopped, and expelled if it will not return")


def _follow_drain(address: str, found: Any, name: str, to: str, again: str) -> None:
    """Wait until a drain is done; says on standard error how far it is. Raises `ServerError` when it fails."""
    shown = ""
    while found["state"] == "running":
        line = (
            f"{', '.join(found['nodes_left'])} still to hand over rights of bounded counters: "
            f"{plural(found['counters'], 'counter')} so far"
        )
        if found["nodes_left"] and line != shown:
            echo_line(line, err=True)
            shown = line
        found = poll_task(address, "/v1/regions/drain", found)
    if (found["region"], found["to"]) != (name, to):
        raise ServerError(f"{address} was restarted, or drains another region: {again}")
    if found["state"] != "done" and found["drained"]:
        raise ServerError(
            f"{address}: {name} is drained, but the transfer of rights is incomplete: {found['reason']}. {again}"
        )
    if found["state"] != "done":
        raise ServerError(f"{address}: {name} isn't drained: {found['reason']}")


@contextmanager
def _when_cut_short(truth: str) -> Iterator[None]:
    """Say how things stand when somebody interrupts the command, or the node gives no answer."""
    try:
        yield
    except KeyboardInterrupt, UnreachableError:
        click.echo(truth, err=True)
        raise


@region.command()
@click.argument("name", metavar="REGION")
@click.option("--reason", default="", help="A reason to show to operators.")
@node_option
@output_option
@click.option("--force", is_flag=True, help="Even if no other region is up.")
@dry_run_option
def fail(name: str, reason: str, address: str, output: str, force: bool, dry_run: bool) -> None:
    """Declare a region failed, whatever its health.

    `everwrite dns` sends clients elsewhere until `everwrite region restore`. The region is not stopped, and its
    connected clients can continue.
    """
    if dry_run:
        _tell_plan(address, output, {"action": "fail", "region": name}, force=force)
        return
    body = {"region": name, "by": _user(), "reason": reason, "force": force}
    regions = call_node(address, "POST", "/v1/regions/fail", body)
    echo_result(output, regions, f"{name} counts as unhealthy until `everwrite region restore {name}`")


@region.command("take-over")
@click.argument("name", metavar="REGION")
@node_option
@output_option
@click.option(
    "--force",
    is_flag=True,
    help="Also if no majority finds it down, or its writes that a third region has do not arrive in time.",
)
@dry_run_option
@yes_option
def take_over(name: str, address: str, output: str, force: bool, dry_run: bool, yes: bool) -> None:
    """Resume elsewhere all that has stopped with a lost region.

    It declares REGION failed, moves its homes, lets another region lead the configuration, and serves its regional keys
    under unused database numbers. Take over only a region that is down: one that is cut off may go on writing.
    `everwrite region restore` undoes it.
    """
    status = call_node(address, "GET", "/v1/cluster")
    outages = {each["region"]: each for each in status.get("outages", ())}
    if not (outage := outages.get(name)):
        lost = ", ".join(outages) or "none"
        raise ServerError(f"{address}: {name} is not a region that is down or expelled; those are: {lost}")
    declares = any(each["region"] == name and not each["declared"] for each in status["regions"])
    plan = [f"declare {name} failed"] * declares + [step["text"] for step in outage["steps"]]
    _show_steps(plan, output)
    if not dry_run:
        if outage["needs_force"] and not force:
            raise ServerError(f"{address}: this region may be the one that is cut off: if {name} is down, add --force")
        confirm(yes=yes or not outage["steps"])
        if declares:
            body = {"region": name, "by": _user(), "reason": "it is taken over", "force": True}
            call_node(address, "POST", "/v1/regions/fail", body)
        _run_steps(address, "take-over", {"region": name, "force": force})
    if output == "json":
        echo_json(outage | {"dry_run": dry_run})
    elif dry_run:
        click.echo(DRY_RUN_NOTE)
    elif not outage["expelled"]:
        echo_line(f"{name} is taken over. When it is back, run `everwrite region restore {name}`")
    if outage["unrecoverable"]:
        raise ServerError(f"no running region may take over {'; '.join(outage['unrecoverable'])}")


def _show_steps(texts: list[str], output: str) -> None:
    for text in texts:
        echo_line(f"plan: {text}", err=output == "json")


def _run_steps(address: str, action: str, body: dict[str, object]) -> None:
    """Have the node carry out a plan, step by step. A step that is unavailable has changed nothing, and is retried."""
    deadline = time.monotonic() + PATIENCE_SECONDS
    shown, partly_done = "", 0
    with _when_cut_short("the plan is unfinished: repeat the command"):
        while True:
            try:
                step = call_node(address, "POST", f"/v1/regions/{action}", body)
                if not step["done"]:
                    break
                partly_done += "partly" in step
                line = "partly " * ("partly" in step) + f"done: {step['done']}"
            except ServerError as error:
                # The hint is that of `database hand-back`.
                cause = str(error) if "force" in body else str(error).partition(", or add --force")[0]
                if error.code != "too_few_replicas":
                    raise ServerError(cause, code=error.code) from None
                line = f"waiting: {cause}"
            if line != shown:
                echo_line(line, err=True)
            if line == shown or line.startswith("waiting"):
                if time.monotonic() > deadline:
                    raise ServerError(f"{address}: the plan is stuck: see `everwrite status`, and repeat the command")
                time.sleep(RETRY_SECONDS)
            shown = line
    if partly_done:
        raise ServerError(f"the plan has ended, with {plural(partly_done, 'step')} only partly done")


@region.command()
@click.argument("name", metavar="REGION")
@node_option
@output_option
@click.option(
    "--force", is_flag=True, help="End a drain despite unreachable and lagging nodes. It forces no hand-back."
)
@dry_run_option
def restore(name: str, address: str, output: str, force: bool, dry_run: bool) -> None:
    """Return a drained, failed or taken-over region to service.

    It gets back the homes and regional keys that `everwrite region take-over` has moved, without losing a write,
    once it has caught up.
    """
    status = call_node(address, "GET", "/v1/cluster")
    steps = status.get("taken_regions", {}).get(name)
    _show_steps(steps or [], output)
    # Refuse before the failure declaration ends, which sends clients back.
    if steps and (absent := [f"{x['region']}/{x['node']}" for x in status["nodes"] if not x["reachable"]]):
        raise ServerError(f"{address}: undoing a takeover needs every node: start {', '.join(absent)}")
    if dry_run:
        _tell_plan(address, output, {"action": "restore", "region": name}, force=force)
        return
    approve(address, {"restore": {"region": name}})
    body = {"region": name, "force": force}
    regions = call_node(address, "POST", "/v1/regions/restore", body)
    for each in regions:
        for warning in each.get("warnings", ()):
            echo_line(f"warning: {warning}", err=True)
    if steps is not None:
        _run_steps(address, "hand-back", {"region": name})
    _tell(regions, output)


@region.command()
@click.argument("name", metavar="REGION")
@node_option
@output_option
@click.option(
    "--force",
    is_flag=True,
    help="Even if it is connected, another region is not, or it has the last copy of restricted keys.",
)
@dry_run_option
@yes_option
def expel(name: str, address: str, output: str, force: bool, dry_run: bool, yes: bool) -> None:
    """Remove a permanently lost region.

    Tombstone garbage collection and majorities of regions no longer wait for it. Its stores are refused from then on;
    it may rejoin with empty ones. Its unreplicated writes stay in its data directories: see `everwrite conflicts list
    --expelled`.
    """
    body = {"region": name, "force": force, "dry_run": dry_run}
    if not dry_run:
        approve(address, {"expel": body}, yes=yes)
    regions = call_node(address, "POST", "/v1/regions/expel", body)
    _tell(regions, output)
    if dry_run:
        preview(address, {"expel": body}, output)
    if dry_run and output != "json":
        echo_line(f"would expel {name}, and refuse its stores permanently")
        for each in regions:
            if each["drained_to"] == name:
                echo_line(f"would refuse writes in {each['region']}, which is drained to {name}")
            if each["region"] == name and each["homes"]:
                echo_line(f"would refuse writes to the buckets whose home it is: {', '.join(each['homes'])}")
    rights = (
        f"unless {name} was drained, an expulsion loses its rights in bounded counters: delete a counter that keeps "
        "answering NORIGHTS, and create it again with its remaining stock"
    )
    for line in rights, f"`everwrite region take-over {name}` moves any homes and regional keys that it has":
        echo_line(line, err=output == "json")
    if dry_run and output != "json":
        click.echo(DRY_RUN_NOTE)


@region.command()
@node_option
@output_option
def converged(address: str, output: str) -> None:
    """Verify up to which time all regions have converged.

    Once all writes acknowledged before the start have replicated, each node in the region of --node compares digests
    with the other regions. Differences are repaired.
    """
    found = _prove(address)
    if found["state"] != "done":
        raise ServerError(f"{address}: convergence was not verified: {found['reason']}")
    if output == "json":
        echo_json(found)
        return
    echo_line(f"{', '.join(found['regions'])} converged up to {shown_time(found['as_of_ms'])}")
    if found.get("left_out"):
        echo_line(f"{found['left_out']}: verify these through a node of an allowed region")
    if found["keys_differed"]:
        echo_line(f"{plural(found['keys_differed'], 'key')} differed at first, usually because of concurrent writes")


def _prove(address: str) -> Any:
    """Have a node prove that all regions are equal; what came of it."""
    found = call_node(address, "POST", "/v1/regions/converged")
    before, shown, quiet_until = found.get("ended", 0), "", time.monotonic() + QUIET_SECONDS
    while found["state"] == "running":
        # Others may ask for proofs all the time. The second that ends has begun after this one was asked for.
        if found.get("ended", 0) >= before + 2:
            return found | {"state": "failed" if found["reason"] else "done"}
        if (nodes := found.get("waiting_for")) and time.monotonic() >= quiet_until:
            progress = f"comparing the regions, round {found['round']}: waiting for {', '.join(nodes)}"
            if progress != shown:
                echo_line(shown := progress, err=True)
        found = poll_task(address, "/v1/regions/converged", found)
    return found


def _tell(regions: Any, output: str) -> None:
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
    echo_table(output, regions, rows)


def _user() -> str:
    """Who calls, as the system knows him."""
    try:
        return getpass.getuser()[:100]
    except KeyError, OSError:  # one without a name
        return "somebody"


def _tell_plan(address: str, output: str, asked: dict[str, str], *, force: bool) -> None:
    """Show what something would do; exit status 1 when it can't be done."""
    found = call_node(address, "POST", "/v1/regions/plan", asked)
    prevented = [each for each in found["obstacles"] if not (force and each["forced"])]
    if (action := asked.pop("action")) != "fail" and not prevented:
        preview(address, {action: asked}, output)
    obstacles = [
        f"prevented: {each['why']}" + " (--force overrides this)" * each["forced"] for each in found["obstacles"]
    ]
    echo_result(output, found, *obstacles, *found["effects"], *_circumstances(found), "nothing was changed")
    if prevented:
        raise SystemExit(1)


def _circumstances(found: Any) -> list[str]:
    """What there is to know before a region is out of service."""
    if found["action"] == "restore" or not found["effects"]:
        return []
    name, majority = found["region"], found["majority"]
    lines = [
        f"{each['node']} lacks {plural(each['changes'], 'change')} of {name}, {each['seconds']:.1f} s"
        for each in found["lag"]
    ] or [f"no node of another region reports its lag behind {name}"]
    enough = "enough" if majority["enough"] else "too few"
    lines.append(
        f"without {name} {majority['left']} of {plural(majority['regions'], 'region')} can be reached: {enough} for "
        f"GLOBAL_QUORUM and SERIAL, which need {majority['required']}"
    )
    if found["away"]:
        lines.append(f"unreachable in {name}: {', '.join(found['away'])}")
    return lines

"""`everwrite lab`: run a cluster on this machine, and inject faults into it."""

import sys
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from everwrite.errors import EverwriteError
from everwrite.server.tools.cmdline.serve import parent_pid_option
from everwrite.server.tools.cmdline.support.options import echo_result, output_option

if TYPE_CHECKING:
    from everwrite.server.tools.labs.control import Answer

__all__ = ["lab"]

DEFAULT_LAB = "everwrite-lab"
# `start` waits until a node is ready, which the lab itself bounds; everything else is a matter of moments.
LAB_SECONDS_MAX = 30.0
LAB_START_SECONDS_MAX = 150.0


# The group has it too, so that it may stand before the command's name.
data_option = click.option(
    "--data", metavar="DIR", type=click.Path(path_type=Path), help=f"Directory of the lab.  [default: {DEFAULT_LAB}]"
)


@click.group(invoke_without_command=True)
@data_option
@click.option("--regions", type=int, default=3, show_default=True, help="Number of regions, 2 to 12.")
@click.option("--nodes", type=int, default=1, show_default=True, help="Nodes in each region, 1 to 9.")
@click.option(
    "--base-port",
    type=int,
    default=7400,
    show_default=True,
    help="Region i, node j serves Redis at base+100*i+10*j+1, HTTP at the next port, peers at the one after.",
)
@click.option("--witness", is_flag=True, help="Add a witness, which the commands below call `witness`.")
@click.option("--wan/--no-wan", default=True, help="Add wide-area latency to the links between regions.")
@click.option(
    "--topology",
    default="mesh",
    show_default=True,
    help="Replication topology: mesh, hub or hierarchical.",
)
@click.option(
    "--set", "given", multiple=True, metavar="NAME=VALUE",
    help="A setting for all nodes, such as link_bytes_per_second=100000. Repeatable.",
)  # fmt: skip
@parent_pid_option
@click.pass_context
def lab(ctx: click.Context, /, data: Path | None, given: tuple[str, ...], **layout: Any) -> None:
    """Run a cluster of several regions on this machine.

    Without a command, starts the regions (by default us-east, eu-west and apac) in the foreground, and drains them on
    Ctrl-C. A restart in the same directory keeps the data. Run the commands below in another terminal.
    """
    ctx.obj = data
    if ctx.invoked_subcommand is not None:
        return
    from everwrite.server.tools.labs.plan import LabPlan

    plan = LabPlan(**layout)
    import trio

    from everwrite.server.tools.labs.lab import Lab, LabOptions
    from everwrite.server.tools.labs.settings import settings_for
    from everwrite.server.tools.labs.view import LiveView, PlainView

    options = LabOptions(_folder(data), plan, settings=settings_for(plan, given), watched=sys.stdout.isatty())
    with closing(LiveView() if options.watched else PlainView()) as view:
        ctx.exit(trio.run(Lab(options, view).run))


def _folder(data: Path | None) -> Path:
    return data or click.get_current_context().obj or Path(DEFAULT_LAB)


def _call(data: Path | None, *request: str, timeout_seconds: float = LAB_SECONDS_MAX) -> Answer:
    from everwrite.server.tools.labs.control import call

    return call(_folder(data), request[0], list(request[1:]), timeout_seconds=timeout_seconds)


@lab.command()
@click.argument("region")
@click.argument("other")
@data_option
def cut(region: str, other: str, data: Path | None) -> None:
    """Cut the links between two regions."""
    click.echo(_call(data, "cut", region, other).message)


@lab.command()
@click.argument("regions", nargs=-1, metavar="[REGION OTHER]")
@data_option
def heal(regions: tuple[str, ...], data: Path | None) -> None:
    """Heal the links between two regions, or all links."""
    if len(regions) not in (0, 2):
        raise click.UsageError("name two regions, or none to heal all links")
    click.echo(_call(data, "heal", *regions).message)


@lab.command()
@click.argument("node", metavar="REGION[/NODE]")
@data_option
def kill(node: str, data: Path | None) -> None:
    """Kill a region, or one of its nodes.

    Sends SIGKILL. Nodes are numbered from 0.
    """
    click.echo(_call(data, "kill", node).message)


@lab.command()
@click.argument("node", metavar="REGION[/NODE]")
@click.option("--no-scrub", is_flag=True, help="Leave the damage for a read or the background scrub to find.")
@data_option
def corrupt(node: str, no_scrub: bool, data: Path | None) -> None:
    """Flip a bit on a node's disk, and watch the repair.

    The node first writes its data to a table file and deletes its log, so that it needs another replica. Nodes are
    numbered from 0, which is the default.
    """
    from everwrite.client import Client
    from everwrite.server.tools.cmdline.repair import check_undamaged, run_repair
    from everwrite.server.tools.labs.corruption import find_node, flip_table_bit

    status = _call(data, "status").status
    assert status is not None
    target = find_node(status, node)
    folder = _folder(data) / target.node
    with Client(regions={target.region: [f"127.0.0.1:{target.redis_port}"]}, timeout=LAB_START_SECONDS_MAX) as client:
        client.execute("EW.COMPACT", "TRUNCATE")
    with (folder / "node.log").open(errors="replace") as log:
        log.seek(0, 2)
        path, offset = flip_table_bit(folder / "data")
        click.echo(f"flipped a bit at byte offset {offset} of {path}")
        if no_scrub:
            return
        found = run_repair(f"127.0.0.1:{target.http_port}", dry_run=True, thorough=True)
        click.echo("".join(line for line in log if "[event=table_" in line), nl=False)
    check_undamaged(found)
    click.echo(f"{target.node} is intact again")


@lab.command()
@click.argument("node", metavar="REGION[/NODE]")
@data_option
def start(node: str, data: Path | None) -> None:
    """Start a region, or one of its nodes.

    Waits until the nodes are ready.
    """
    click.echo(_call(data, "start", node, timeout_seconds=LAB_START_SECONDS_MAX).message)


@lab.command()
@click.argument("region", required=False)
@data_option
def failover(region: str | None, data: Path | None) -> None:
    """Demonstrate a failover under load.

    Kills a region while clients write, restarts it, and reports what the clients observed.
    """
    import trio

    from everwrite.server.tools.labs.failover import play

    trio.run(play, _folder(data), region)


@lab.command()
@data_option
@output_option
def status(data: Path | None, output: str) -> None:
    """Show the nodes and the links."""
    import msgspec

    from everwrite.server.tools.labs.view import status_text

    if (found := _call(data, "status").status) is None:
        raise EverwriteError("the lab's reply has no status: it may run another version")
    echo_result(output, msgspec.to_builtins(found), *status_text(found).split("\n"))

"""The command `everwrite`.

Exit status, the same for all commands:
0 done, also when it was so already; 1 failed; 2 wrong usage or configuration, nothing was changed;
3 a port, the data folder or the lab's folder is in use by another process; 4 no lab runs on the folder;
5 a store is damaged, whether or not it was salvaged; 130 ended by a second Ctrl-C.

Whatever takes long to import is imported by the command that needs it.
"""

from __future__ import annotations

import gc
import importlib
import io
import json
import os
import signal
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, NoReturn

import click

from everwrite.errors import ConfigError, EverwriteError, LockedError, NotRunningError, PortInUseError, first_of
from everwrite.server.common.settings.main_settings import MAIN_NODE_SETTINGS
from everwrite.server.tools.cmdline.config import config
from everwrite.server.tools.cmdline.support.options import echo_line, output_option
from everwrite.server.tools.cmdline.support.sections import LazyCommands, SectionedGroup
from everwrite.util.quantities import unit_of
from everwrite.util.terminal import escape_lines

if TYPE_CHECKING:
    from everwrite.server.common.settings.config import Loaded
    from everwrite.server.tools.labs.control import Answer

__all__ = ["main"]

EXIT_FAILED = 1
EXIT_USAGE = 2
EXIT_IN_USE = 3
EXIT_NOT_RUNNING = 4
EXIT_DAMAGED = 5
EXIT_INTERRUPTED = 130

DEFAULT_LAB = "everwrite-lab"
# `start` waits until a node is ready, which the lab itself bounds; everything else is a matter of moments.
LAB_SECONDS_MAX = 30.0
LAB_START_SECONDS_MAX = 150.0
# Between young collections. Python's default of 700 promotes the objects of requests in flight.
GC_ALLOCATIONS = 10_000
# The commands of other modules, as MODULE:NAME in this package.
COMMANDS = {
    "anycast": "traffic.anycast:anycast",
    "assess": "data.assess:assess",
    "backup": "data.backup:backup",
    "backups": "data.backup:backups",
    "bucket": "conflicts:bucket",
    "cluster": "cluster:cluster",
    "conflicts": "conflicts:conflicts",
    "database": "database:database",
    "dns": "traffic.dns:dns",
    "erase": "data.erase:erase",
    "erasures": "data.erase:erasures",
    "export": "data.transfer:export",
    "home": "home:home",
    "import": "data.transfer:import_",
    "kafka-sink": "data.kafka_sink:kafka_sink",
    "operations": "operations:operations",
    "ownership": "ownership:ownership",
    "preset": "preset:preset",
    "region": "region:region",
    "repair": "repair:repair",
    "repair-clock": "repair_clock:repair_clock",
    "resolver": "resolver:resolver",
    "restore": "data.backup:restore",
    "ring": "ring:ring",
    "share": "traffic.share:share",
    "status": "status:status",
    "tail": "data.tail:tail",
    "upgrade": "upgrade:upgrade",
    "user": "user:user",
    "why": "conflicts:why",
}


def main() -> NoReturn:
    """Run the command line; ends the process with a status as the module's docstring says."""
    gc.set_threshold(GC_ALLOCATIONS)
    # Nothing here uses BLAS, whose thread pool spins on every core when numpy is imported.
    os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
    try:
        # Returns what `ctx.exit` was given.
        status = cli.main(standalone_mode=False) or 0
    except click.exceptions.Exit as exit_:
        status = exit_.exit_code
    except click.ClickException as error:
        shown = io.StringIO()
        error.show(shown)
        click.echo(escape_lines(shown.getvalue()), nl=False, err=True)
        status = EXIT_USAGE
    except click.Abort, KeyboardInterrupt:
        status = EXIT_INTERRUPTED
    except BrokenPipeError:
        # The reader of our output has gone, as `head` does. Python would complain once more at exit.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        status = EXIT_FAILED
    except EverwriteError as error:
        click.echo(escape_lines(f"everwrite: {error}"), err=True)
        status = _status_of(error)
    sys.exit(status)


def _status_of(error: EverwriteError) -> int:
    match error:
        case NotRunningError():
            return EXIT_NOT_RUNNING
        case LockedError() | PortInUseError():
            return EXIT_IN_USE
        case ConfigError():
            return EXIT_USAGE
    return EXIT_FAILED


class _NodeCommand(click.Command):
    """A command with an option for each setting of a node, which are found out only when it is used."""

    _complete = False

    def get_params(self, ctx: click.Context) -> list[click.Parameter]:
        """Its own parameters, then the settings."""
        if not self._complete:
            self.params.extend(_setting_options())
            self._complete = True
        return super().get_params(ctx)

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write its own options, the main settings, and then the others."""
        from everwrite.server.common.settings.config import SETTINGS

        options = {(each.name or "").replace("__", "."): each for each in self.get_params(ctx)}
        main = [options.pop(path) for path in MAIN_NODE_SETTINGS]
        others = [options.pop(setting.path) for setting in SETTINGS if setting.path in options]
        for title, listed in (("Options", options.values()), ("Main settings", main), ("Other settings", others)):
            with formatter.section(title):
                formatter.write_dl([record for each in listed if (record := each.get_help_record(ctx))])


def _show_version(context: click.Context, _option: click.Parameter, wanted: bool) -> None:
    if wanted:
        context.invoke(version)
        context.exit()


@click.group(
    cls=SectionedGroup, commands=LazyCommands(COMMANDS), context_settings={"help_option_names": ["-h", "--help"]}
)
@click.option(
    "--version", is_flag=True, is_eager=True, expose_value=False, callback=_show_version, help="Print the version."
)
def cli() -> None:
    """Everwrite: a multi-region, active-active key-value database."""


cli.add_command(config)


@cli.command()
@output_option
def version(output: str) -> None:
    """Print the version."""
    import platform

    from everwrite.server.common.settings.version import software_version

    number = software_version()
    python = platform.python_version()
    click.echo(
        json.dumps({"everwrite": number, "python": python})
        if output == "json"
        else f"everwrite {number}, Python {python}"
    )


# ---- serve and config ----


def _setting_options() -> list[click.Parameter]:
    """The options that `serve` and `config show` share: one for each setting."""
    from everwrite.server.common.settings.config import SETTINGS

    options: list[click.Parameter] = [
        click.Option(
            ["--config", "file"],
            type=click.Path(path_type=Path),
            envvar="EVERWRITE_CONFIG",
            help="A TOML file of settings. Flags and EVERWRITE_* variables override it.",
        )
    ]
    for setting in SETTINGS:
        attributes: dict[str, Any] = {"help": setting.description, "metavar": setting.allowed.upper()}
        if setting.path == "insecure_bind":
            attributes |= {"is_flag": True, "default": None, "metavar": None}
        elif setting.path == "peers":
            attributes |= {"multiple": True, "metavar": "REGION[/NODE]=HOST:PORT"}
        elif setting.path == "buckets":
            attributes |= {"multiple": True, "metavar": "PREFIX=[LEVEL][@HOME][+POLICY]"}
        else:
            unit = unit_of(setting.path)
            attributes["metavar"] = _metavar(setting.allowed) if unit is None else unit.metavar
            attributes["help"] += f" [default: {setting.default}]" if setting.default else ""
        options.append(click.Option([setting.flag, setting.path.replace(".", "__")], **attributes))
    return options


def _metavar(allowed: str) -> str:
    if allowed.startswith("one of "):
        return allowed.removeprefix("one of ").replace(", ", "|")
    return {"a whole": "NUMBER", "a path": "PATH", "a host ": "HOST", "1 to 63": "NAME"}.get(allowed[:7], "TEXT")


def _loaded(file: Path | None, options: dict[str, Any]) -> Loaded:
    from everwrite.server.common.settings.config import load

    options = options | {listed: ",".join(options[listed]) or None for listed in ("peers", "buckets")}
    flags = {name.replace("__", "."): value for name, value in options.items() if value is not None}
    loaded = load(file, flags=flags, environment=os.environ)
    for warning in loaded.warnings:
        echo_line(f"everwrite: warning: {warning}", err=True)
    return loaded


def _end_with_parent(_ctx: click.Context, _parameter: click.Parameter, pid: int | None) -> None:
    if pid is not None:
        from everwrite.server.tools.labs.process import end_with_parent

        end_with_parent(pid)


parent_pid_option = click.option(
    "--parent-pid",
    type=int,
    hidden=True,
    expose_value=False,
    callback=_end_with_parent,
    help="Exit immediately when this process, which must be the parent, exits.",
)


@cli.command(cls=_NodeCommand)
@parent_pid_option
@click.option("--lab", "lab_folder", type=click.Path(path_type=Path), hidden=True, help="The lab that runs this node.")
def serve(lab_folder: Path | None, file: Path | None, **options: Any) -> None:
    """Run a node.

    It serves the Redis protocol and HTTP, replicates with its peers, and works without configuration. SIGTERM or
    Ctrl-C drains it within 10 s; a second one stops it immediately. SIGHUP reloads its settings and credentials.
    """
    # While the store opens and closes. Not SIG_IGN, which child processes would inherit.
    signal.signal(signal.SIGHUP, lambda _number, _frame: None)
    loaded = _loaded(file, options).config
    from everwrite.server.common.settings.certs import check_certs
    from everwrite.server.common.settings.token_keys import read_token_keys

    check_certs(loaded)
    if loaded.tls is not None:
        from everwrite.server.common.settings.client_tls import ClientTls

        ClientTls(loaded.tls, lambda _seconds: None)  # fail before the data directory is created
    if loaded.etcd is not None:
        from everwrite.server.control.config_sync.etcd_client import check_etcd

        check_etcd(loaded.etcd)
    if loaded.token_keys is not None:
        read_token_keys(loaded.token_keys, loaded.cluster)
    _serve(loaded, lab_folder, lambda: _loaded(file, options).config)


def _serve(config: Any, lab_folder: Path | None, load: Callable[[], Any]) -> None:
    gc.disable()  # the imports make many objects, and little garbage
    import trio

    from everwrite.server.common.util.cadence import BeatClock
    from everwrite.server.tools.cmdline.support.logs import log_to_stderr

    if "witness" in config.roles:
        from everwrite.server.runtime.witness import run_witness

        run = partial(run_witness, config)
    else:
        from everwrite.server.runtime.node import run_node
        from everwrite.storage.huge_pages import keep_spare_pages

        keep_spare_pages()
        lab = None
        if lab_folder:
            from everwrite.server.tools.labs.node_link import LabLink

            lab = LabLink(lab_folder)
        run = partial(run_node, config, lab, load)
        if config.certs is not None:
            # Otherwise the first comparison with a peer would stall the event loop to load numpy.
            importlib.import_module("everwrite.reconcile")
    log_to_stderr()
    gc.freeze()  # a full collection would otherwise stall the event loop to traverse every module
    gc.enable()
    try:
        trio.run(run, clock=BeatClock())
    except* EverwriteError as group:
        error = first_of(group)
    else:
        return
    raise error


@config.command(cls=_NodeCommand)
@click.option("--origin", is_flag=True, help="Show the source of each value.")
@click.option("--secrets", is_flag=True, help="Show alert_webhook and alert_command, which often hold credentials.")
@output_option
def show(origin: bool, secrets: bool, output: str, file: Path | None, **options: Any) -> None:
    """Print the settings of a single node.

    These are the settings that `serve` would use with the same flags, environment and file. The main ones come first.
    """
    loaded = _loaded(file, options)
    import msgspec

    from everwrite.server.common.settings.writer import to_toml

    hidden = [name for name in ("alert_webhook", "alert_command") if getattr(loaded.config, name) and not secrets]
    shown = msgspec.structs.replace(loaded.config, **dict.fromkeys(hidden, "(redacted)"))
    if output == "text":
        click.echo(to_toml(shown, loaded.origins if origin else None), nl=False)
        return
    values = msgspec.to_builtins(shown, enc_hook=str)
    click.echo(json.dumps({"settings": values, "origins": loaded.origins} if origin else values, indent=2))


# ---- certs ----


@cli.group()
def certs() -> None:
    """Create peer certificates and session token keys."""


folder_argument = click.argument("folder", metavar="DIR", type=click.Path(path_type=Path))
force_option = click.option("--force", is_flag=True, help="Overwrite existing files.")


@certs.command("init")
@folder_argument
@click.option("--cluster", default="everwrite", show_default=True, help="Name of the cluster.")
@force_option
def certs_init(folder: Path, cluster: str, force: bool) -> None:
    """Create a cluster's certificate authority.

    Writes ca.pem and ca.key to DIR, and tokens.key unless it exists. Every node needs ca.pem and tokens.key. Keep
    ca.key off the nodes: its holder can issue node certificates.
    """
    from everwrite.server.common.settings.certs import add_token_key, init_authority

    for path in init_authority(folder, cluster=cluster, force=force):
        click.echo(path)
    if not (folder / "tokens.key").exists():
        click.echo(add_token_key(folder))


@certs.command("tokens")
@folder_argument
def certs_tokens(folder: Path) -> None:
    """Add a signing key for session tokens.

    The key is added to tokens.key in DIR, which all nodes use as token_keys. The first key signs, and all are accepted.
    Once every node has the new key, move its line to the top.
    """
    from everwrite.server.common.settings.certs import add_token_key

    click.echo(add_token_key(folder))


@certs.command("node")
@folder_argument
@click.option("--region", required=True, help="Region of the node.")
@click.option("--name", help="Id of the node.  [default: <region>-0]")
@click.option(
    "--host",
    "hosts",
    multiple=True,
    help="A name or address of the node; can be repeated.  [default: localhost, 127.0.0.1, ::1]",
)
@click.option("--days", type=click.IntRange(1, 36500), default=825, show_default=True, help="Validity in days.")
@force_option
def certs_node(folder: Path, region: str, name: str | None, hosts: tuple[str, ...], days: int, force: bool) -> None:
    """Issue a node's certificate.

    The certificate authority in DIR signs it. Writes NAME.pem and NAME.key to DIR.
    """
    from everwrite.server.common.settings.certs import DEFAULT_HOSTS, make_node

    made = make_node(
        folder, region=region, node=name or f"{region}-0", hosts=hosts or DEFAULT_HOSTS, days=days, force=force
    )
    click.echo(made.cert)
    click.echo(made.key)


# ---- stores ----

store_argument = click.argument("path", metavar="STORE", type=click.Path(path_type=Path))


@cli.command()
@store_argument
@click.option(
    "--salvage",
    "to",
    metavar="TO",
    type=click.Path(path_type=Path),
    help="Copy all readable data to a new store in this directory.",
)
@output_option
@click.pass_context
def doctor(ctx: click.Context, path: Path, to: Path | None, output: str) -> None:
    """Check a closed store for corruption, and salvage it.

    Reads every file in the directory STORE without changing it, and reports the damage and the data lost. With
    --salvage, lists the keys that may be stale or incomplete. Exits with status 5 if there is damage.
    """
    from everwrite.tools.doctor import diagnose, salvage

    report, saved = salvage(path, to) if to is not None else (diagnose(path), None)
    if output == "json":
        click.echo(json.dumps(report.to_dict() | ({"salvaged": saved.to_dict()} if saved else {}), indent=2))
    else:
        click.echo(escape_lines(str(report)))
        if saved:
            click.echo(escape_lines(str(saved)))
    ctx.exit(0 if report.ok else EXIT_DAMAGED)


# ---- lab ----


def data_option[Command: Callable[..., Any]](command: Command) -> Command:
    """The lab's folder. The group has it too, so that it may stand before the command's name."""
    return click.option(
        "--data",
        metavar="DIR",
        type=click.Path(path_type=Path),
        help=f"Directory of the lab.  [default: {DEFAULT_LAB}]",
    )(command)


@cli.group(invoke_without_command=True)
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
def lab(
    ctx: click.Context,
    data: Path | None,
    regions: int,
    nodes: int,
    base_port: int,
    witness: bool,
    wan: bool,
    topology: str,
    given: tuple[str, ...],
) -> None:
    """Run a cluster of several regions on this machine.

    Without a command, starts the regions (by default us-east, eu-west and apac) in the foreground, and drains them on
    Ctrl-C. A restart in the same directory keeps the data. Run the commands below in another terminal.
    """
    ctx.obj = data
    if ctx.invoked_subcommand is not None:
        return
    from everwrite.server.tools.labs.plan import LabPlan

    plan = LabPlan(base_port=base_port, nodes=nodes, wan=wan, regions=regions, topology=topology, witness=witness)
    import trio

    from everwrite.server.tools.labs.lab import Lab, LabOptions
    from everwrite.server.tools.labs.settings import settings_for
    from everwrite.server.tools.labs.view import LiveView, PlainView

    options = LabOptions(_folder(data), plan, settings=settings_for(plan, given), watched=sys.stdout.isatty())
    view = LiveView() if options.watched else PlainView()
    try:
        ctx.exit(trio.run(Lab(options, view).run))
    finally:
        view.close()


def _folder(data: Path | None) -> Path:
    return data or Path(DEFAULT_LAB)


def _call(ctx: click.Context, data: Path | None, *request: str, timeout_seconds: float = LAB_SECONDS_MAX) -> Answer:
    from everwrite.server.tools.labs.control import call

    return call(_folder(data or ctx.obj), request[0], list(request[1:]), timeout_seconds=timeout_seconds)


@lab.command()
@click.argument("region")
@click.argument("other")
@data_option
@click.pass_context
def cut(ctx: click.Context, region: str, other: str, data: Path | None) -> None:
    """Cut the links between two regions."""
    click.echo(_call(ctx, data, "cut", region, other).message)


@lab.command()
@click.argument("regions", nargs=-1, metavar="[REGION OTHER]")
@data_option
@click.pass_context
def heal(ctx: click.Context, regions: tuple[str, ...], data: Path | None) -> None:
    """Heal the links between two regions, or all links."""
    if len(regions) not in (0, 2):
        raise click.UsageError("name two regions, or none to heal all links")
    click.echo(_call(ctx, data, "heal", *regions).message)


@lab.command()
@click.argument("node", metavar="REGION[/NODE]")
@data_option
@click.pass_context
def kill(ctx: click.Context, node: str, data: Path | None) -> None:
    """Kill a region, or one of its nodes.

    Sends SIGKILL. Nodes are numbered from 0.
    """
    click.echo(_call(ctx, data, "kill", node).message)


@lab.command()
@click.argument("node", metavar="REGION[/NODE]")
@click.option("--no-scrub", is_flag=True, help="Leave the damage for a read or the background scrub to find.")
@data_option
@click.pass_context
def corrupt(ctx: click.Context, node: str, no_scrub: bool, data: Path | None) -> None:
    """Flip a bit on a node's disk, and watch the repair.

    The node first writes its data to a table file and deletes its log, so that it needs another replica. Nodes are
    numbered from 0, which is the default.
    """
    from everwrite.client import Client
    from everwrite.server.tools.cmdline.repair import check_undamaged, run_repair
    from everwrite.server.tools.labs.corruption import find_node, flip_table_bit

    status = _call(ctx, data, "status").status
    assert status is not None
    target = find_node(status, node)
    folder = _folder(data or ctx.obj) / target.node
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
@click.pass_context
def start(ctx: click.Context, node: str, data: Path | None) -> None:
    """Start a region, or one of its nodes.

    Waits until the nodes are ready.
    """
    click.echo(_call(ctx, data, "start", node, timeout_seconds=LAB_START_SECONDS_MAX).message)


@lab.command()
@click.argument("region", required=False)
@data_option
@click.pass_context
def failover(ctx: click.Context, region: str | None, data: Path | None) -> None:
    """Demonstrate a failover under load.

    Kills a region while clients write, restarts it, and reports what the clients observed.
    """
    import trio

    from everwrite.server.tools.labs.failover import play

    trio.run(play, _folder(data or ctx.obj), region)


@lab.command()
@data_option
@output_option
@click.pass_context
def status(ctx: click.Context, data: Path | None, output: str) -> None:
    """Show the nodes and the links."""
    found = _call(ctx, data, "status").status
    import msgspec

    if found is None:
        raise EverwriteError("the lab's reply has no status: it may run another version")
    if output == "json":
        click.echo(json.dumps(msgspec.to_builtins(found), indent=2))
        return
    from everwrite.server.tools.labs.view import status_text

    click.echo(status_text(found))


if __name__ == "__main__":
    main()

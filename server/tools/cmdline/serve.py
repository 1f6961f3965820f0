"""`everwrite serve` and `everwrite config show`: the commands with an option for each setting of a node."""

import gc
import os
import signal
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from everwrite.errors import EverwriteError, first_of
from everwrite.server.common.settings.main_settings import MAIN_NODE_SETTINGS
from everwrite.server.tools.cmdline.support.options import echo_json, echo_line, output_option
from everwrite.util.quantities import unit_of

if TYPE_CHECKING:
    from everwrite.server.common.settings.config import Loaded

__all__ = ["parent_pid_option", "serve", "show"]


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


@click.command(cls=_NodeCommand)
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


@click.command(cls=_NodeCommand)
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
    echo_json({"settings": values, "origins": loaded.origins} if origin else values)

"""`everwrite import` and `everwrite export`."""

import gc
import json
import os
import re
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from everwrite.errors import ConfigError, translating
from everwrite.server.commands.auth.passwords import read_password_file
from everwrite.server.tools.cmdline.support.login import LOGIN_HINT, Login, current_login, login_options
from everwrite.server.tools.cmdline.support.node_api import redis_node_option
from everwrite.server.tools.cmdline.support.options import echo_line, output_option, stop_on_signal
from everwrite.server.tools.cmdline.support.progress import ProgressLine
from everwrite.util.quantities import plural

if TYPE_CHECKING:
    from everwrite.server.tools.transfer.connection import Endpoint
    from everwrite.server.tools.transfer.report import Report

__all__ = ["export", "import_", "inexact_option", "reporting", "source_of", "source_options"]

SOURCE_PASSWORD_VARIABLE: Final = "EVERWRITE_SOURCE_PASSWORD"
_PASSWORD_VARIABLES: Final = {"source": SOURCE_PASSWORD_VARIABLE, "target": "EVERWRITE_TARGET_PASSWORD"}
_FILE: Final[dict[str, Any]] = {"type": click.Path(path_type=Path), "metavar": "FILE"}
# The newest RDB version that each server loads.
_FORMATS: Final = {"redis-6": 9, "redis-7.0": 10, "redis-7.2": 11, "redis-7.4": 12, "valkey-8": 11, "valkey-9": 80}

_REDIS_OPTIONS: Final = {
    "password-file": "File whose first line is the {side}'s password.  [default: the password in ${variable}]",
    "tls-ca": "Use TLS to the {side}, and trust this certificate authority.",
    "tls-cert": "Use TLS to the {side}, and present this client certificate.",
    "tls-key": "Private key of --{side}-tls-cert, unless that file contains it.",
}


inexact_option = click.option(
    "--allow-inexact", is_flag=True, help="Warn instead of refusing if data may be missing, doubled or revived."
)


def _redis_options(side: str, command: Callable[..., None]) -> Callable[..., None]:
    for name, template in reversed(_REDIS_OPTIONS.items()):
        text = template.format(side=side, variable=_PASSWORD_VARIABLES[side])
        command = click.option(f"--{side}-{name}", **_FILE, help=text)(command)
    return command


def source_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add the options that `source_of` takes."""
    return _redis_options("source", command)


def source_of(
    source: str,
    source_password_file: Path | None,
    source_tls_ca: Path | None,
    source_tls_cert: Path | None,
    source_tls_key: Path | None,
) -> Endpoint | Path:
    """The server or file that the argument SOURCE names. Raises ConfigError and UsageError."""
    if "://" not in source:
        if re.fullmatch(r".+:\d+", source) and not Path(source).exists():
            raise click.UsageError("SOURCE is no file; write a server as redis://HOST:PORT")
        return Path(source)
    login = Login(None, None, source_tls_ca, source_tls_cert, source_tls_key)
    return _redis(source, "SOURCE", "source", source_password_file, login)


def _redis(url: str, option: str, side: str, password_file: Path | None, login: Login) -> Endpoint:
    variable = _PASSWORD_VARIABLES[side]
    password = read_password_file(password_file)[0] if password_file else os.fsencode(os.environ.get(variable, ""))
    hint = f"give the {side}'s password in --{side}-password-file or {variable}"
    return _endpoint(url, option, 6379, login, lambda: ("default", password) if password else None, hint)


@click.command("import")
@click.argument("source")
@click.option(
    "--to", "target", metavar="URL", default="redis://127.0.0.1:7379", show_default=True,
    help="Redis address of any node, as a redis:// or rediss:// URL.",
)  # fmt: skip
@click.option("--follow", is_flag=True, help="Keep applying the source's changes until Ctrl-C or SIGTERM.")
@click.option("--verify", is_flag=True, help="Compare both sides afterwards.")
@click.option("--verify-only", is_flag=True, help="Compare both sides, and write nothing.")
@click.option("--scan", is_flag=True, help="Read the source with SCAN instead of PSYNC, so that it does not fork.")
@click.option("--flush", is_flag=True, help="Delete all keys of the target, once the source is read. Never resumes.")
@click.option("--dry-run", is_flag=True, help="Check the rights, read the source and count its keys; write nothing.")
@click.option("--overwrite", is_flag=True, help="Also replace the keys and functions that this import has not written.")
@click.option("--allow-eviction", is_flag=True, help="Import a cache although the target's maxmemory evicts keys.")
@inexact_option
@source_options
@redis_node_option("target")
@login_options
@output_option
def import_(source: str, target: str, allow_inexact: bool, output: str, **flags: Any) -> None:
    """Import from Redis, Valkey or KeyDB.

    Copies all databases and functions, and a server's search indexes, into a running cluster.

    SOURCE is a redis://[USER@]HOST:PORT or rediss:// URL, an RDB or append-only file (also in gzip or zstd), or an AOF
    directory. Any node of a Redis Cluster stands for all its shards. An import that was stopped during --follow
    resumes; run it without --follow to finish it. It replaces no key that it has not written itself. The exit status
    is 0 only if all data has arrived, and the source is no longer being written.
    """
    from everwrite.server.tools.transfer.imports.importing import Options, import_file, import_server

    is_url = "://" in source
    if flags["verify_only"] and (flags["follow"] or flags["flush"] or flags["dry_run"]):
        raise click.UsageError("--verify-only writes nothing, so it excludes --follow, --flush and --dry-run")
    if not is_url and (flags["follow"] or flags["scan"]):
        raise click.UsageError("--follow and --scan need a redis:// URL as SOURCE")
    at = source_of(source, **{name: flags.pop(name) for name in [*flags] if name.startswith("source_")})
    to = _node(target, "--to")
    stop = threading.Event()
    options = Options(stop=stop, on_following=lambda: stop_on_signal(stop), **flags)
    with reporting(output, allow_inexact=allow_inexact) as report:
        if isinstance(at, Path):
            import_file(at, to, options, report)
        else:
            import_server(at, to, options, report)
    if options.dry_run:
        line = "would resume from the checkpoint" if report.resumed else f"would import {_contents(report)}"
        line += f", after deleting {plural(report.would_delete, 'key')}" * options.flush
        line += f"; {report.skipped:,} SKIPPED" * bool(report.skipped)
        _finish(report, output, [line, "dry run: nothing was changed"], dry_run=True, would_delete=report.would_delete)
        return
    lines = []
    if not options.verify_only:
        lines.append(
            f"imported {_contents(report)}"
            + f", replayed {plural(report.commands, 'command')}" * bool(report.commands)
            + f", copied {plural(report.recopied, 'changed key')}" * bool(report.recopied)
            + f"; {plural(report.expired, 'key')} had expired" * bool(report.expired)
            + f"; {report.skipped:,} SKIPPED" * bool(report.skipped)
        )
    if options.verify or options.verify_only or report.verified:
        lines.append(_verification(report))
    _finish(report, output, lines)


@click.command()
@click.argument("path", metavar="[FILE]", type=click.Path(path_type=Path, dir_okay=False), required=False)
@click.option(
    "--from", "source", metavar="URL", default="redis://127.0.0.1:7379", show_default=True,
    help="Redis address of any node, as a redis:// or rediss:// URL. With --to, several of one region may be named: "
    "redis://HOST:PORT,HOST:PORT.",
)  # fmt: skip
@click.option("--to", "target", metavar="URL", help="Write to this Redis or Valkey instead of a file.")
@click.option("--follow", is_flag=True, help="Keep the target current until Ctrl-C or SIGTERM.")
@click.option("--flush", is_flag=True, help="Delete all keys of the target first. Never resumes.")
@click.option("--overwrite", is_flag=True, help="Go on although another client has written to the target.")
@click.option("--verify/--no-verify", default=None, help="Compare both sides afterwards.  [default: unless --follow]")
@click.option("--verify-only", is_flag=True, help="Compare both sides, and write nothing.")
@click.option(
    "--for", "server", type=click.Choice(list(_FORMATS)),
    help="The server that has to load the file.  [default: the oldest Redis that can hold the data]",
)  # fmt: skip
@click.option("--this-region-only", is_flag=True, help="Leave out the regional keys of the other regions.")
@click.option("--force", is_flag=True, help="Replace FILE if it exists.")
@inexact_option
@partial(_redis_options, "target")
@redis_node_option("source")
@login_options
@output_option
def export(
    path: Path | None,
    source: str,
    target: str | None,
    server: str | None,
    force: bool,
    allow_inexact: bool,
    output: str,
    **live: Any,
) -> None:
    """Export to an RDB file or a running Redis.

    The copy has all databases and functions as the region of --from sees them, and the regional keys of the other
    regions under unused database numbers. The exit status is 0 only if all data has arrived.

    For FILE, keys are read one after the other: stop the writers for a consistent file.

    With --to, the target must be empty, or have the checkpoint of an earlier export, which then resumes. To cut over
    after --follow, stop the writers and run the command without it.
    """
    if path and str(path).startswith(("redis:/", "rediss:/")):
        raise click.UsageError("FILE is a URL; write a server as --to redis://HOST:PORT")
    if path is not None and target is None:
        this_region_only = live.pop("this_region_only")
        if given := [name for name, value in live.items() if value]:
            raise click.UsageError(f"--{given[0].replace('_', '-')} needs --to instead of FILE")
        if path.exists() and not force:
            raise ConfigError(f"{path} exists: add --force to replace it")
        _export_to_file(path, source, server, output, allow_inexact, this_region_only)
    elif path is None and target is not None:
        if server or force:
            raise click.UsageError("--for and --force are for FILE; --flush replaces the keys of a server")
        _export_to_server(source, target, output, allow_inexact, live)
    else:
        raise click.UsageError("name either FILE or --to")


def _export_to_server(source: str, target: str, output: str, allow_inexact: bool, flags: dict[str, Any]) -> None:
    from everwrite.server.tools.transfer.imports.importing import Options
    from everwrite.server.tools.transfer.live_export.mirroring import export_server

    if flags["verify_only"] and (flags["follow"] or flags["flush"]):
        raise click.UsageError("--verify-only writes nothing, so it excludes --follow and --flush")
    if flags["verify"] is None:
        flags["verify"] = not flags["follow"]
    login = Login(None, None, *(flags.pop(f"target_tls_{name}") for name in ("ca", "cert", "key")))
    to = _redis(
        target if "://" in target else f"redis://{target}", "--to", "target", flags.pop("target_password_file"), login
    )
    at, stop = _node(source, "--from", several=True), threading.Event()
    options = Options(stop=stop, on_following=lambda: stop_on_signal(stop), **flags)
    with reporting(output, allow_inexact=allow_inexact) as report:
        export_server(at, to, options, report)
    line = "resumed; " * report.resumed + f"exported {_contents(report)} to {to}"
    lines = [] if options.verify_only else [f"{line}, and sent {plural(report.commands, 'command')} for changes"]
    lines += [_verification(report)] * (options.verify or options.verify_only)
    lines[-1] += f"; {report.skipped:,} SKIPPED" * bool(report.skipped)
    _finish(report, output, lines)


def _export_to_file(
    path: Path, source: str, server: str | None, output: str, allow_inexact: bool, this_region_only: bool
) -> None:
    from everwrite.server.tools.transfer.exporting import export_file

    with reporting(output, allow_inexact=allow_inexact) as report:
        version = export_file(
            _node(source, "--from"), path, _FORMATS.get(server or ""), report, this_region_only=this_region_only
        )
    oldest = next(name for name, newest in _FORMATS.items() if newest >= version)
    line = f"exported {_contents(report)} to {path}"
    line += f" (RDB version {version}: {oldest} or later)" + f"; {report.skipped:,} SKIPPED" * bool(report.skipped)
    _finish(report, output, [line], path=str(path), rdb_version=version)


def _node(url: str, option: str, *, several: bool = False) -> Endpoint:
    login = current_login()
    return _endpoint(
        url if "://" in url else f"redis://{url}", option, 7379, login, login.credentials, LOGIN_HINT, several=several
    )


def _endpoint(
    url: str,
    option: str,
    port: int,
    login: Login,
    credentials: Callable[[], tuple[str, bytes] | None],
    hint: str,
    *,
    several: bool = False,
) -> Endpoint:
    """The server at `url`, by default on `port`. A user or password in the URL wins over `credentials`."""
    from everwrite.client.addresses import parse_target
    from everwrite.server.tools.transfer.connection import Endpoint

    with translating(ConfigError, ConfigError, f"{option}: "):
        parsed = parse_target([url], None, None)
    address, *others = parsed.regions[parsed.home]
    if (others and not several) or parsed.options or parsed.database:
        raise ConfigError(f"{option}: name one server, without a database or options: all databases are read")

    def merged() -> tuple[str, bytes] | None:
        given = credentials()
        user, password = given or ("default", b"")
        if not (given or parsed.username or parsed.password):
            return None
        return parsed.username or user, password if parsed.password is None else parsed.password.encode()

    merged()  # report an unusable password file now
    has_port = re.search(r":\d+(/\d*)?$", url.strip().rpartition("@")[2])
    tls = login.tls if parsed.tls or login.implies_tls else None
    alternates = tuple((each.host, each.port) for each in others)
    return Endpoint(address.host, address.port if has_port or others else port, tls, merged, hint, alternates)


def _status_line(state: dict[str, Any]) -> str:
    phase = state["phase"]
    if state["lag_seconds"] is not None and phase != "verifying":
        size = "" if state["lag_bytes"] is None else f", {plural(state['lag_bytes'], 'byte')}"
        down = " (disconnected)" * (state["method"] == "psync" and not size)
        counts = f"{plural(state['commands'], 'command')}, {plural(state['recopied'], 'key')} copied again"
        return f"{phase}{down}: lag {state['lag_seconds']:.1f} s{size}; {counts}"
    if phase == "replaying":
        return f"{phase}: {plural(state['commands'], 'command')}"
    share = "" if state["fraction"] is None else f", {state['fraction']:.0%}"
    count = state["verified" if phase == "verifying" else "keys"]
    return f"{phase}: {plural(count, 'key')}{share}" if count else phase


@contextmanager
def reporting(output: str, *, quiet: bool = False, allow_inexact: bool = True) -> Iterator[Report]:
    """A report whose messages and state appear on standard error. SIGTERM interrupts as Ctrl-C does."""
    from everwrite.server.tools.transfer.report import Report

    line, lock, done = ProgressLine(), threading.Lock(), threading.Event()

    def notify(text: str) -> None:
        with lock:
            line.clear()
            echo_line(json.dumps({"message": text}) if output == "json" else text, err=True)

    def show() -> None:
        while not done.wait(1.0 if output == "json" else 0.25):
            state = report.counters()
            with lock:
                if output == "json":
                    click.echo(json.dumps(state), err=True)
                else:
                    line.show(_status_line(state))

    report = Report(notify, quiet=quiet, allow_inexact=allow_inexact)
    # A batch is thousands of small objects without cycles.
    gc.set_threshold(200_000)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    ticker = threading.Thread(target=show, name="progress", daemon=True)
    ticker.start()
    try:
        yield report
    except KeyboardInterrupt:
        notify(f"interrupted after {plural(report.keys, 'key')}; the command can be repeated")
        raise
    finally:
        done.set()
        ticker.join()
        line.clear()


def _contents(report: Report) -> str:
    indexes = f", {plural(report.indexes, 'search index', 'search indexes')}" * bool(report.indexes)
    libraries = plural(report.functions, "function library", "function libraries")
    return f"{plural(report.keys, 'key')}{indexes} and {libraries}"


def _verification(report: Report) -> str:
    extra = f"; {plural(report.only_in_target, 'is', 'are')} only in the target" * bool(report.only_in_target)
    return f"verified {plural(report.verified, 'key')}: {plural(report.different, 'differs', 'differ')}{extra}"


def _finish(report: Report, output: str, lines: list[str], **more: object) -> None:
    report.begin("done")
    if output == "json":
        details = {"ok": report.ok, "problems": report.problems, "warnings": report.warnings, "gaps": report.gaps}
        click.echo(json.dumps(report.counters() | details | {"moved": report.moved} | more))
    else:
        for line in *report.moves(), *lines:
            echo_line(line)
    if not report.ok:
        click.get_current_context().exit(1)

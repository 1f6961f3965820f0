"""The options and the output that `everwrite backup`, `restore` and `backups` share."""

import json
import re
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
from click.core import ParameterSource

from everwrite.errors import BackupError
from everwrite.server.tools.cmdline.support.node_api import (
    NodeAddress,
)
from everwrite.server.tools.cmdline.support.options import echo_line
from everwrite.server.tools.cmdline.support.progress import ProgressLine
from everwrite.util.quantities import plural

if TYPE_CHECKING:
    from everwrite.integrity.backup import BackupInfo
    from everwrite.server.services.backup.repository import Entry, Repository
    from everwrite.server.services.backup.schedule import Outcome

__all__ = [
    "Reporter",
    "backup_option",
    "described",
    "interrupted_by_sigterm",
    "is_online",
    "key_option",
    "node_option",
    "open_repository",
    "plain",
    "repository_opener",
    "scratch_option",
    "size_text",
    "tell_offline",
]

_ERASURE_OPTIONS = ("erasures_from", "key_file", "scratch")

node_option = click.option(
    "--node", "address", type=NodeAddress(), metavar="HOST:PORT",
    help="HTTP address of any node of the running cluster, or its http:// or https:// URL.",
)  # fmt: skip
scratch_option = click.option(
    "--scratch", type=click.Path(exists=True, file_okay=False, path_type=Path), metavar="DIR",
    help="Where to rebuild the backup, which takes about its size.  [default: the temporary directory]",
)  # fmt: skip
key_option = click.option(
    "--key-file", type=click.Path(path_type=Path), metavar="FILE",
    help="The key that the backups are encrypted with, as `openssl rand -hex 32` makes it.",
)  # fmt: skip
backup_option = click.option("--backup", "backup_id", metavar="ID", help="A backup that `backups list` shows.")


def is_online(ctx: click.Context, offline_form: str, online_form: str) -> bool:
    """Which form the arguments have. Raises a usage error for a mixture."""
    online = ctx.params["address"] is not None
    if online == (ctx.params["to"] is not None):
        raise click.UsageError(f"give either {online_form} for a running cluster, or {offline_form} for a closed store")
    for param in ctx.command.params:
        given = ctx.get_parameter_source(param.name or "") is ParameterSource.COMMANDLINE
        # The login, the key and the scratch directory may be those of the source of erasures.
        is_allowed = ctx.params.get("erasures_from") and (not param.expose_value or param.name in _ERASURE_OPTIONS)
        if not online and given and not is_allowed and param.name not in ("path", "to", "output"):
            raise click.UsageError(f"{param.opts[0]} needs --node")
    if not online and any(re.match("(?i)s3:/", str(ctx.params[name])) for name in ("path", "to")):
        raise click.UsageError("s3:// needs --node")
    return online


def repository_opener(location: str, key_file: Path | None, reporter: Reporter) -> Callable[[], Repository]:
    """A function that opens the repository. It reads the key only once, since the file may be a pipe."""
    from everwrite.server.services.backup.destinations import open_destination
    from everwrite.server.services.backup.encryption import EncryptionKey
    from everwrite.server.services.backup.repository import Repository

    key = None if key_file is None else EncryptionKey.read(key_file)
    return lambda: Repository(open_destination(location, reporter.warning), key)


def open_repository(location: str, key_file: Path | None, reporter: Reporter) -> Repository:
    """The repository at a directory or an s3:// URL."""
    return repository_opener(location, key_file, reporter)()


@contextmanager
def interrupted_by_sigterm() -> Iterator[None]:
    """Locks, snapshots and scratch files are then released as after Ctrl-C."""
    main = threading.current_thread() is threading.main_thread()
    before = signal.signal(signal.SIGTERM, signal.default_int_handler) if main else None
    try:
        yield
    finally:
        if before is not None:
            signal.signal(signal.SIGTERM, before)


def size_text(count: int) -> str:
    """A number of bytes in KiB or MiB."""
    return f"{count / (1 << 20):,.1f} MiB" if count >= 1 << 20 else f"{count / 1024:.1f} KiB"


def described(entry: Entry) -> dict[str, Any]:
    """A backup as the JSON output shows it."""
    from everwrite.server.services.backup.restoring import iso_time

    found, archive = entry
    tables = sum(part.size for source in found.sources for part in source.parts())
    return {
        "id": found.id,
        "from": iso_time(found.cut_ms),
        "until": iso_time(archive.until_ms),
        "from_ms": found.cut_ms,
        "until_ms": archive.until_ms,
        "keys": found.keys,
        "keys_until": archive.keys,
        "keys_estimated": len(found.sources) > 1,
        "region": found.region,
        "nodes": [source.node for source in found.sources],
        "bytes": tables + sum(archive.log_ends) - sum(source.log_start for source in found.sources),
        "lagging_regions": archive.missing,
        "gaps": found.coverage and plain(found.coverage.gaps()),
        "positions_ms": found.coverage and found.coverage.positions,
    }


class Reporter:
    """A `schedule.Observer` that prints results to standard output, and all else to standard error."""

    def __init__(self, output: str, *, allow_inexact: bool = False) -> None:
        self._output, self._line, self._allow_inexact = output, ProgressLine(), allow_inexact
        click.get_current_context().call_on_close(self._line.clear)

    def progress(self, activity: str, done: int, total: int) -> None:
        """Redraw the progress line."""
        amounts = f"{done:,} of {total:,}" if activity.endswith("keys") else f"{size_text(done)} of {size_text(total)}"
        self._line.show(f"{activity}: {amounts}")

    def warning(self, text: str) -> None:
        """Print a warning."""
        self._line.clear()
        echo_line(f"everwrite: warning: {text}", err=True)

    def refuse(self, text: str) -> None:
        """Raise `BackupError`, or with --allow-inexact only warn."""
        if not self._allow_inexact:
            raise BackupError(f"{text}. Nothing was changed; to go on anyway, add --allow-inexact")
        self.warning(text)

    def result(self, content: dict[str, Any], *lines: str) -> None:
        """Print `content` as JSON, or else the lines."""
        self._line.clear()
        for line in [json.dumps(content)] if self._output == "json" else lines:
            echo_line(line)

    def backed_up(self, outcome: Outcome) -> None:
        """Print the result of one backup."""
        from everwrite.server.services.backup.repository import Archive, Entry

        shown = described(Entry(outcome.backup, Archive.of(outcome.backup)))
        text = f"backup {shown['id']}: {size_text(shown['bytes'])} from {', '.join(shown['nodes'])}"
        text += f"; {size_text(outcome.stored_bytes)} newly stored"
        if outcome.backup.is_unfilled:
            text += "; INCOMPLETE"
        elif outcome.keys is not None:
            text += f"; verified, {plural(outcome.keys, 'key')}"
        shown |= {"stored_bytes": outcome.stored_bytes, "verified_keys": outcome.keys, "pruned": outcome.pruned}
        self.result(shown, text, *(f"deleted backup {name}" for name in outcome.pruned))


def tell_offline(info: BackupInfo, to: Path | None, output: str, **more: int) -> None:
    """Print the result of an offline backup or restore. `more`: further fields of the JSON output."""
    files, size = len(info.files), info.bytes
    if output == "json":
        click.echo(json.dumps({"path": str(to), "files": files, "bytes": size, "moment_ms": info.moment_ms} | more))
    else:
        click.echo(f"{to}: {plural(files, 'file')}, {plural(size, 'byte')}")


def plain(structs: object) -> Any:
    """Structs as the dicts and lists that `json` takes."""
    import msgspec  # too slow for --help

    return msgspec.to_builtins(structs)

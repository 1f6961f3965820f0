"""`everwrite backup`, `restore` and `backups`: of a running cluster with --node, and else of a closed store."""

from __future__ import annotations

import functools
import json
import math
import os
import re
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import asdict
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
from click.core import ParameterSource

from everwrite.crdt.database_keys import database_number, instance_id
from everwrite.errors import BackupError, CorruptionError, EverwriteError
from everwrite.server.common.util.addresses import normalize_address
from everwrite.server.tools.cmdline.data.transfer import inexact_option
from everwrite.server.tools.cmdline.support.login import login_options
from everwrite.server.tools.cmdline.support.node_api import (
    NodeAddress,
    any_node,
    node_session,
    redis_client,
    tls_prefix,
)
from everwrite.server.tools.cmdline.support.options import DRY_RUN_NOTE, Seconds, echo_line, output_option
from everwrite.server.tools.cmdline.support.progress import ProgressLine
from everwrite.util.quantities import parse_duration, parse_size, plural

if TYPE_CHECKING:
    from everwrite.client.blocking import Client
    from everwrite.integrity.backup import BackupInfo
    from everwrite.server.commands.handlers.flush_history import Flush
    from everwrite.server.services.backup.key_writer import Existing
    from everwrite.server.services.backup.repository import Catalog, Entry, Repository
    from everwrite.server.services.backup.restoring import Restore, Result
    from everwrite.server.services.backup.retention import Retention
    from everwrite.server.services.backup.schedule import Outcome

__all__ = ["backup", "backups", "restore"]

EXIT_DAMAGED = 5
DAY_SECONDS = 86_400
_ERASURE_OPTIONS = ("erasures_from", "key_file", "scratch")

_node_option = click.option(
    "--node", "address", type=NodeAddress(), metavar="HOST:PORT",
    help="HTTP address of any node of the running cluster, or its http:// or https:// URL.",
)  # fmt: skip
_scratch_option = click.option(
    "--scratch", type=click.Path(exists=True, file_okay=False, path_type=Path), metavar="DIR",
    help="Where to rebuild the backup, which takes about its size.  [default: the temporary directory]",
)  # fmt: skip
_key_option = click.option(
    "--key-file", type=click.Path(path_type=Path), metavar="FILE",
    help="The key that the backups are encrypted with, as `openssl rand -hex 32` makes it.",
)  # fmt: skip
_backup_option = click.option("--backup", "backup_id", metavar="ID", help="A backup that `backups list` shows.")


def _parse_keep(_ctx: click.Context, _param: click.Parameter, text: str | None) -> Retention | None:
    if text is None:
        return None
    from everwrite.server.services.backup.retention import Retention

    if re.fullmatch(r"[0-9.]+\s*m", text.strip(), re.IGNORECASE):
        # Months mistaken for minutes would delete nearly all backups.
        raise click.BadParameter(f"{text!r} is ambiguous: write minutes as 30min, and months as days, such as 90d")
    try:
        if re.fullmatch(r"[0-9]{1,9}", text.strip()) and int(text):
            return Retention(newest=int(text))
        if re.search("[a-zA-Z]", text) and (seconds := parse_duration(text, "seconds")):
            return Retention(seconds=seconds)
    except ValueError:
        pass
    raise click.BadParameter(f"{text!r} must be a number of backups, such as 10, or a duration, such as 7d")


def _parse_rate(_ctx: click.Context, _param: click.Parameter, text: str) -> int:
    try:
        return parse_size(text.removesuffix("/s"))
    except ValueError as error:
        raise click.BadParameter(f"{text!r} {error}") from None


def _parse_time(_ctx: click.Context, _param: click.Parameter, text: str | None) -> int | None:
    """Unix ms. A time without a zone is refused: guessing wrong would restore another hour."""
    if text is None:
        return None
    text = text.strip()
    try:
        if found := re.fullmatch(r"(.*[a-z])\s+ago", text, re.IGNORECASE):
            at_ms = int(time.time() * 1000) - parse_duration(found[1], "ms")
        elif found := re.fullmatch(r"@?([0-9]{10})(?:\.([0-9]+))?|([0-9]{13})", text):
            at_ms = int(found[3] or found[1] + (found[2] or "").ljust(3, "0")[:3])
        else:
            moment = datetime.fromisoformat(re.sub(r"\s*(UTC|Z)$", "Z", text.upper()).replace(" +", "+"))
            if moment.tzinfo is None:
                raise click.BadParameter(f"{text!r} needs a time zone, such as Z or +02:00")
            at_ms = int(moment.replace(microsecond=0).timestamp()) * 1000 + moment.microsecond // 1000
        if 0 <= at_ms < 10**14:
            return at_ms
    except ValueError:
        pass
    raise click.BadParameter(f"{text!r} must be like 2026-12-24T18:30:00Z, a Unix time, or '5m ago'")


def _is_online(ctx: click.Context, offline_form: str, online_form: str) -> bool:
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


def _opener(location: str, key_file: Path | None, reporter: _Reporter) -> Callable[[], Repository]:
    """It reads the key only once, since the file may be a pipe."""
    from everwrite.server.services.backup.destinations import open_destination
    from everwrite.server.services.backup.encryption import EncryptionKey
    from everwrite.server.services.backup.repository import Repository

    key = None if key_file is None else EncryptionKey.read(key_file)
    return lambda: Repository(open_destination(location, reporter.warning), key)


def _open(location: str, key_file: Path | None, reporter: _Reporter) -> Repository:
    return _opener(location, key_file, reporter)()


@contextmanager
def _interrupted_by_sigterm() -> Iterator[None]:
    """Locks, snapshots and scratch files are then released as after Ctrl-C."""
    main = threading.current_thread() is threading.main_thread()
    before = signal.signal(signal.SIGTERM, signal.default_int_handler) if main else None
    try:
        yield
    finally:
        if before is not None:
            signal.signal(signal.SIGTERM, before)


def _size(count: int) -> str:
    return f"{count / (1 << 20):,.1f} MiB" if count >= 1 << 20 else f"{count / 1024:.1f} KiB"


def _described(entry: Entry) -> dict[str, Any]:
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
        "gaps": found.coverage and _plain(found.coverage.gaps()),
        "positions_ms": found.coverage and found.coverage.positions,
    }


class _Reporter:
    """A `schedule.Observer` that prints results to standard output, and all else to standard error."""

    def __init__(self, output: str, *, allow_inexact: bool = False) -> None:
        self._output, self._line, self._allow_inexact = output, ProgressLine(), allow_inexact
        click.get_current_context().call_on_close(self._line.clear)

    def progress(self, activity: str, done: int, total: int) -> None:
        amounts = f"{done:,} of {total:,}" if activity.endswith("keys") else f"{_size(done)} of {_size(total)}"
        self._line.show(f"{activity}: {amounts}")

    def warning(self, text: str) -> None:
        self._line.clear()
        echo_line(f"everwrite: warning: {text}", err=True)

    def refuse(self, text: str) -> None:
        if not self._allow_inexact:
            raise BackupError(f"{text}. Nothing was changed; to go on anyway, add --allow-inexact")
        self.warning(text)

    def result(self, content: dict[str, Any], *lines: str) -> None:
        self._line.clear()
        for line in [json.dumps(content)] if self._output == "json" else lines:
            echo_line(line)

    def backed_up(self, outcome: Outcome) -> None:
        from everwrite.server.services.backup.repository import Archive, Entry

        shown = _described(Entry(outcome.backup, Archive.of(outcome.backup)))
        text = f"backup {shown['id']}: {_size(shown['bytes'])} from {', '.join(shown['nodes'])}"
        text += f"; {_size(outcome.stored_bytes)} newly stored"
        if outcome.backup.is_unfilled:
            text += "; INCOMPLETE"
        elif outcome.keys is not None:
            text += f"; verified, {plural(outcome.keys, 'key')}"
        shown |= {"stored_bytes": outcome.stored_bytes, "verified_keys": outcome.keys, "pruned": outcome.pruned}
        self.result(shown, text, *(f"deleted backup {name}" for name in outcome.pruned))


@click.command()
@click.argument("path", metavar="DEST|STORE")
@click.argument("to", metavar="[TO]", type=click.Path(path_type=Path), required=False)
@_node_option
@click.option("--every", type=Seconds(1), metavar="DURATION", help="Keep running, and back up at this interval.")
@click.option(
    "--keep", metavar="N|DURATION", callback=_parse_keep,
    help="After each backup, delete all but the newest N, or those not needed for this period.  [default: keep all]",
)  # fmt: skip
@click.option(
    "--archive-log", is_flag=True,
    help="Keep running, and copy the log between backups, for `restore --at`. --every is 24h by default.",
)  # fmt: skip
@click.option(
    "--archive-interval", type=Seconds(1, 3600), default=1, show_default=True, metavar="DURATION",
    help="Pause between two copies of the log.",
)  # fmt: skip
@click.option(
    "--standby", metavar="REGION",
    help="Keep the schedule only while REGION's own command, which has the same DEST, is down or failing.",
)  # fmt: skip
@click.option("--verify", is_flag=True, help="Read each backup back and rebuild it, before old ones are deleted.")
@click.option("--full", is_flag=True, help="Copy everything again, also what DEST has.")
@click.option("--dry-run", is_flag=True, help="Check the cluster and DEST, and list what --keep would delete.")
@click.option(
    "--rate", default="16MB", show_default=True, metavar="SIZE", callback=_parse_rate,
    help="Bytes per second to read from the cluster; 0 for no limit.",
)  # fmt: skip
@_scratch_option
@_key_option
@login_options
@output_option
@click.pass_context
def backup(
    ctx: click.Context,
    path: str,
    to: Path | None,
    address: str | None,
    every: int | None,
    keep: Retention | None,
    archive_log: bool,
    archive_interval: int,
    standby: str | None,
    verify: bool,
    full: bool,
    dry_run: bool,
    rate: int,
    scratch: Path | None,
    key_file: Path | None,
    output: str,
) -> None:
    """Back up a running cluster, or a closed store.

    A cluster is backed up to DEST, by default through a node of the profile or 127.0.0.1:7380; the closed store in
    STORE to the new directory TO.

    DEST is a directory or s3://BUCKET/PATH. Only what it lacks is copied, so repeating the command also resumes an
    interrupted backup.

    \b
        everwrite backup --node 10.0.0.1:7380 /mnt/backups
        everwrite backup --node 10.0.0.1:7380 s3://backups/shop --every 6h --keep 7d --archive-log
        everwrite backup data copy-of-data
    """
    if address is None and to is None:
        address = ctx.params["address"] = any_node()
    if not _is_online(ctx, "STORE TO", "--node HOST:PORT DEST"):
        from everwrite.api.database import open_database

        with open_database(path, create=False) as db:
            _tell_offline(db.backup(ctx.params["to"]), to, output)
        return
    from everwrite.server.services.backup.nodes import Nodes
    from everwrite.server.services.backup.schedule import BackupPlan, back_up, preview_retention
    from everwrite.server.tools.cmdline.data.shared_schedule import SharedSchedule

    if not archive_log and ctx.get_parameter_source("archive_interval") is ParameterSource.COMMANDLINE:
        raise click.UsageError("--archive-interval needs --archive-log")
    seconds = every or (DAY_SECONDS if archive_log else math.inf)
    if standby is not None and seconds == math.inf:
        raise click.UsageError("--standby needs --every or --archive-log")
    plan = BackupPlan(rate, full, verify, scratch, keep, seconds, archive_interval if archive_log else None)
    reporter = _Reporter(output)
    open_repository = _opener(path, key_file, reporter)
    repository = open_repository()
    try:
        with _interrupted_by_sigterm(), node_session(address or "") as fetch:
            if dry_run:
                names = preview_retention(Nodes(fetch), repository, keep)
                lines = [f"would delete backup {name}" for name in names]
                reporter.result({"dry_run": True, "pruned": names}, *lines, DRY_RUN_NOTE)
            elif seconds == math.inf:
                back_up(Nodes(fetch), repository, plan, reporter)
            else:
                SharedSchedule(Nodes(fetch), open_repository, reporter, address or "", standby).run(plan)
    except KeyboardInterrupt:
        if seconds == math.inf:
            reporter.warning("interrupted; the same command resumes the backup")
            raise


@click.command()
@click.argument("path", metavar="SOURCE|BACKUP")
@click.argument("to", metavar="[TO]", type=click.Path(path_type=Path), required=False)
@_node_option
@click.option(
    "--at", "at_ms", metavar="TIME", callback=_parse_time,
    help="ISO 8601 with a zone, a Unix time, or '5m ago'.  [default: the latest restorable time]",
)  # fmt: skip
@click.option("--before-flush", is_flag=True, help="Undo the last FLUSHALL, or the last FLUSHDB in its database.")
@_backup_option
@click.option("--prefix", default="", help="Restore only the keys that begin with this text.")
@click.option("--key", help="Restore only this key.")
@click.option(
    "--database", "databases", type=click.IntRange(0, 15), multiple=True,
    help="Restore only this Redis database; can be repeated.",
)  # fmt: skip
@click.option(
    "--from-region", metavar="REGION",
    help="Of regional databases, restore this region's keys into the node's region.  [default: the node's region]",
)  # fmt: skip
@click.option(
    "--existing", type=click.Choice(["refuse", "keep", "overwrite", "replace"]), default="refuse", show_default=True,
    help="If the cluster has keys within the prefix and databases: stop, keep them, overwrite those that the backup "
    "has, or also delete those that it lacks.",
)  # fmt: skip
@click.option(
    "--allow-empty", is_flag=True, help="Go on although no key is restored. --existing replace then only deletes."
)
@click.option("--allow-eviction", is_flag=True, help="Restore more than maxmemory holds, and let the cluster evict.")
@inexact_option
@click.option("--dry-run", is_flag=True, help="Rebuild the backup, count the keys that would change, and stop.")
@click.option(
    "--config/--no-config", default=None,
    help="Add the settings, scripts and users that the cluster lacks.  [default: if all keys go to another cluster]",
)  # fmt: skip
@click.option(
    "--redis", metavar="HOST:PORT", help="The cluster's Redis address.  [default: the node's host and Redis port]"
)
@click.option(
    "--erasures-from", metavar="PLACE",
    help="Leave out of an offline BACKUP the keys that were erased since, as known to a node's HOST:PORT, the DEST of "
    "online backups, a later offline backup, or a stopped node's data directory.",
)  # fmt: skip
@_scratch_option
@_key_option
@login_options
@output_option
@click.pass_context
def restore(
    ctx: click.Context,
    path: str,
    to: Path | None,
    address: str | None,
    at_ms: int | None,
    before_flush: bool,
    backup_id: str | None,
    prefix: str,
    key: str | None,
    databases: tuple[int, ...],
    from_region: str | None,
    existing: Existing,
    allow_empty: bool,
    allow_eviction: bool,
    allow_inexact: bool,
    dry_run: bool,
    config: bool | None,
    redis: str | None,
    erasures_from: str | None,
    scratch: Path | None,
    key_file: Path | None,
    output: str,
) -> None:
    """Restore a backup, optionally to a point in time.

    Restores from SOURCE into a running cluster of any size, or makes a store in TO from the offline BACKUP.

    SOURCE is the DEST of `everwrite backup --node`. The keys are written anew, and replicate to all regions.
    An offline backup becomes a store with an origin of its own.

    \b
        everwrite restore /mnt/backups --node 10.0.0.1:7380 --at 2026-12-24T18:30:00Z
        everwrite restore /mnt/backups --node 10.0.0.1:7380 --prefix cart: --existing overwrite
        everwrite restore copy-of-data data --erasures-from 10.0.0.1:7380
    """
    if not _is_online(ctx, "BACKUP TO", "SOURCE --node HOST:PORT"):
        _restore_offline(path, ctx.params["to"], erasures_from, scratch, key_file, output)
        return
    if erasures_from is not None:
        raise click.UsageError("--erasures-from is for an offline backup: with --node, erased keys are always left out")
    from everwrite.server.common.settings.global_settings import regional_in, regional_prefixes
    from everwrite.server.services.backup.download import downloading
    from everwrite.server.services.backup.key_writer import Scope
    from everwrite.server.services.backup.nodes import Nodes
    from everwrite.server.services.backup.restoring import (
        Restore,
        choose,
        flushes_of,
        flushes_within,
        is_source,
        iso_time,
        spared_by,
    )
    from everwrite.server.services.backup.selection import suitable
    from everwrite.server.tools.cmdline.data.restore_registration import RestoreRegistration

    if before_flush and at_ms is not None:
        raise click.UsageError("--before-flush excludes --at")
    address = address or ""
    for name in "prefix", "key":
        if not ctx.params[name] and ctx.get_parameter_source(name) is ParameterSource.COMMANDLINE:
            # Probably an unset shell variable.
            raise click.BadParameter("it is empty; leave it out to restore all keys", param_hint=f"--{name}")
    if key and prefix:
        raise click.UsageError("--key excludes --prefix")
    tls = bool(tls_prefix(address)) or (redis or "").strip().lower().startswith("rediss://")
    try:
        redis = redis and normalize_address(redis, {"redis": 7379, "rediss": 7379})
    except ValueError as error:
        raise click.BadParameter(f"it {error}", param_hint="--redis") from None
    reporter = _Reporter(output, allow_inexact=allow_inexact)
    repository = _open(path, key_file, reporter)
    catalog = repository.catalog()
    with _interrupted_by_sigterm(), node_session(address) as fetch, ExitStack() as clients:
        nodes = Nodes(fetch)
        target = nodes.layout()
        scope = Scope(
            sorted({*databases}) or range(16),
            os.fsencode(key or prefix),
            from_region or target.region,
            is_key=bool(key),
        )
        in_place = is_source(target, catalog.entries) and len(target.regions) > 1
        regional = regional_in(nodes.settings()) if in_place else []
        entries = catalog.entries
        if backup_id is None:
            catalog = catalog._replace(entries=suitable(entries, scope, target.region, at_ms))
        elif before_flush:
            catalog = catalog._replace(entries=[choose(catalog, backup_id, None)[0]], damaged={})
        known = [flush for flush in flushes_of(entries, target) if flush.at_ms > catalog.entries[0].backup.cut_ms]
        flushes, until_ms = flushes_within(known, scope, regional), at_ms
        if before_flush:
            at_ms, databases = _before_last_flush(catalog, flushes, databases, reporter)
            until_ms = [*flushes][-1].at_ms
            if regional:
                spared = [number for number in regional if number in scope.databases and number not in databases]
                _check_instances(
                    [*flushes][-1], spared if databases else [], scope.region, target.regions, at_ms, reporter
                )
            spares, numbers, last = None, sorted({*databases}) or scope.databases, [*flushes][-1]
            if in_place and last.region not in (0, instance_id(0, scope.region)):
                prefixes = tuple(regional_prefixes(nodes.settings()))
                spares = spared_by(last, scope.region, regional, prefixes)
                unflushed = tuple(each for each in prefixes if any(spares(number, each) for number in numbers))
                _check_prefixes(unflushed, last.region, target.regions, at_ms, reporter)
            undone = {
                number: {each.client_region for each in flushes if each.at_ms > at_ms and number in flushes[each]}
                for number in (numbers if in_place else ())
            }
            scope = Scope(numbers, scope.prefix, scope.region, spares, undone, scope.is_key)
        elif at_ms is None and backup_id is None:
            at_ms = _latest_time(catalog, flushes, existing, reporter)
        entry, at_ms = choose(catalog, backup_id, at_ms)
        job = Restore(
            entry,
            at_ms,
            scope,
            reporter.refuse,
            existing,
            config,
            dry_run,
            allow_empty,
            from_region is not None,
            allow_eviction,
        )
        if backup_id is None:
            _explain_choice(entries, job, until_ms or math.inf, reporter, before_flush=before_flush)
        redis = redis or f"{address.removeprefix('https://').rpartition(':')[0]}:{target.redis_port}"

        @functools.cache
        def client_of(database: int) -> Client:
            return clients.enter_context(redis_client(redis, database, tls=tls))

        def kept(directory: Path) -> None:
            reporter.warning(
                f"the download stays in {directory}, unencrypted: repeat the command to resume, or delete it"
            )

        try:
            operation = RestoreRegistration(redis, path, job, reporter.progress, reporter.warning, tls=tls)
            with closing(operation), downloading(repository, scratch, kept) as download:
                result = job.run(download, nodes, target, client_of, operation)
        except KeyboardInterrupt, EverwriteError:
            if job.started:
                mode = "keep" if existing == "refuse" else existing
                options = "--before-flush" if scope.spares or scope.flushed_in else f"--at {at_ms}"
                options += f"{_database_options(databases)} --existing {mode}"
                options += f" --from-region {from_region}" if from_region else ""
                reporter.warning(f"the restore is incomplete; to finish, repeat it with {options}")
            raise
    for text in result.warnings:
        reporter.warning(text)
    if result.unflushed:
        reporter.warning(
            f"residency rules kept keys from the flush, so they are unchanged; to restore them too, use --at "
            f"{iso_time(at_ms)} instead of --before-flush, in a region that stores them"
        )
    _tell_restored(reporter, entry, at_ms, result, dry_run=dry_run)
    ctx.exit(int(bool(result.indexes.refused) and not allow_inexact))


def _explain_choice(
    entries: list[Entry], job: Restore, wanted_ms: float, reporter: _Reporter, *, before_flush: bool
) -> None:
    """Name a later backup that was passed over. Raises `BackupError` if another one has more writes."""
    from everwrite.server.services.backup.restoring import iso_time
    from everwrite.server.services.backup.selection import ahead_of, much_newer

    def options(entry: Entry) -> str:
        # By itself, --backup leaves out the archived log.
        time_ms = int(min(entry.archive.until_ms, wanted_ms))
        needs_time = time_ms > entry.backup.cut_ms and not before_flush
        return f"--backup {entry.backup.id}" + f" --at {iso_time(time_ms)}" * needs_time

    def refusal(text: str, other: Entry) -> BackupError:
        return BackupError(f"{text}. Nothing was changed: choose one with {options(chosen)} or {options(other)}")

    chosen, at_ms = job.entry, job.at_ms
    if newer := much_newer(entries, chosen, job.scope, wanted_ms):
        text = (
            f"backup {chosen.backup.id} of {chosen.backup.region} fits these keys best, but ends at {iso_time(at_ms)}, "
            f"and backup {newer.backup.id} of {newer.backup.region} has a much newer state of some of them"
        )
        raise refusal(text, newer)
    if later := [each for each, _ in entries if at_ms < each.cut_ms < wanted_ms]:
        cause = "is incomplete" if later[-1].is_unfilled else f"has the keys of {later[-1].region}, which fit less well"
        reporter.warning(f"backup {later[-1].id} is newer, but {cause}; --backup chooses it")
    if found := ahead_of(entries, chosen, at_ms):
        text = (
            f"backup {chosen.backup.id} may lack writes of {', '.join(found[1])} that backup {found[0].backup.id} has"
        )
        raise refusal(text, found[0])


def _database_options(databases: tuple[int, ...]) -> str:
    return "".join(f" --database {each}" for each in databases)


def _unless_all(databases: tuple[int, ...]) -> tuple[int, ...]:
    return databases if len(databases) < 16 else ()


def _check_instances(
    flush: Flush, spared: list[int], region: str, regions: list[str], at_ms: int, reporter: _Reporter
) -> None:
    """Name the regional databases that undoing `flush` in `region` leaves out. `spared`: those of that region."""
    from everwrite.server.services.backup.restoring import flushed_instances, iso_time

    for number, other in flushed_instances(flush, regions):
        if other != region:
            reporter.refuse(
                f"the flush also emptied database {number} of {other}: restore it with --at {iso_time(at_ms)} "
                f"--database {number} --from-region {other} at a node of {other}"
            )
    for number in spared if flush.database is None and not flush.databases else ():
        reporter.refuse(
            f"regional database {number} is left out, because an earlier release did not record the region of the "
            f"flush: restore it with --at {iso_time(at_ms)} --database {number} at a node of that region"
        )


def _check_prefixes(prefixes: tuple[bytes, ...], tag: int, regions: list[str], at_ms: int, reporter: _Reporter) -> None:
    """Name the regional prefixes that were flushed in another region, which has this `region_tag`."""
    from everwrite.server.services.backup.restoring import iso_time

    region = next((each for each in regions if instance_id(0, each) == tag), "a former region")
    for prefix in map(bytes.decode, prefixes):
        reporter.refuse(
            f"the regional prefix {prefix} is left out, because the flush emptied that of {region}: restore it with "
            f"--at {iso_time(at_ms)} --prefix {prefix} --from-region {region} at a node of {region}"
        )


def _before_last_flush(
    catalog: Catalog, flushes: dict[Flush, tuple[int, ...]], databases: tuple[int, ...], reporter: _Reporter
) -> tuple[int, tuple[int, ...]]:
    """The time and the databases (none: all) that undo the last flush.

    Raises `BackupError` if there is no flush, or if the operator may mean an earlier one.
    """
    from everwrite.server.services.backup.restoring import choose, describe_flush, iso_time, last_time_before

    def undo(flush: Flush) -> tuple[int, tuple[int, ...]]:
        return last_time_before(catalog.entries, flush), databases or _unless_all(flushes[flush])

    def advice(flush: Flush) -> str:
        time_ms, numbers = undo(flush)
        return f"to undo the {describe_flush(flush)}, use --at {iso_time(time_ms)}{_database_options(numbers)}"

    latest_ms = choose(catalog, None, None)[1]
    if not flushes:
        raise BackupError(
            "no flush of these databases is recorded since the oldest backup; choose a time instead, at the latest "
            f"--at {iso_time(latest_ms)}"
        )
    *earlier, last = flushes
    at_ms, chosen = undo(last)
    # Of each database and shard, the newest flush that this restore would not undo.
    left = {
        (flushes[flush], flush.shard): flush
        for flush in earlier
        if flush.at_ms <= at_ms or (chosen and not {*flushes[flush]} <= {*chosen})
    }
    if any(not chosen or {*emptied} & {*chosen} for emptied, _ in left):
        choices = "; ".join(map(advice, [*left.values(), last]))
        raise BackupError(
            f"the last flush follows another, so nothing was changed. Instead of --before-flush: {choices}"
        )
    for flush in left.values():
        reporter.warning(f"only database {', '.join(map(str, chosen))} is restored; {advice(flush)}")
    return at_ms, chosen


def _latest_time(
    catalog: Catalog, flushes: dict[Flush, tuple[int, ...]], existing: Existing, reporter: _Reporter
) -> int:
    """The time to restore when the operator has named none. Refuses one that follows a flush."""
    from everwrite.server.services.backup.restoring import choose, describe_flush, iso_time, last_time_before

    at_ms = choose(catalog, None, None)[1]
    if earlier := [flush for flush in flushes if flush.at_ms <= at_ms]:
        undo = f"--at {iso_time(last_time_before(catalog.entries, earlier[-1]))}"
        undo += _database_options(_unless_all(flushes[earlier[-1]]))
        text = f"the state as of {iso_time(at_ms)} follows the {describe_flush(earlier[-1])}; to undo that, use {undo}"
        confirmation = f"confirm the later state with --at {iso_time(at_ms)}"
        if existing == "replace":
            raise BackupError(f"{text}. Nothing was changed: {confirmation}")
        reporter.refuse(f"{text}, or {confirmation}")
    return at_ms


def _tell_restored(reporter: _Reporter, entry: Entry, at_ms: int, result: Result, *, dry_run: bool) -> None:
    from everwrite.server.services.backup.restoring import iso_time

    keys = result.keys
    users, kept = (
        [name.decode(errors="backslashreplace") for name in each] for each in (result.users, result.users_kept)
    )
    restored, deleted = ("would restore", "would delete") if dry_run else ("restored", "deleted")
    notes = {"kept as they were": keys.kept, "expired since": keys.expired, deleted: keys.deleted}
    notes |= {"erased since, and left out": keys.erased, "evicted": keys.evicted}
    lines = [f"{restored} {plural(keys.restored, 'key')} as of {iso_time(at_ms)}, from backup {entry.backup.id}"]
    lines += [f"{label}: {plural(count, 'key')}" for label, count in notes.items() if count]
    added = {"settings": result.settings, "home regions": result.homes, "users": users}
    added["users that differ from the backup and were kept"] = kept
    indexes = result.indexes
    added["search indexes"] = [*map(str, indexes.created)]
    added["search indexes that differ from the backup and were kept"] = [*map(str, indexes.kept)]
    for index, reason in indexes.refused.items():
        reporter.warning(f"the search index {index} was not restored: {reason}")
    lines += [f"{label}: {', '.join(names)}" for label, names in added.items() if names]
    lines += [f"scripts and function libraries: {result.scripts}"] * bool(result.scripts)
    content = {"backup": entry.backup.id, "at": iso_time(at_ms), "at_ms": at_ms, **asdict(keys)}
    content |= {"settings": result.settings, "homes": result.homes, "scripts": result.scripts}
    content |= {"users": users, "users_kept": kept, "dry_run": dry_run, "unrepaired": len(result.unrepaired)}
    content["gaps"] = _plain(result.gaps)
    for label, names in (
        ("indexes", indexes.created),
        ("indexes_kept", indexes.kept),
        ("indexes_refused", indexes.refused),
    ):
        content[label] = [
            {"database": number, "name": name.decode(errors="backslashreplace")} for number, name in names
        ]
    reporter.result(content, *lines, *[DRY_RUN_NOTE] * dry_run)


def _restore_offline(
    path: str, to: Path, erasures_from: str | None, scratch: Path | None, key_file: Path | None, output: str
) -> None:
    import everwrite
    from everwrite.integrity.node_state import STATE_FILES

    reporter = _Reporter(output)
    if Path(path, "REPOSITORY").is_file():
        raise click.UsageError(f"{path} holds backups of a running cluster: restore them into one with --node")
    if erasures_from is None:
        info = everwrite.restore(path, to)
        if not info.files.keys().isdisjoint(STATE_FILES):
            reporter.warning("this backup may have keys that were erased since: --erasures-from leaves those out")
        _tell_offline(info, to, output)
        return
    from everwrite.server.tools.cmdline.data.offline_restore import restore_without_erased

    with _interrupted_by_sigterm():
        info, erased = restore_without_erased(
            path, to, erasures_from, scratch, lambda at: _open(at, key_file, reporter)
        )
    _tell_offline(info, to, output, erased=erased)
    if output != "json":
        click.echo(f"erased since, and left out: {plural(erased, 'key')}")


def _tell_offline(info: BackupInfo, to: Path | None, output: str, **more: int) -> None:
    files, size = len(info.files), info.bytes
    if output == "json":
        click.echo(json.dumps({"path": str(to), "files": files, "bytes": size, "moment_ms": info.moment_ms} | more))
    else:
        click.echo(f"{to}: {plural(files, 'file')}, {plural(size, 'byte')}")


@click.group()
def backups() -> None:
    """List, check and delete cluster backups.

    These are the backups that `everwrite backup --node` has stored. No cluster is needed.
    """


@backups.command("list")
@click.argument("location", metavar="DEST")
@_key_option
@output_option
@click.pass_context
def list_backups(ctx: click.Context, location: str, key_file: Path | None, output: str) -> None:
    """List the backups in DEST.

    Shows the period that `restore --at` can reach from each, the keys at both of its ends, the flushes, and whether the
    backups hold the whole cluster.
    """
    from everwrite.server.services.backup.restoring import (
        describe_flush,
        flushed_instances,
        flushes_of,
        iso_time,
        last_time_before,
    )
    from everwrite.util.terminal import columns

    entries, damaged = _open(location, key_file, _Reporter(output)).catalog()
    shown = [_described(entry) for entry in entries]
    verdict, verdict_lines = _verdict(entries)
    undo = {flush: iso_time(last_time_before(entries, flush)) for flush in flushes_of(entries)}
    if output == "json":
        flushes = [
            {
                "at": iso_time(flush.at_ms),
                "at_ms": flush.at_ms,
                "database": flush.database and database_number(flush.database),
                "restore_at": before,
            }
            for flush, before in undo.items()
        ]
        click.echo(json.dumps({"backups": shown, "flushes": flushes, "damaged": damaged, "cluster": verdict}, indent=2))
    else:
        rows = [("backup", "restorable from", "keys", "until", "keys", "size", "nodes", "lagging regions")]
        for each in shown:
            nodes, lagging = ", ".join(each["nodes"]), ", ".join(each["lagging_regions"])
            about = "~" * each["keys_estimated"]
            first, last = ("?" if each[name] is None else f"{about}{each[name]:,}" for name in ("keys", "keys_until"))
            rows.append((each["id"], each["from"], first, each["until"], last, _size(each["bytes"]), nodes, lagging))
        click.echo(columns(rows))
        for flush, before in undo.items():
            options = "" if flush.database is None else f" --database {database_number(flush.database)}"
            regions = sorted({region for _, region in flushed_instances(flush, entries[-1].backup.regions)})
            where = f" in {' and '.join(regions)}" if regions else ""
            echo_line(f"{describe_flush(flush)}; undo with --at {before}{options}{where}")
        for problem in damaged.values():
            echo_line(f"damaged: {problem}")
        for line in verdict_lines:
            echo_line(line)
    ctx.exit(EXIT_DAMAGED if damaged else 0)


def _verdict(entries: list[Entry]) -> tuple[dict[str, Any], list[str]]:
    """Whether the whole cluster can be restored, as JSON and as text."""
    from everwrite.server.common.settings.coverage import gaps_by_holders
    from everwrite.server.services.backup.restoring import iso_time
    from everwrite.server.services.backup.selection import Restorable, restorable

    needed, gaps, lagging = (found := restorable(entries)) or Restorable([], [], [])
    as_of_ms = min((each.archive.until_ms for each in needed), default=None)
    lines = [
        f"no backup has the keys of {names}. Back up {regions}" for regions, names in gaps_by_holders(gaps).items()
    ]
    if lagging:
        lines.append(f"the backups may lack the latest writes of {', '.join(lagging)}")
    if found is None:
        unknown = "these backups do not record which keys they hold: `everwrite backups verify` finds out"
        lines.append(unknown if entries else "there is no completed backup")
    content = {"complete": not lines, "as_of_ms": as_of_ms, "backups": [each.backup.id for each in needed]}
    if as_of_ms is not None:
        names = ", ".join(f"{each.id} ({each.region})" for each, _ in needed)
        lines.append(
            f"{'the rest' if lines else 'the whole cluster'} can be restored as of {iso_time(as_of_ms)}, from {names}"
        )
    return content | {"gaps": _plain(gaps), "lagging_regions": lagging}, lines


@backups.command("check")
@click.argument("locations", metavar="DEST...", nargs=-1, required=True)
@_key_option
@output_option
@click.pass_context
def check_backups(ctx: click.Context, locations: tuple[str, ...], key_file: Path | None, output: str) -> None:
    """Tell whether the whole cluster can be restored.

    Name the destinations of all regions that are backed up. It reads only their catalogs; `backups verify` reads the
    data. Exits with status 1 if keys or writes are not covered, and 5 if a catalog is damaged.
    """
    reporter = _Reporter(output)
    catalogs = [_open(each, key_file, reporter).catalog() for each in locations]
    entries = [entry for each in catalogs for entry in each.entries]
    if len(clusters := sorted({each.backup.cluster for each in entries})) > 1:
        raise click.UsageError(f"these are backups of different clusters: {', '.join(clusters)}")
    verdict, lines = _verdict(entries)
    damaged = {name: problem for each in catalogs for name, problem in each.damaged.items()}
    reporter.result(verdict | {"damaged": damaged}, *(f"damaged: {each}" for each in damaged.values()), *lines)
    ctx.exit(EXIT_DAMAGED if damaged else int(not verdict["complete"]))


@backups.command("delete")
@click.argument("location", metavar="DEST")
@click.argument("backup_id", metavar="ID")
@click.option("--dry-run", is_flag=True, help="Only show what the other backups cover.")
@_key_option
@output_option
def delete_backup(location: str, backup_id: str, dry_run: bool, key_file: Path | None, output: str) -> None:
    """Delete one backup, even the only one of some keys.

    Stop a running backup of the same region first.
    """
    from everwrite.server.services.backup.locks import locked
    from everwrite.server.services.backup.restoring import choose
    from everwrite.server.services.backup.retention import prune

    def others(entries: list[Entry]) -> list[Entry]:
        return [each for each in entries if each.backup.id != backup_id]

    reporter = _Reporter(output)
    repository = _open(location, key_file, reporter)
    catalog = repository.catalog()
    region = choose(catalog, backup_id, None)[0].backup.region
    if not dry_run:
        with _interrupted_by_sigterm(), locked(repository, region) as lock:
            prune(repository, lock, others)
    verdict, lines = _verdict(others(catalog.entries))
    lines = [f"{'would delete' if dry_run else 'deleted'} backup {backup_id}", *lines, *[DRY_RUN_NOTE] * dry_run]
    reporter.result({"pruned": [backup_id], "dry_run": dry_run, "cluster": verdict}, *lines)


@backups.command("verify")
@click.argument("location", metavar="DEST")
@_backup_option
@click.option("--all", "every", is_flag=True, help="Verify every backup, not only the latest of each region.")
@_scratch_option
@_key_option
@output_option
@click.pass_context
def verify_backups(
    ctx: click.Context,
    location: str,
    backup_id: str | None,
    every: bool,
    scratch: Path | None,
    key_file: Path | None,
    output: str,
) -> None:
    """Verify a backup by rehearsing its restore.

    Reads the backup and its archived log, rebuilds the data, checks it, and names the keys that it lacks.

    Exits with status 5 if anything is missing or damaged.
    """
    from everwrite.server.services.backup.image import verify
    from everwrite.server.services.backup.repository import Catalog
    from everwrite.server.services.backup.restoring import choose
    from everwrite.server.services.backup.selection import latest_of_regions

    if every and backup_id:
        raise click.UsageError("--all and --backup exclude each other")
    reporter = _Reporter(output)
    repository = _open(location, key_file, reporter)
    entries, damaged = repository.catalog()
    damaged = {name: problem for name, problem in damaged.items() if backup_id in (None, name)}
    if not damaged:
        choose(Catalog(entries, {}), backup_id, None)  # fails if there is no such backup
    if not every:
        entries = latest_of_regions([entry for entry in entries if backup_id in (None, entry.backup.id)])
    intact = {}
    with _interrupted_by_sigterm():
        for entry in entries:
            try:
                intact[entry.backup.id] = verify(repository, entry, scratch, reporter.progress)
            except CorruptionError as error:
                damaged[entry.backup.id] = f"{error}; `everwrite backup --full` makes a backup that does not need it"
    intact = {name: each for name, each in intact.items() if name not in damaged}
    ok = not (damaged or any(each.coverage.unfilled for each in intact.values()))
    counts = {name: each.keys for name, each in intact.items()}
    gaps = {name: _plain(each.coverage.gaps()) for name, each in intact.items()}
    reporter.result(
        {"ok": ok, "keys": counts, "damaged": damaged, "gaps": gaps},
        *(
            "; ".join(
                [
                    f"backup {name}: {'INCOMPLETE' if held.unfilled else 'intact'}, {plural(keys, 'key')}",
                    *held.warnings(),
                ]
            )
            for name, (keys, held) in intact.items()
        ),
        *(f"backup {name}: damaged: {problem}" for name, problem in damaged.items()),
    )
    ctx.exit(0 if ok else EXIT_DAMAGED)


def _plain(structs: object) -> Any:
    import msgspec  # too slow for --help

    return msgspec.to_builtins(structs)

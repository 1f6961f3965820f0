"""`everwrite restore`: into a running cluster with --node, and else into a new directory."""

import functools
import math
import os
import re
import time
from contextlib import ExitStack, closing, suppress
from dataclasses import asdict
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
from click.core import ParameterSource

from everwrite.crdt.database_keys import instance_id
from everwrite.errors import BackupError, EverwriteError
from everwrite.server.common.util.addresses import normalize_address
from everwrite.server.tools.cmdline.data.backup_support import (
    Reporter,
    backup_option,
    interrupted_by_sigterm,
    is_online,
    key_option,
    node_option,
    open_repository,
    plain,
    scratch_option,
    tell_offline,
)
from everwrite.server.tools.cmdline.data.transfer import inexact_option
from everwrite.server.tools.cmdline.support.login import login_options
from everwrite.server.tools.cmdline.support.node_api import (
    node_session,
    redis_client,
    tls_prefix,
)
from everwrite.server.tools.cmdline.support.options import DRY_RUN_NOTE, output_option
from everwrite.util.quantities import parse_duration, plural

if TYPE_CHECKING:
    from everwrite.client.blocking import Client
    from everwrite.server.commands.handlers.flush_history import Flush
    from everwrite.server.services.backup.key_writer import Existing
    from everwrite.server.services.backup.repository import Catalog, Entry
    from everwrite.server.services.backup.restoring import Restore, Result

__all__ = ["restore"]


def _parse_time(_ctx: click.Context, _param: click.Parameter, text: str | None) -> int | None:
    """Unix ms. A time without a zone is refused: guessing wrong would restore another hour."""
    if text is None:
        return None
    text = text.strip()
    with suppress(ValueError):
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
    raise click.BadParameter(f"{text!r} must be like 2026-12-24T18:30:00Z, a Unix time, or '5m ago'")


@click.command()
@click.argument("path", metavar="SOURCE|BACKUP")
@click.argument("to", metavar="[TO]", type=click.Path(path_type=Path), required=False)
@node_option
@click.option(
    "--at", "at_ms", metavar="TIME", callback=_parse_time,
    help="ISO 8601 with a zone, a Unix time, or '5m ago'.  [default: the latest restorable time]",
)  # fmt: skip
@click.option("--before-flush", is_flag=True, help="Undo the last FLUSHALL, or the last FLUSHDB in its database.")
@backup_option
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
@scratch_option
@key_option
@login_options
@output_option
@click.pass_context
def restore(
    ctx: click.Context,
    /,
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
    allow_inexact: bool,
    dry_run: bool,
    redis: str | None,
    erasures_from: str | None,
    scratch: Path | None,
    key_file: Path | None,
    output: str,
    **flags: Any,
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
    if not is_online(ctx, "BACKUP TO", "SOURCE --node HOST:PORT"):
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
    reporter = Reporter(output, allow_inexact=allow_inexact)
    repository = open_repository(path, key_file, reporter)
    catalog = repository.catalog()
    with interrupted_by_sigterm(), node_session(address) as fetch, ExitStack() as clients:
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
            dry_run=dry_run,
            needs_region=from_region is not None,
            **flags,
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
    entries: list[Entry], job: Restore, wanted_ms: float, reporter: Reporter, *, before_flush: bool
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
    flush: Flush, spared: list[int], region: str, regions: list[str], at_ms: int, reporter: Reporter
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


def _check_prefixes(prefixes: tuple[bytes, ...], tag: int, regions: list[str], at_ms: int, reporter: Reporter) -> None:
    """Name the regional prefixes that were flushed in another region, which has this `region_tag`."""
    from everwrite.server.services.backup.restoring import iso_time

    region = next((each for each in regions if instance_id(0, each) == tag), "a former region")
    for prefix in map(bytes.decode, prefixes):
        reporter.refuse(
            f"the regional prefix {prefix} is left out, because the flush emptied that of {region}: restore it with "
            f"--at {iso_time(at_ms)} --prefix {prefix} --from-region {region} at a node of {region}"
        )


def _before_last_flush(
    catalog: Catalog, flushes: dict[Flush, tuple[int, ...]], databases: tuple[int, ...], reporter: Reporter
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
    catalog: Catalog, flushes: dict[Flush, tuple[int, ...]], existing: Existing, reporter: Reporter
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


def _tell_restored(reporter: Reporter, entry: Entry, at_ms: int, result: Result, *, dry_run: bool) -> None:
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
    content["gaps"] = plain(result.gaps)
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

    reporter = Reporter(output)
    if Path(path, "REPOSITORY").is_file():
        raise click.UsageError(f"{path} holds backups of a running cluster: restore them into one with --node")
    if erasures_from is None:
        info = everwrite.restore(path, to)
        if not info.files.keys().isdisjoint(STATE_FILES):
            reporter.warning("this backup may have keys that were erased since: --erasures-from leaves those out")
        tell_offline(info, to, output)
        return
    from everwrite.server.tools.cmdline.data.offline_restore import restore_without_erased

    with interrupted_by_sigterm():
        info, erased = restore_without_erased(
            path, to, erasures_from, scratch, lambda at: open_repository(at, key_file, reporter)
        )
    tell_offline(info, to, output, erased=erased)
    if output != "json":
        click.echo(f"erased since, and left out: {plural(erased, 'key')}")

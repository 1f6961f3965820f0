"""`everwrite backups`: listing, checking and deleting the backups of a cluster."""

from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from everwrite.crdt.database_keys import database_number
from everwrite.errors import CorruptionError
from everwrite.server.tools.cmdline.cli import EXIT_DAMAGED
from everwrite.server.tools.cmdline.data.backup_support import (
    Reporter,
    backup_option,
    described,
    interrupted_by_sigterm,
    key_option,
    open_repository,
    plain,
    scratch_option,
    size_text,
)
from everwrite.server.tools.cmdline.support.options import DRY_RUN_NOTE, echo_json, echo_line, output_option
from everwrite.util.quantities import plural
from everwrite.util.terminal import columns

if TYPE_CHECKING:
    from everwrite.server.services.backup.repository import Entry

__all__ = ["backups"]


@click.group()
def backups() -> None:
    """List, check and delete cluster backups.

    These are the backups that `everwrite backup --node` has stored. No cluster is needed.
    """


@backups.command("list")
@click.argument("location", metavar="DEST")
@key_option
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

    entries, damaged = open_repository(location, key_file, Reporter(output)).catalog()
    shown = [described(entry) for entry in entries]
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
        echo_json({"backups": shown, "flushes": flushes, "damaged": damaged, "cluster": verdict})
    else:
        rows = [("backup", "restorable from", "keys", "until", "keys", "size", "nodes", "lagging regions")]
        for each in shown:
            nodes, lagging = ", ".join(each["nodes"]), ", ".join(each["lagging_regions"])
            about = "~" * each["keys_estimated"]
            first, last = ("?" if each[name] is None else f"{about}{each[name]:,}" for name in ("keys", "keys_until"))
            rows.append(
                (each["id"], each["from"], first, each["until"], last, size_text(each["bytes"]), nodes, lagging)
            )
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
    return content | {"gaps": plain(gaps), "lagging_regions": lagging}, lines


@backups.command("check")
@click.argument("locations", metavar="DEST...", nargs=-1, required=True)
@key_option
@output_option
@click.pass_context
def check_backups(ctx: click.Context, locations: tuple[str, ...], key_file: Path | None, output: str) -> None:
    """Tell whether the whole cluster can be restored.

    Name the destinations of all regions that are backed up. It reads only their catalogs; `backups verify` reads the
    data. Exits with status 1 if keys or writes are not covered, and 5 if a catalog is damaged.
    """
    reporter = Reporter(output)
    catalogs = [open_repository(each, key_file, reporter).catalog() for each in locations]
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
@key_option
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

    reporter = Reporter(output)
    repository = open_repository(location, key_file, reporter)
    catalog = repository.catalog()
    region = choose(catalog, backup_id, None)[0].backup.region
    if not dry_run:
        with interrupted_by_sigterm(), locked(repository, region) as lock:
            prune(repository, lock, others)
    verdict, lines = _verdict(others(catalog.entries))
    lines = [f"{'would delete' if dry_run else 'deleted'} backup {backup_id}", *lines, *[DRY_RUN_NOTE] * dry_run]
    reporter.result({"pruned": [backup_id], "dry_run": dry_run, "cluster": verdict}, *lines)


@backups.command("verify")
@click.argument("location", metavar="DEST")
@backup_option
@click.option("--all", "every", is_flag=True, help="Verify every backup, not only the latest of each region.")
@scratch_option
@key_option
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
    reporter = Reporter(output)
    repository = open_repository(location, key_file, reporter)
    entries, damaged = repository.catalog()
    damaged = {name: problem for name, problem in damaged.items() if backup_id in (None, name)}
    if not damaged:
        choose(Catalog(entries, {}), backup_id, None)  # fails if there is no such backup
    if not every:
        entries = latest_of_regions([entry for entry in entries if backup_id in (None, entry.backup.id)])
    intact = {}
    with interrupted_by_sigterm():
        for entry in entries:
            try:
                intact[entry.backup.id] = verify(repository, entry, scratch, reporter.progress)
            except CorruptionError as error:
                damaged[entry.backup.id] = f"{error}; `everwrite backup --full` makes a backup that does not need it"
    intact = {name: each for name, each in intact.items() if name not in damaged}
    ok = not (damaged or any(each.coverage.unfilled for each in intact.values()))
    counts = {name: each.keys for name, each in intact.items()}
    gaps = {name: plain(each.coverage.gaps()) for name, each in intact.items()}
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

"""`everwrite repair-clock`: move the future timestamps of stopped nodes back to the present."""

import json
import logging
from dataclasses import asdict
from pathlib import Path
from typing import Any

import click

from everwrite.server.tools.cmdline.support.options import output_option
from everwrite.util.quantities import plural

__all__ = ["repair_clock"]


@click.command("repair-clock")
@click.argument("directories", metavar="DIRECTORY...", type=click.Path(path_type=Path), nargs=-1, required=True)
@click.option("--dry-run", is_flag=True, help="Report what would be repaired.")
@click.option("--keep-expiry", is_flag=True, help="Leave expiry times that were computed from the wrong clock.")
@click.option("--force", is_flag=True, help="Accept future timestamps of other stores that are permanently lost.")
@click.option(
    "--max-clock-drift-ms",
    type=click.IntRange(1, 3_600_000),
    default=500,
    show_default=True,
    help="The largest value of this setting in the cluster.",
)
@output_option
def repair_clock(directories: tuple[Path, ...], dry_run: bool, output: str, **options: Any) -> None:
    """Repair a store whose clock ran ahead.

    Correct the system clock and stop the node first. The timestamps in DIRECTORY that lie in the future are moved back
    to the present, in place, so that peers accept them. Name the directories of all nodes that were ahead together.
    """
    from everwrite.tools import clock_repair

    log = logging.getLogger("everwrite.clock")
    was_disabled, log.disabled = log.disabled, True  # opening such a store logs the advice to run this command
    try:
        found = clock_repair.repair_clock(*directories, dry_run=dry_run, **options)
    finally:
        log.disabled = was_disabled
    for each in found:
        if output == "json":
            click.echo(json.dumps(asdict(each) | {"repaired": bool(each.ahead_ms) and not dry_run}))
        elif each.ahead_ms:
            outcome = "not repaired (dry run)" if dry_run else "repaired"
            click.echo(
                f"{each.path}: {each.ahead_ms / 1000:.1f} s ahead, {plural(each.keys, 'key')} affected: {outcome}"
            )
        else:
            click.echo(f"{each.path}: not ahead, nothing to repair")

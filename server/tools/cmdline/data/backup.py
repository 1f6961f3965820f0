"""`everwrite backup`: of a running cluster with --node, and else of a closed store."""

import math
import re
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

import click
from click.core import ParameterSource

from everwrite.server.tools.cmdline.data.backup_support import (
    Reporter,
    interrupted_by_sigterm,
    is_online,
    key_option,
    node_option,
    repository_opener,
    scratch_option,
    tell_offline,
)
from everwrite.server.tools.cmdline.support.login import login_options
from everwrite.server.tools.cmdline.support.node_api import (
    any_node,
    node_session,
)
from everwrite.server.tools.cmdline.support.options import DRY_RUN_NOTE, Seconds, output_option
from everwrite.util.quantities import parse_duration, parse_size

if TYPE_CHECKING:
    from everwrite.server.services.backup.retention import Retention

__all__ = ["backup"]

DAY_SECONDS = 86_400


def _parse_keep(_ctx: click.Context, _param: click.Parameter, text: str | None) -> Retention | None:
    if text is None:
        return None
    from everwrite.server.services.backup.retention import Retention

    if re.fullmatch(r"[0-9.]+\s*m", text.strip(), re.IGNORECASE):
        # Months mistaken for minutes would delete nearly all backups.
        raise click.BadParameter(f"{text!r} is ambiguous: write minutes as 30min, and months as days, such as 90d")
    with suppress(ValueError):
        if re.fullmatch(r"[0-9]{1,9}", text.strip()) and int(text):
            return Retention(newest=int(text))
        if re.search("[a-zA-Z]", text) and (seconds := parse_duration(text, "seconds")):
            return Retention(seconds=seconds)
    raise click.BadParameter(f"{text!r} must be a number of backups, such as 10, or a duration, such as 7d")


def _parse_rate(_ctx: click.Context, _param: click.Parameter, text: str) -> int:
    try:
        return parse_size(text.removesuffix("/s"))
    except ValueError as error:
        raise click.BadParameter(f"{text!r} {error}") from None


@click.command()
@click.argument("path", metavar="DEST|STORE")
@click.argument("to", metavar="[TO]", type=click.Path(path_type=Path), required=False)
@node_option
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
@scratch_option
@key_option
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
    if not is_online(ctx, "STORE TO", "--node HOST:PORT DEST"):
        from everwrite.api.database import open_database

        with open_database(path, create=False) as db:
            tell_offline(db.backup(ctx.params["to"]), to, output)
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
    reporter = Reporter(output)
    reopen = repository_opener(path, key_file, reporter)
    repository = reopen()
    try:
        with interrupted_by_sigterm(), node_session(address or "") as fetch:
            if dry_run:
                names = preview_retention(Nodes(fetch), repository, keep)
                lines = [f"would delete backup {name}" for name in names]
                reporter.result({"dry_run": True, "pruned": names}, *lines, DRY_RUN_NOTE)
            elif seconds == math.inf:
                back_up(Nodes(fetch), repository, plan, reporter)
            else:
                SharedSchedule(Nodes(fetch), reopen, reporter, address or "", standby).run(plan)
    except KeyboardInterrupt:
        if seconds == math.inf:
            reporter.warning("interrupted; the same command resumes the backup")
            raise

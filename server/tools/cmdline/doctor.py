"""`everwrite doctor`: check a closed store, and salvage it."""

from pathlib import Path

import click

from everwrite.server.tools.cmdline.cli import EXIT_DAMAGED
from everwrite.server.tools.cmdline.support.options import echo_result, output_option

__all__ = ["doctor"]


@click.command()
@click.argument("path", metavar="STORE", type=click.Path(path_type=Path))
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
    text = f"{report}\n{saved}" if saved else str(report)
    echo_result(output, report.to_dict() | ({"salvaged": saved.to_dict()} if saved else {}), *text.split("\n"))
    ctx.exit(0 if report.ok else EXIT_DAMAGED)

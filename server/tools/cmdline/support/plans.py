"""Prints the plan of a change before a command makes it, and asks on a terminal before an irreversible step."""

import sys
from collections.abc import Iterator, Mapping
from typing import Any

import click

from everwrite.errors import EverwriteError, ServerError
from everwrite.server.common.planning.sizes import Size
from everwrite.server.tools.cmdline.support.node_api import await_order
from everwrite.server.tools.cmdline.support.options import DRY_RUN_NOTE, echo_json, echo_line

__all__ = ["approve", "confirm", "dry_run_option", "preview", "review", "setting_lines", "setting_text", "yes_option"]

dry_run_option = click.option("--dry-run", is_flag=True, help="Only show the plan and what prevents it.")
yes_option = click.option("--yes", is_flag=True, help="Do not ask on a terminal before an irreversible step.")


def review(address: str, change: Mapping[str, object], output: str, *, dry_run: bool, yes: bool = False) -> int | None:
    """`approve` a change. A dry run prints its whole plan instead, and ends the command."""
    if not dry_run:
        return approve(address, change, yes=yes)
    plan = _fetch(address, change)
    if output == "json":
        echo_json(plan)
    else:
        settings = [line for each in plan["settings"] for line in setting_lines(**each)]
        for line in (*settings, *([*_lines(plan)] or ["the rules of no key change"]), DRY_RUN_NOTE):
            echo_line(line)
    _raise_refusals(plan["refusals"])
    raise click.exceptions.Exit


def preview(address: str, change: Mapping[str, object], output: str) -> None:
    """Add the plan to a command's own dry run. Raises `ServerError` if the change would be refused."""
    plan = _fetch(address, change)
    for line in _lines(plan):
        echo_line(line, err=output == "json")
    _raise_refusals(plan["refusals"])


def approve(address: str, change: Mapping[str, object], *, yes: bool = False) -> int | None:
    """Print a plan to standard error, and `confirm` an irreversible one.

    Returns the configuration version that the operator has confirmed it for; None if there was no question.
    """
    try:
        plan = _fetch(address, change)
    except ServerError as error:
        if _asks(yes=yes):
            raise
        # This node may lag. The one that makes the change decides, and reports bad input.
        if error.code not in ("bad_request", "other_version"):
            echo_line(f"warning: there is no plan: {error}", err=True)
        return None
    for line in _lines(plan):
        echo_line(line, err=True)
    if _asks(yes=yes):
        _raise_refusals(plan["refusals"])
    return int(plan["version"]) if plan["irreversible"] and confirm(yes=yes) else None


def confirm(*, yes: bool) -> bool:
    """Ask on a terminal whether to go on, and return whether it has asked. Raises `EverwriteError` for a no."""
    if not _asks(yes=yes):
        return False
    if not click.confirm("This has a step that cannot be undone. Continue?", err=True):
        raise EverwriteError("cancelled: nothing was changed")
    return True


def setting_text(value: object) -> str:
    """A setting's value as `config set` takes it."""
    if isinstance(value, bool):
        return "on" if value else "off"
    return f"{value:g}" if isinstance(value, int | float) else str(value)


def setting_lines(path: str, before: object, after: object) -> list[str]:
    """The change of a setting, as in a diff."""
    return [
        f"{sign} {path}={setting_text(value)}" for sign, value in (("-", before), ("+", after)) if value is not None
    ]


def _asks(*, yes: bool) -> bool:
    return not yes and all(stream is not None and stream.isatty() for stream in (sys.stdin, sys.stderr))


def _fetch(address: str, change: Mapping[str, object]) -> Any:
    return await_order(address, "POST", "/v1/plan", change)


def _lines(plan: Any) -> Iterator[str]:
    by_guarantee: dict[str | None, list[str]] = {}
    for each in sorted(plan["effects"], key=lambda each: not each["ends"]):
        keys = each["keys"]
        size = "size unknown" if keys is None else Size(keys, each["bytes"], each["keys_max"] - keys)
        line = f"plan: {each['subject']} ({size}) {each['text']}" + " [irreversible]" * each["irreversible"]
        by_guarantee.setdefault(each["ends"], []).append(line)
    for ends, lines in by_guarantee.items():
        yield from lines
        if ends:
            yield f"plan:   ends the guarantee: {ends}"
    yield from (f"warning: {text}" for text in plan["warnings"])


def _raise_refusals(refusals: Any) -> None:
    if refusals:
        raise ServerError("\n".join(f"refused: {each['text']}" for each in refusals))

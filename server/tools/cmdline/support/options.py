"""What several commands have: options, and how they show times."""

import json
import signal
import threading
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from functools import reduce
from typing import Any

import click
from click.core import ParameterSource

from everwrite.util.quantities import parse_duration
from everwrite.util.terminal import columns, escape

__all__ = [
    "DRY_RUN_NOTE",
    "Seconds",
    "echo_json",
    "echo_line",
    "echo_result",
    "echo_table",
    "output_option",
    "refuse_options",
    "shown_time",
    "stacked",
    "stop_on_signal",
]

DRY_RUN_NOTE = "dry run: nothing was changed"

output_option = click.option(
    "--output",
    type=click.Choice(["text", "json"], case_sensitive=False),
    default="text",
    show_default=True,
    help="Output format.",
)


class Seconds(click.IntRange):
    """A whole number of seconds within a range, which may be written with a unit: `30`, `5m`."""

    name = "duration"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Parse the duration and check its range, or fail with a usage error."""
        if isinstance(value, str):
            try:
                value = parse_duration(value, "seconds")
            except ValueError as error:
                self.fail(f"{value!r} {error}", param, ctx)
        return super().convert(value, param, ctx)


def echo_line(text: str, *, err: bool = False) -> None:
    """Print one line that may contain users' text, with control characters escaped."""
    click.echo(escape(text), err=err)


def echo_json(content: object) -> None:
    """Print an indented JSON document."""
    click.echo(json.dumps(content, indent=2))


def echo_result(output: str, content: object, *lines: str) -> None:
    """Print `content` if `output` is json, and else the lines."""
    if output == "json":
        echo_json(content)
    else:
        for line in lines:
            echo_line(line)


def echo_table(output: str, content: object, rows: Sequence[Sequence[str]]) -> None:
    """As `echo_result`, with aligned rows as the text."""
    echo_result(output, content, *columns(rows).split("\n"))


def stacked(*decorators: Callable[[Any], Any]) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """One decorator for several, in the order in which they would be written above a function."""
    return lambda command: reduce(lambda inner, decorate: decorate(inner), reversed(decorators), command)


def refuse_options(beside: str, *names: str) -> None:
    """Raise a usage error if the running command was given one of the parameters `names`, which `beside` excludes."""
    context = click.get_current_context()
    for each in context.command.params:
        if each.name in names and context.get_parameter_source(each.name) is ParameterSource.COMMANDLINE:
            shown = each.opts[0] if isinstance(each, click.Option) else "an argument"
            raise click.UsageError(f"{beside} cannot be combined with {shown}")


def stop_on_signal(stop: threading.Event) -> None:
    """Make the first SIGINT or SIGTERM set `stop`; a second one interrupts."""

    def handle(number: int, frame: object) -> None:
        for each in (signal.SIGINT, signal.SIGTERM):
            signal.signal(each, signal.default_int_handler)
        # This thread may hold the event's lock.
        threading.Thread(target=stop.set).start()

    for each in (signal.SIGINT, signal.SIGTERM):
        signal.signal(each, handle)


def shown_time(unix_ms: int) -> str:
    """A time in Unix milliseconds, for people."""
    return datetime.fromtimestamp(unix_ms / 1000, tz=UTC).isoformat(" ", "milliseconds")

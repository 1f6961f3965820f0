"""What several commands have: options, and how they show times."""

from __future__ import annotations

from datetime import UTC, datetime

import click

__all__ = ["output_option", "shown_time"]

output_option = click.option(
    "--output",
    type=click.Choice(["text", "json"]),
    default="text",
    show_default=True,
    help="How to print the result.",
)


def shown_time(unix_ms: int) -> str:
    """A time in Unix milliseconds, for people."""
    return datetime.fromtimestamp(unix_ms / 1000, tz=UTC).isoformat(" ", "milliseconds")

"""The progress of a long command, on standard error."""

import shutil
import sys
import time
from typing import Final

import click

from everwrite.util.terminal import escape

__all__ = ["ProgressLine"]

TERMINAL_SECONDS: Final = 0.2
LOG_SECONDS: Final = 5.0


class ProgressLine:
    """One line that is redrawn on a terminal, and otherwise a new line every five seconds."""

    def __init__(self) -> None:
        self._terminal = sys.stderr.isatty()
        self._interval = TERMINAL_SECONDS if self._terminal else LOG_SECONDS
        self._shown_at: float | None = None

    def show(self, text: str) -> None:
        """Show `text`, unless the operation has just begun or the last text is recent."""
        now = time.monotonic()
        if self._shown_at is None:
            self._shown_at = now
        elif now >= self._shown_at + self._interval:
            self._shown_at = now
            width = shutil.get_terminal_size().columns - 1
            line = f"\r{escape(text)[:width]}\x1b[K" if self._terminal else f"{escape(text)}\n"
            click.echo(line, nl=False, err=True)

    def clear(self) -> None:
        """End the operation, before other output."""
        if self._terminal and self._shown_at is not None:
            click.echo("\r\x1b[K", nl=False, err=True)
        self._shown_at = None

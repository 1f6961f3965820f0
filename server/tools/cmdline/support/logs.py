"""Logging for the commands that keep running."""

import logging
from typing import Final

from everwrite.util.terminal import escape, escape_lines

__all__ = ["log_to_stderr"]

FORMAT: Final = "%(asctime)s %(levelname)s %(name)s: %(message)s"


class _EscapingFormatter(logging.Formatter):
    """Messages quote text from users and peers, which must neither control a terminal nor forge a line."""

    def formatMessage(self, record: logging.LogRecord) -> str:
        return escape(super().formatMessage(record))

    def format(self, record: logging.LogRecord) -> str:
        return escape_lines(super().format(record))  # for the traceback


def log_to_stderr() -> None:
    """Log at level INFO to standard error, with control characters escaped."""
    handler = logging.StreamHandler()
    handler.setFormatter(_EscapingFormatter(FORMAT))
    logging.basicConfig(level=logging.INFO, handlers=[handler])

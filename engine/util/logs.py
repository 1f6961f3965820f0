"""The log messages of an open store. `logging` is slow to load, so only the first message loads it."""

from contextlib import suppress
from typing import Literal

__all__ = ["log_event"]


def log_event(logger: str, level: Literal["info", "warning", "error"], message: str, *arguments: object) -> None:
    """Log a message. It is dropped if `logging` is not loaded yet and the process is out of file descriptors."""
    with suppress(OSError):
        import logging

        getattr(logging.getLogger(logger), level)(message, *arguments, stacklevel=2)

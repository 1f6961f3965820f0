"""A connection that bounds the load on its server."""

import time
from collections.abc import Callable, Sequence
from typing import Any, Final

from everwrite.server.tools.transfer.connection import Connection, Endpoint, Words

__all__ = ["PacedConnection"]

_BYTES_PER_COMMAND: Final = 1024
_BURST_SECONDS: Final = 0.02


class PacedConnection(Connection):
    """Sends at most `rate` commands a second, or any number with 0. Each KiB of replies counts as a command too.

    It divides pipelines, so they must not contain transactions.
    """

    def __init__(self, endpoint: Endpoint, notify: Callable[[str], None], rate: int) -> None:
        super().__init__(endpoint, notify)
        self._rate = rate
        self._resume_at = 0.0

    def pipeline(self, commands: Sequence[Words], database: int | None = None) -> list[Any]:
        """As `Connection.pipeline`, in bursts with pauses between them."""
        if not self._rate:
            return super().pipeline(commands, database)
        replies, burst = [], max(int(self._rate * _BURST_SECONDS), 1)
        selects = 0 if database is None else len(self.select(database))
        for start in range(0, len(commands), burst):
            time.sleep(max(self._resume_at - time.monotonic(), 0))
            part, started, received = commands[start : start + burst], time.monotonic(), self.received_bytes
            replies += super().pipeline(part, database)
            cost = selects + len(part) + (self.received_bytes - received) / _BYTES_PER_COMMAND
            self._resume_at = started + cost / self._rate
        return replies

"""What this node keeps of its unfinished transfers to one peer, so that they resume on the next connection. Sans-I/O.

The peer's `Hello` says how much of each it has received. A restart of either node forgets them.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Final

from everwrite.replica.resync_cursor import ResyncCursor

__all__ = ["SUSPENDED_SECONDS_MAX", "Transfers"]

# A suspended transfer holds up garbage collection. The receiver keeps its side for twice as long.
SUSPENDED_SECONDS_MAX: Final = 300.0


class Transfers:
    """The transfers to one peer. `resync` is the cursor of a running or suspended resync."""

    def __init__(self) -> None:
        self.resync: ResyncCursor | None = None
        self._received: dict[int, int] = {}
        self._expires_at = math.inf

    def connected(self, received: Mapping[int, int] | None) -> None:
        """Take `Hello.transfers` of a new connection."""
        self._received, self._expires_at = dict(received or {}), math.inf

    def disconnected(self, now: float) -> None:
        """Suspend the transfers."""
        self._expires_at = now + SUSPENDED_SECONDS_MAX

    def expire(self, now: float) -> None:
        """Give up what has been suspended for too long."""
        if self._expires_at <= now:
            self.resync, self._expires_at = None, math.inf

    def begin_resync(self) -> ResyncCursor:
        """The cursor of the suspended resync at the peer's position, or else a new one."""
        if self.resync is None or not self.resync.rewind(self._received.pop(self.resync.id, -1)):
            self.resync = ResyncCursor()
        return self.resync

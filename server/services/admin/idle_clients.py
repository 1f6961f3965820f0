"""Closes Redis connections that have been idle for too long: Redis's parameter `timeout`."""

import math
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from everwrite.server.services.admin.parameters import INT_MAX, Parameters, parse_number

if TYPE_CHECKING:
    from everwrite.server.requests.connections.client import Client
    from everwrite.server.services.admin.host import Host

__all__ = ["IdleClients"]

SWEEP_SECONDS: Final = 0.5
# After a longer gap the node was stalled, and commands may be waiting unread.
STALL_SECONDS: Final = 3.0


class IdleClients:
    """Closes clients idle for `seconds` (0: never), except blocked ones, subscribers and those that are `spared`."""

    def __init__(self, host: Host, parameters: Parameters, spared: Callable[[Client], bool]) -> None:
        self.seconds = host.config.idle_timeout_seconds
        self._host, self._spared = host, spared
        self._swept_at = -math.inf
        parameters.add("timeout", lambda: str(self.seconds), self._set)

    def _set(self, text: str) -> None:
        self.seconds = parse_number(text, 0, INT_MAX)

    def sweep(self, now: float) -> None:
        """Close the idle connections. Call it about once a second; `now` is in seconds of a steady clock."""
        if not self.seconds or now < self._swept_at + SWEEP_SECONDS:
            return
        gap, self._swept_at = now - self._swept_at, now
        for client in self._host.frontend.client_control.idle_clients(self.seconds) if gap < STALL_SECONDS else ():
            if not self._spared(client):
                self._host.frontend.close_client(client.id)

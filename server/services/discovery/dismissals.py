"""Closes the connections of clients that belong at another node, so that they look the leader up again.

A Sentinel client's connection looks like any other. But no sentinel names this node once it is stranded or its region
is diverted, so only the connections from before are closed. A client that comes back has no other address, and stays.
"""

import logging
from typing import TYPE_CHECKING, Final

import trio

from everwrite.server.services.discovery.stranding import Persisting

if TYPE_CHECKING:
    from everwrite.server.requests.connections.client import Client
    from everwrite.server.requests.reactor.frontend import Frontend
    from everwrite.server.services.discovery.locator import Locator

__all__ = ["Dismissals"]

logger = logging.getLogger("everwrite.frontend")

# By then the other sentinels name the other region too.
DIVERTED_SECONDS: Final = 1.5
SWEEP_SECONDS: Final = 0.2


class Dismissals:
    """Sends away the clients of `frontend`, a node of `region`."""

    def __init__(self, region: str, locator: Locator, frontend: Frontend) -> None:
        self._region, self._locator, self._frontend = region, locator, frontend
        self._diversion = Persisting(DIVERTED_SECONDS)
        self._diverted = self._cut_off = self._stranded = self._has_served = False
        self._earlier: set[int] = set()
        self._sweep_at = 0.0

    def review(self) -> None:
        """Act on the locator's state. Call it after each of its updates."""
        locator, now = self._locator, trio.current_time()
        serving = locator.serving_region(self._region)
        self._has_served |= serving == self._region and serving in locator.leaders
        # Lettuce asks the next sentinel only if it cannot connect.
        blind = locator.is_blind(serving)
        self._frontend.client_control.refuse_sentinel_clients(blind)

        diverted = self._diversion.observe(serving != self._region and serving in locator.leaders, now)
        if diverted and not self._diverted and self._has_served:
            logger.info("sending Sentinel clients to %s [event=clients_diverted]", serving)
            for client in self._movable_clients():
                if locator.needs_quorum(client) and not (client.sentinel or client.clustered):
                    self._frontend.client_control.dismiss(client)
        if locator.cut_off and not self._cut_off:
            for client in self._movable_clients():
                client.unserved = False  # those errors had other causes
        if locator.stranded and not self._stranded and self._has_served:
            logger.warning("no majority of the replicas is reachable: sending clients away [event=stranded]")
            self._earlier = {client.id for client in self._movable_clients()}
        self._diverted, self._cut_off, self._stranded = diverted, locator.cut_off, locator.stranded

        if locator.stranded and now >= self._sweep_at:
            self._sweep_at = now + SWEEP_SECONDS
            for client in self._movable_clients():
                if blind if client.sentinel else self._is_stuck(client):
                    self._frontend.client_control.dismiss(client)

    def _is_stuck(self, client: Client) -> bool:
        # Without a failure, a connection may be using only buckets at ONE, or only INFO.
        suffers = client.unserved or client.subscribed or client.blocked
        return suffers and (client.clustered or client.id in self._earlier) and self._locator.needs_quorum(client)

    def _movable_clients(self) -> list[Client]:
        """The clients that may use discovery, which names neither a Unix socket nor a node without data."""
        listed = any(each.id == self._locator.own_id for each in self._locator.members(self._region))
        return [
            each for each in self._frontend.clients() if each.sentinel or (listed and each.local_address != "local")
        ]

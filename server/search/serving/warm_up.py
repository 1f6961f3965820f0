"""Keeps a node that has started from readiness and leadership until its indexes are complete.

It does so only while another node of the region can answer queries instead, so keys stay available when all nodes
build at once. Once over, the warm-up does not return: a new index would otherwise make all nodes unready.
"""

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

import trio

from everwrite.server.replication.protocol.wire.request_kinds import COMMANDS
from everwrite.server.requests.rpc.remote import request_of

if TYPE_CHECKING:
    from everwrite.server.search.serving.host import SearchHost

__all__ = ["WarmUp"]

REASON: Final = "the node is building its search indexes, which other nodes of its region have"
POLL_SECONDS: Final = 0.1
ASK_SECONDS: Final = 2.0


class WarmUp:
    """The wait for indexes after a start. `is_building()` tells whether some index is far from current."""

    def __init__(self, host: SearchHost, is_building: Callable[[], bool]) -> None:
        self._host, self._is_building = host, is_building
        self.is_over = False
        self.defers = is_building()  # it is less fit to lead

    def ready_reasons(self) -> list[str]:
        """Call it only if the node has no other reason to be unready."""
        if not (self.is_over or self._is_building()):
            self._end()
        return [] if self.is_over else [REASON]

    async def run(self) -> None:
        """Returns when the warm-up is over."""
        while not self.is_over:
            await trio.sleep(POLL_SECONDS)
            self._defer(self._is_building())
            if self._host.has_caught_up() and self.ready_reasons() and not await self._has_substitute():
                self._end()

    def _end(self) -> None:
        self.is_over = True
        self._defer(False)

    def _defer(self, defers: bool) -> None:
        if (defers := defers and not self.is_over) != self.defers:
            self.defers = defers
            self._host.review_leases()

    async def _has_substitute(self) -> bool:
        for node in self._host.coordination.living_neighbours():
            outcome = await self._host.remote.ask(node, COMMANDS, request_of([b"INFO", b"modules"]), ASK_SECONDS)
            # A live node that does not answer is asked again.
            if not outcome.data or b"search_serving:1" in outcome.data:
                return True
        return False

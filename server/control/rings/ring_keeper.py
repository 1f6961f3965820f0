"""Keeping rings and the configuration of all regions in step: the shell of ring_settings.py."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from typing import Final

import trio

from everwrite.errors import EverwriteError
from everwrite.server.common.settings.ring_settings import due, recorded
from everwrite.server.common.util.cadence import next_poll
from everwrite.server.control.config_sync.config_agent import ConfigAgent, Wish
from everwrite.server.control.rings.ring_changes import RingHost, carry_out

__all__ = ["RingKeeper"]

logger = logging.getLogger("everwrite.config")

LOOK_SECONDS: Final = 1.0
RETRY_SECONDS: Final = 10.0


class RingKeeper:
    """One node's part. `neighbours` gives the other nodes of its region with data that can be reached."""

    def __init__(self, agent: ConfigAgent, host: RingHost, node: str, neighbours: Callable[[], Sequence[str]]) -> None:
        self._agent = agent
        self._host = host
        self._node = node
        self._neighbours = neighbours

    async def run(self) -> None:
        """Carry out what the region is ordered to, and while it leads record all rings, until cancelled."""
        while True:
            await next_poll(LOOK_SECONDS)
            ring, document = self._host.ring, self._agent.document
            # Several that try at once do no harm, but get in each other's way.
            if (
                ring is None
                or self._node not in ring.data_nodes()
                or self._node != min([self._node, *self._neighbours()])
            ):
                continue
            if (change := due(document.settings, ring)) is not None:
                request = await carry_out(self._host, change)
                if request.ring is None:
                    await self._failed(request.error or "too few nodes of the region have agreed")
            elif (
                document.leader == ring.region
                and recorded(document.settings, *self._agent.rings()) != document.settings
            ):
                try:
                    await self._agent.change(Wish())
                except EverwriteError as error:
                    await self._failed(str(error))

    async def _failed(self, why: str) -> None:
        logger.warning("rings and configuration %d differ: %s [event=rings_differ]", self._agent.document.version, why)
        await trio.sleep(RETRY_SECONDS)

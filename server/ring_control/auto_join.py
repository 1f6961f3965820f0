"""A new node adds itself to its region's ring (the setting `auto_join`)."""

from __future__ import annotations

import logging
from typing import Final

import trio

from everwrite.errors import StorageError
from everwrite.server.placement.file import RingStorage
from everwrite.server.placement.plan import Change
from everwrite.server.placement.ring import RingNode
from everwrite.server.ring_control.ring_changes import RingHost, carry_out

__all__ = ["AutoJoin"]

logger = logging.getLogger("everwrite.node")

POLL_SECONDS: Final = 0.2
RETRY_SECONDS: Final = 10.0


class AutoJoin:
    """Proposes `node` until the ring has it, and records that in `marker`.

    A data directory joins only once, so that a node that an operator has removed stays out after a restart.
    """

    def __init__(self, host: RingHost, node: RingNode, marker: RingStorage) -> None:
        self._host, self._node, self._marker = host, node, marker
        self._joined = marker.load() is not None
        self._failure = ""

    def ready_reasons(self) -> list[str]:
        """Why the node is not ready; empty once it has joined."""
        return [] if self._joined else [f"the node is adding itself to the ring{self._failure}"]

    async def run(self) -> None:
        """Return when the node has joined."""
        while not self._joined:
            ring = self._host.ring
            if ring is None:
                await trio.sleep(POLL_SECONDS)
            elif self._node.name in ring.nodes:
                await self._record(ring.epoch)
            elif (request := await carry_out(self._host, Change(add=(self._node,)))).ring is None:
                await self._retry(request.error or "no majority of the region has agreed")

    async def _record(self, epoch: int) -> None:
        try:
            self._marker.save(b"")
        except StorageError as error:
            await self._retry(str(error))
            return
        self._joined = True
        logger.info("the node is a member of ring %d [event=auto_joined]", epoch)

    async def _retry(self, reason: str) -> None:
        self._failure = f": {reason}"
        logger.warning("the node has not joined the ring yet: %s [event=auto_join_failed]", reason)
        await trio.sleep(RETRY_SECONDS)

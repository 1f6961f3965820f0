"""A new node adds itself to its region's ring (the setting `auto_join`)."""

import logging
from typing import Final

import trio

from everwrite.errors import StorageError
from everwrite.server.common.placement.driver import Request
from everwrite.server.common.placement.file import RingFile
from everwrite.server.common.placement.plan import Change, changed_nodes, separates_keys
from everwrite.server.common.placement.ring import Ring, RingNode
from everwrite.server.common.placement.view import as_option
from everwrite.server.control.rings.ring_changes import Traffic, carry_out, with_layout
from everwrite.server.control.rings.ring_host import LocalRing

__all__ = ["AutoJoin"]

logger = logging.getLogger("everwrite.node")

POLL_SECONDS: Final = 0.2
RETRY_SECONDS: Final = 10.0


class AutoJoin:
    """Proposes `node` until the ring has it, and records that in `marker`.

    A data directory joins only once, so that a node that an operator has removed stays out after a restart.

    While `traffic` shows commands whose keys the new ring would separate, the node waits for an operator to add it.
    """

    def __init__(self, host: LocalRing, node: RingNode, marker: RingFile, traffic: Traffic) -> None:
        self._host, self._node, self._marker, self._traffic = host, node, marker, traffic
        self._joined = marker.load() is not None
        self._failure = ""
        self._asked_again = self._needs_operator = False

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
            elif self._needs_operator:
                await trio.sleep(POLL_SECONDS)
            elif await self._is_harmless(ring) and (request := await self._propose()).ring is None:
                await self._retry(request.error or "no majority of the region has agreed")

    async def _propose(self) -> Request:
        return await carry_out(self._host, Change(add=(self._node,)))

    async def _is_harmless(self, ring: Ring) -> bool:
        """Whether joining is known to break no command that the region runs."""
        try:
            if not separates_keys(ring, changed_nodes(ring, with_layout(self._host, Change(add=(self._node,))))):
                return True
        except ValueError:
            return True  # the proposal is refused, and says why
        traffic = await self._traffic()
        if items := traffic["items"]:
            # For good: the traffic is not gone just because the node that counted it restarts.
            self._needs_operator = True
            commands = ", ".join(f"{each['command']} in database {each['database']}" for each in items[:3])
            self._failure = (
                f": it waits for an operator, because joining would break commands with keys in several partitions, "
                f"such as {commands}. `everwrite ring plan --add {as_option(self._node)}` lists them. `everwrite "
                "ring pin` keeps them working, and `everwrite ring apply` adds the node, or with --replace lets it "
                "take the place of another"
            )
            logger.warning("the node has not joined the ring%s [event=auto_join_held]", self._failure)
            return False
        # A live node may lead, and then has the only counts. One that is down never answers, so it is asked only twice.
        live = {name.partition("/")[2] for name in traffic["missing"]}.intersection(self._host.states()[1])
        if live or (traffic["missing"] and not self._asked_again):
            self._asked_again = True
            await self._retry(
                f"{', '.join(traffic['missing'])} did not report which commands joining would break. Check those "
                "nodes, or add this node with `everwrite ring apply`"
            )
            return False
        return True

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

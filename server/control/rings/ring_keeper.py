"""Ring changes as long operations: begins those that the settings order (ring_settings.py), lists and cancels them.

The steps of a change are proposed by the ring's own driver, which waits for quorums instead of all nodes.
"""

import logging
from collections.abc import Callable, Collection, Iterator
from typing import TYPE_CHECKING, Final

import trio

from everwrite.errors import ConfigError, EverwriteError, WriteTimeout
from everwrite.server.common.placement.plan import Change, changed_nodes, left_to_move, plan, retarget
from everwrite.server.common.placement.ring import Ring
from everwrite.server.common.settings.ring_settings import due, recorded
from everwrite.server.control.config_sync.config_agent import ConfigAgent, Wish
from everwrite.server.control.operations.runner import LongOperation, Runner
from everwrite.server.control.rings.former_nodes import former_nodes, nodes_after
from everwrite.server.control.rings.ring_changes import carry_out
from everwrite.server.control.rings.ring_host import LocalRing

if TYPE_CHECKING:
    from everwrite.api.database import Database

__all__ = ["RingKeeper"]

logger = logging.getLogger("everwrite.config")

RETRY_SECONDS: Final = 10.0


class RingKeeper(Runner):
    """Runs at `node`. `living` gives the reachable data nodes of its region."""

    kind = "ring"
    start_seconds = 1.0

    def __init__(
        self, store: Database, agent: ConfigAgent, host: LocalRing, node: str, living: Callable[[], Collection[str]]
    ) -> None:
        self._store, self._agent, self._host, self._node, self._living = store, agent, host, node, living

    async def step(self, _nursery: trio.Nursery) -> None:
        """Start the ring change that the settings request. In the leader's region, record all rings in them."""
        ring, document = self._host.ring, self._agent.document
        # Concurrent attempts are safe, but delay each other.
        if ring is None or self._node != min(self._living(), default=""):
            return
        if (change := due(document.settings, ring)) is not None:
            request = await carry_out(self._host, change)
            if request.ring is None:
                await self._failed(request.error or "too few nodes of the region have agreed")
        elif document.leader == ring.region and recorded(document.settings, *self._agent.rings()) != document.settings:
            try:
                await self._agent.change(Wish())
            except EverwriteError as error:
                await self._failed(str(error))

    async def _failed(self, why: str) -> None:
        logger.warning("rings and configuration %d differ: %s [event=rings_differ]", self._agent.document.version, why)
        await trio.sleep(RETRY_SECONDS)

    def operations(self) -> Iterator[LongOperation]:
        """The rebalance of this node's region. Its steps are the partitions that are in place."""
        # A node without partitions may lack the record of the former nodes.
        if (ring := self._host.ring) is None or ring.target is None or self._node not in ring.voters():
            return
        moves = [*left_to_move(ring)]
        doing = {node: "copying partitions" for move in moves for node in move.gains}
        doing |= dict.fromkeys({*ring.target} - {*self._host.states()[1]}, "unreachable")
        yield LongOperation(
            f"{self.kind}:{ring.region}", f"{ring.region} onto {', '.join(ring.target)}", "rebalance",
            ring.partitions - len({*ring.moving(), *(move.partition for move in moves)}), ring.partitions,
            {f"{ring.region}/{node}": text for node, text in doing.items()}, self._final(ring),
        )  # fmt: skip

    async def cancel(self, _region: str) -> None:
        """Reverse the change. The partitions that have moved then move back, which is listed as a change too."""
        if (ring := self._host.ring) is None or ring.target is None:
            raise ConfigError("the change has already ended: see `everwrite ring show`")
        if final := self._final(ring):
            raise ConfigError(f"the change cannot be cancelled: {final}")
        request = await carry_out(self._host, Change(revert_to=former_nodes(self._store, ring)))
        if request.error is not None:
            raise ConfigError(f"nothing was cancelled: {request.error}")
        if request.ring is None:
            raise WriteTimeout.counted(
                f"no majority of {', '.join(ring.voters())} has agreed in time: `everwrite operations` will show "
                "whether the change was cancelled"
            )

    def _final(self, ring: Ring) -> str | None:
        if not (former := former_nodes(self._store, ring)):
            return "its former nodes were not recorded: `everwrite ring apply` the opposite change, at any time"
        if former == nodes_after(ring):
            return "it is already returning to the former nodes"
        try:
            retarget(ring, nodes := changed_nodes(ring, Change(revert_to=former)))
        except ValueError as error:
            return str(error).partition(": ")[0]
        away = plan(ring, nodes).gained().keys() - {*self._host.states()[1]}
        return f"partitions would have to return to {min(away)}, which is unreachable" if away else None

"""WAIT for writes that a connection made through a leader that can no longer be asked.

A majority of the region holds those writes, and the survivors pass them on. So the wait is for other regions to
acknowledge the former leader's log as far as the survivors have it.
"""

from collections.abc import Awaitable, Callable, Mapping
from typing import TYPE_CHECKING, Final

import trio

from everwrite.crdt.clock import merge
from everwrite.server.common.util.spawning import spawn
from everwrite.server.replication.protocol.reports import origin_names

if TYPE_CHECKING:
    from everwrite.api.database import Database

__all__ = ["OrphanWaits"]

# Acknowledgements of another node's log raise no event.
POLL_SECONDS: Final = 0.05


class OrphanWaits:
    """Only for a node that holds every key, since it forwards no write at ONE.

    `positions` is `Watermarks.positions`; `acknowledged` gives each other region's position in an origin's log.
    """

    def __init__(
        self,
        store: Database,
        *,
        region: str,
        positions: Callable[[str], Awaitable[Mapping[int, int] | None]],
        acknowledged: Callable[[int], Mapping[str, int]],
    ) -> None:
        self._store = store
        self._region = region
        self._positions = positions
        self._acknowledged = acknowledged
        self._nursery: trio.Nursery | None = None

    async def run(self) -> None:
        """Serve waits, until cancelled."""
        async with trio.open_nursery() as self._nursery:
            await trio.sleep_forever()

    def __call__(
        self, node: str, regions: int, deadline: float, done: Callable[[int], object], gone: Callable[[], bool]
    ) -> None:
        """Call `done` with the number of other regions that hold the quorum writes of `node`.

        That happens once `regions` do, at the deadline (trio time), or when `gone()` is true.
        """
        assert self._nursery is not None, "run comes first"
        spawn(self._nursery, self._wait, node, regions, deadline, done, gone)

    async def _wait(
        self, node: str, regions: int, deadline: float, done: Callable[[int], object], gone: Callable[[], bool]
    ) -> None:
        count, written = 0, None
        with trio.move_on_at(deadline):
            while not gone():
                written = written or await self._written(node)
                if written:
                    count = len(set.intersection(*(self._holding(*position) for position in written.items())))
                if count >= regions:
                    break
                await trio.sleep(POLL_SECONDS)
        done(count)

    async def _written(self, node: str) -> dict[int, int] | None:
        """Positions that cover every acknowledged write of a node; None if too few replicas answer."""
        told = await self._positions(self._region)
        if told is None:
            return None
        names, held = origin_names(self._store), merge(told, self._store.applied)
        return {origin: timestamp for origin, timestamp in held.items() if names.get(origin) == (self._region, node)}

    def _holding(self, origin: int, timestamp: int) -> set[str]:
        return {region for region, position in self._acknowledged(origin).items() if position >= timestamp}

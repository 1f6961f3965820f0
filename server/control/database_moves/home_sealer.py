"""Completes the sealed moves of databases to this region, and deletes the sealed generations that hold nothing new."""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final

import trio

from everwrite.crdt.database_keys import database_of
from everwrite.errors import EverwriteError
from everwrite.server.common.util.cadence import next_beat
from everwrite.server.control.config_sync.config_agent import refused
from everwrite.server.requests.homes.home_table import Move, name_of

if TYPE_CHECKING:
    from everwrite.server.control.database_moves.seals import Seal, Seals
    from everwrite.server.control.database_moves.transfers import Transfers
    from everwrite.server.requests.homes.homes import Homes

__all__ = ["HomeSealer"]

logger = logging.getLogger("everwrite.standby")

RETRY_SECONDS: Final = 0.5
POLL_SECONDS: Final = 0.05
IDLE_SECONDS: Final = 5.0


class HomeSealer:
    """Acts while `coordinates()`: on one data node of the region, though a second one would do no harm.

    `supported()`: whether every node can select a later generation of a global database.
    """

    def __init__(
        self,
        homes: Homes,
        transfers: Transfers,
        seals: Seals,
        *,
        coordinates: Callable[[], bool],
        supported: Callable[[], bool],
    ) -> None:
        self._homes, self._table, self._transfers, self._seals = homes, homes.table, transfers, seals
        self._coordinates, self._supported = coordinates, supported
        self._sealing: set[bytes] = set()
        homes.check_sealing = self._check

    async def run(self) -> None:
        """Follow the homes until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._discard_empty)
            while True:
                for move in self._table.served() if self._coordinates() else ():
                    if self._table.lacks_seal(move) and move.prefix not in self._sealing:
                        self._sealing.add(move.prefix)
                        nursery.start_soon(self._seal, move)
                # The table shows neither a new coordinator nor, while a seal is missing, a lease or a cut.
                waiting = any(self._table.lacks_seal(move) for move, _ in self._table.moves())
                with trio.move_on_after(POLL_SECONDS if waiting else float("inf")):
                    await self._homes.table_changed()

    async def _check(self, at_once: bool) -> None:
        if not self._supported():
            raise refused("a home can be sealed only after every node has started with this release")
        if at_once:
            await self._transfers.check_seal()

    async def _seal(self, move: Move) -> None:
        try:
            await self._transfers.seal_home(move, partial(self._is_home, move))
        except EverwriteError as error:
            logger.warning("%s could not be copied: %s [event=home_seal_failed]", name_of(move.prefix), error)
        await trio.sleep(RETRY_SECONDS)
        self._sealing.remove(move.prefix)

    def _is_home(self, move: Move) -> bool:
        self._homes.refresh()
        return move in self._table.served()

    async def _discard_empty(self) -> None:
        inspected: list[Seal] = []
        while True:
            await next_beat(IDLE_SECONDS)
            for move in self._table.served() if self._table.generations and self._coordinates() else ():
                instance = self._table.generations.get(database_of(move.prefix))
                if instance is None or self._table.lacks_seal(move):
                    continue
                try:
                    for seal in self._seals.of(instance):
                        if seal not in inspected and await self._transfers.discard_if_empty(seal):
                            inspected.append(seal)
                except EverwriteError as error:
                    logger.info("the sealed keys of %s stay for now: %s [event=seal_kept]", instance, error)

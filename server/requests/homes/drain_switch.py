"""Switches a region's writes to a stand-in, and back."""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import TYPE_CHECKING

import trio
from msgspec.structs import replace

from everwrite.errors import EverwriteError, Unavailable
from everwrite.replica.store import take_timestamp
from everwrite.server.common.planning.changes import Change
from everwrite.server.requests.homes.homes import UNDO_SECONDS, Homes, refused
from everwrite.server.requests.homes.moves import Move

if TYPE_CHECKING:
    from everwrite.api.database import Database

__all__ = ["DrainSwitch"]


class DrainSwitch:
    """Starts and ends drains. `leave_stand_in` is of `DrainEnd`, `violation` of `Planner`, `leave` of
    `OrderSteward`."""

    def __init__(
        self,
        store: Database,
        homes: Homes,
        *,
        leave_stand_in: Callable[[Move, str, bool], Awaitable[str]],
        violation: Callable[[Change], str],
        leave: Callable[[str, str], Awaitable[None]],
    ) -> None:
        self._store, self._homes, self._table = store, homes, homes.table
        self._leave_stand_in, self._violation, self._leave = leave_stand_in, violation, leave

    async def drain(
        self, region: str, to: str | None, *, force: bool = False, warn: Callable[[str], object] = lambda _text: None
    ) -> Move:
        """Have all that clients of a region write carried out in the region `to` from now on; None: in their own again.

        Every node of the region has to take part, with `force` those alone that can be reached. Returns the move by
        which that is so. `warn` is told if a former stand-in's writes may be missing.
        Raises `Unavailable`: then nothing is different.
        """
        self.check_drain(region, to)
        # After a forced drain, the region moves these homes itself, or they fail over.
        with suppress(*[EverwriteError] * force):
            if to is not None:
                await self._leave(region, to)
        before = self._table.drained().get(region)
        move = Move(b"", take_timestamp(self._store), self._store.store_id, to, {}, region)
        try:
            if before and before != to and (warning := await self._leave_stand_in(move, before, force)):
                warn(warning)
            await self._homes.tell_all(move, [region], force=force)
            self._homes.refresh()
            if to is not None and to in self._table.drained():
                raise refused(f"{to} was drained concurrently")
        except EverwriteError:
            self._homes.refresh()
            if any(each.drained == region and each.order > move.order for each in self._table.known()):
                raise  # an undo would also undo that newer move
            with trio.move_on_after(UNDO_SECONDS, shield=True):
                undone = replace(move, epoch=take_timestamp(self._store), region=before)
                await self._homes.tell_all(undone, [region], force=True)
            raise
        # Whoever has asked for it sees it from now on, though the log has yet to bring it.
        with suppress(Unavailable):  # there is a newer one
            self._table.take(move)
        self._homes.apply_stored()
        return move

    def check_drain(self, region: str, to: str | None) -> None:
        """Raise `Unavailable` when `drain` would refuse that, whoever can be reached."""
        if violation := self._violation(Change(drains={region: to})):
            raise refused(violation)

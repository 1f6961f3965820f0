"""Keeps quorums and sessions away from a generation of a database that a move has replaced."""

from typing import TYPE_CHECKING

import trio

from everwrite.crdt.database_keys import (
    database_number,
    database_of,
    database_prefix,
    is_regional_id,
    without_generation,
)
from everwrite.server.common.settings.instance_settings import Instance, instances_in
from everwrite.server.requests.rpc.rpc import not_done

if TYPE_CHECKING:
    from everwrite.server.common.settings.global_settings import Settings
    from everwrite.server.requests.homes.home_table import HomeTable

__all__ = ["Generations"]


class Generations:
    """The current generation of each instance, by the settings and by `table`."""

    def __init__(self, table: HomeTable) -> None:
        self._table = table
        self._current: dict[int, Instance] = {}  # by the id of the first generation
        self._changed = trio.Event()

    def follow(self, settings: Settings) -> None:
        """Apply the settings, or a new layout of the table."""
        self._current = {without_generation(each.id): each for each in instances_in(settings)}
        self._changed.set()
        self._changed = trio.Event()

    async def check(self, key: bytes, seconds: float) -> None:
        """Raise `Unavailable` if a stored key may have newer writes in another generation of its database.

        A majority of the regions knows of a move before the new generation is written, so no quorum passes this check
        for the old one. While the outcome of a move is unknown, it waits for half of `seconds`.
        """
        if not (database := database_of(key)):
            return
        first = without_generation(database)
        with trio.move_on_after(max(0.0, seconds / 2)):
            while self._is_moving(first):
                await self._changed.wait()
        if self._is_moving(first) or database != (self._current[first].id if first in self._current else first):
            number = database_number(database)
            raise not_done(f"database {number} has moved, and its new keys have not reached every node")

    def _is_moving(self, first: int) -> bool:
        if is_regional_id(first):
            return first in self._current and self._current[first].moving
        return self._table.lacks_copy(self._table.newest(database_prefix(first)))

"""The setting `databases.N.home`. The home of a database is that of its stored prefix, so a change of it is a move.

The move runs before the change is decided, and refuses the change if it fails. Later moves override the setting.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from everwrite.crdt.database_keys import DATABASES, database_prefix
from everwrite.errors import Unavailable

if TYPE_CHECKING:
    from everwrite.server.conf.global_settings import Settings
    from everwrite.server.homes.homes import Homes

__all__ = ["move_databases"]


async def move_databases(homes: Homes, before: Settings, after: Settings) -> None:
    """Move each database whose `home` differs between two versions of the settings. Raises `Unavailable`."""
    moved: list[str] = []
    for number in range(1, DATABASES):
        path, prefix = f"databases.{number}.home", database_prefix(number)
        if before.get(path) == after.get(path):
            continue
        homes.refresh()
        current, region = homes.table.newest(prefix), str(after.get(path, ""))
        # After a forced move the setting can follow while the old home is still down.
        if (current.region or "") == region and current.cut is not None:
            continue
        try:
            await homes.move(prefix, region)
        except Unavailable as error:
            done = f"; repeat the change, since database {', '.join(moved)} has moved already" if moved else ""
            raise Unavailable(
                f"{path} was not changed: {error}{done} (required 1, alive 0)", required=1, alive=0
            ) from None
        moved.append(str(number))

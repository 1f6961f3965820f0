"""The settings `databases.N.home` and `databases.N.failover`.

The home of a database is that of its stored prefix, so a change of either setting is a move.
The move runs before the change is decided, and refuses the change if it fails. Later moves override the settings.
"""

from typing import TYPE_CHECKING

from everwrite.crdt.database_keys import database_of
from everwrite.errors import ConfigError, Unavailable
from everwrite.server.common.planning.changes import moved_databases

if TYPE_CHECKING:
    from everwrite.server.common.settings.global_settings import Settings
    from everwrite.server.requests.homes.homes import Homes
    from everwrite.server.requests.homes.mover import Mover

__all__ = ["move_databases"]


async def move_databases(homes: Homes, mover: Mover, before: Settings, after: Settings) -> None:
    """Move each database whose settings differ between two versions. Raises `ConfigError` or `Unavailable`."""
    moved: list[str] = []
    for prefix, (region, automatic) in moved_databases(homes.current(), before, after).items():
        number, current = database_of(prefix), homes.table.newest(prefix)
        path = f"databases.{number}.home"
        path = path if before.get(path) != after.get(path) else f"databases.{number}.failover"
        # After a forced move the setting can follow while the old home is still down.
        has_failover = bool(current.voters) == automatic if automatic is not None else not current.manual
        if (current.region or "") == region and has_failover and current.cut is not None:
            continue
        try:
            await mover.move(prefix, region, automatic=automatic, planned=True)
        except ConfigError as error:
            raise ConfigError(f"{path} was not changed: {error}") from None
        except Unavailable as error:
            done = f"; repeat the change, since database {', '.join(moved)} has moved already" if moved else ""
            raise Unavailable.counted(f"{path} was not changed: {error}{done}") from None
        moved.append(str(number))

"""The settings `databases.N.home` and `databases.N.failover`.

The home of a database is that of its stored prefix, so a change of either setting is a move.
The move runs before the change is decided, and refuses the change if it fails. Later moves override the settings.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from everwrite.crdt.database_keys import DATABASES, database_prefix
from everwrite.errors import ConfigError, Unavailable

if TYPE_CHECKING:
    from everwrite.server.common.settings.global_settings import Settings
    from everwrite.server.requests.homes.homes import Homes

__all__ = ["move_databases"]


async def move_databases(homes: Homes, before: Settings, after: Settings) -> None:
    """Move each database whose settings differ between two versions. Raises `ConfigError` or `Unavailable`."""
    moved: list[str] = []
    for number in range(1, DATABASES):
        home, failover = f"databases.{number}.home", f"databases.{number}.failover"
        if not (changed := [path for path in (home, failover) if before.get(path) != after.get(path)]):
            continue
        homes.refresh()
        path, prefix = changed[0], database_prefix(number)
        current = homes.table.newest(prefix)
        # The setting that stays must not undo a later move.
        region = str(after.get(home, "")) if home in changed or not current.region else current.region
        automatic = after.get(failover) == "automatic"
        if failover not in changed and current.region and region:
            automatic = bool(current.voters)
        # After a forced move the setting can follow while the old home is still down.
        if (current.region or "", bool(current.voters)) == (region, automatic) and current.cut is not None:
            continue
        try:
            await homes.move(prefix, region, automatic=automatic)
        except ConfigError as error:
            raise ConfigError(f"{path} was not changed: {error}") from None
        except Unavailable as error:
            done = f"; repeat the change, since database {', '.join(moved)} has moved already" if moved else ""
            raise Unavailable(
                f"{path} was not changed: {error}{done} (required 1, alive 0)", required=1, alive=0
            ) from None
        moved.append(str(number))

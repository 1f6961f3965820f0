"""Reports keys that several regions use as if one Redis held them: they pop the same element, or each win a SET NX."""

from __future__ import annotations

import logging
import re
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import trio

from everwrite.bindings.races import take_races, watch_races
from everwrite.crdt.database_keys import (
    database_number,
    database_of,
    database_prefix,
    is_regional_id,
    reserved_range_end,
)
from everwrite.server.common.settings.global_settings import Settings, regional_in, shared_prefixes_in
from everwrite.server.common.util.cadence import next_beat

if TYPE_CHECKING:
    from everwrite.api.database import Database

__all__ = ["Sharing", "UnsafeSharing"]

logger = logging.getLogger("everwrite.sharing")

POLL_SECONDS: Final = 1.0
RETRY_SECONDS: Final = 120.0
# A problem ends this long after its last race.
ACTIVE_SECONDS: Final = 900.0
# Further prefixes are counted under the empty one.
PREFIXES_MAX: Final = 32
# Only the leading word, because anyone who may read metrics sees it, and the rest of a key may be a secret.
_PREFIX: Final = re.compile(rb"(?::[0-9]:)?[A-Za-z_{}-]{0,24}[:./]?")
_RACES: Final = {"pop": "pop the same elements of", "nx": "both win SET NX on"}


class Sharing(NamedTuple):
    """The races of one `kind`, "pop" or "nx", on the keys of a database that begin with `prefix`."""

    database: int
    prefix: str
    kind: str

    @property
    def setting(self) -> str:
        """The setting that gives each region its own keys. Database 0 is always global, so they have to move."""
        return f"databases.{self.database or 'N'}.scope=regional"

    def __str__(self) -> str:
        keys = f"keys {self.prefix}*" if self.prefix else "keys"
        regional = "empty it" if self.database else "move them to an unused database N"
        home = f", or run `everwrite home move {self.prefix} REGION`" if self.prefix else ""
        return (
            f"unsafe sharing: regions {_RACES[self.kind]} {keys} in database {self.database}: "
            f"{regional} and run `everwrite config set {self.setting}`{home}"
        )


class UnsafeSharing:
    """Groups the races that this node's store finds, and alerts when a group begins and ends.

    `has_regions()`: whether there are other regions. `names()`: the region and node of each origin. `has_home(key)`:
    whether a stored key has a home region. `alert` delivers an alert, and returns False if it was not sent.
    """

    def __init__(
        self,
        store: Database,
        *,
        place: tuple[str, str],
        settings: Callable[[], Settings],
        has_regions: Callable[[], bool],
        names: Callable[[], Mapping[int, tuple[str, str]]],
        has_home: Callable[[bytes], bool],
        alert: Callable[[Mapping[str, Any]], Awaitable[bool]],
    ) -> None:
        self.counts: Counter[Sharing] = Counter()
        self._store, self._settings, self._has_regions = store, settings, has_regions
        self._cluster, self._region = place
        self._names, self._has_home, self._alert = names, has_home, alert
        # The time and the stored key of each group's last race.
        self._last: dict[Sharing, tuple[float, bytes]] = {}
        self._alerted: set[Sharing] = set()
        self._retry_at = 0.0
        self.collect()

    async def run(self) -> None:
        """Collect races and send alerts, until cancelled."""
        while True:
            await next_beat(POLL_SECONDS)
            self.collect()
            await self.send_alerts()

    def active(self) -> list[Sharing]:
        """The groups with a recent race that has not been fixed or allowed since."""
        since = trio.current_time() - ACTIVE_SECONDS
        return sorted(each for each, (at, key) in self._last.items() if at > since and not self._is_settled(key))

    def collect(self) -> None:
        """Take the store's races."""
        if self._has_regions():
            watch_races(self._store)
        if not (races := Counter(take_races(self._store))):
            return
        neighbours = {origin >> 16 for origin, (region, _) in self._names().items() if region == self._region}
        allowed, before = shared_prefixes_in(self._settings()), self.active()
        for (key, kind, origin), count in races.items():
            database = database_of(key)
            name = key[len(database_prefix(database)) :]
            internal = is_regional_id(database) or (database == 0 and reserved_range_end(key))
            if origin >> 16 in neighbours or internal or name.startswith(allowed):
                continue
            group = Sharing(database_number(database), _prefix_of(name), kind)
            if group not in self.counts and len(self.counts) >= PREFIXES_MAX:
                group = group._replace(prefix="")
            self.counts[group] += count
            self._last[group] = trio.current_time(), database_prefix(group.database) + name
        for group in sorted({*self.active()} - {*before}):
            logger.warning("%s [event=unsafe_sharing]", group)

    async def send_alerts(self) -> None:
        """Send one alert for each group that has become active, and resolve those that no longer are."""
        if trio.current_time() < self._retry_at:
            return
        for group in sorted({*self.active()} ^ self._alerted):
            fires = group not in self._alerted
            alert = {
                "status": "firing" if fires else "resolved",
                "key": f"everwrite/{self._cluster}/sharing/{self._region}/{group.database}/{group.kind}/{group.prefix}",
                "cluster": self._cluster,
                "at_ms": time.time_ns() // 1_000_000,
                "region": self._region,
                "signal": "unsafe sharing",
                "reasons": [str(group)],
                "setting": group.setting,
                **group._asdict(),
            }
            if await self._alert(alert):
                self._alerted ^= {group}
            else:
                self._retry_at = trio.current_time() + RETRY_SECONDS

    def _is_settled(self, key: bytes) -> bool:
        settings, database = self._settings(), database_of(key)
        name = key[len(database_prefix(database)) :]
        return database in regional_in(settings) or name.startswith(shared_prefixes_in(settings)) or self._has_home(key)


def _prefix_of(key: bytes) -> str:
    found = _PREFIX.match(key)
    return found[0].decode() if found else ""

"""Reports keys on which regions gave answers that one Redis would not have given, with the fix for each kind."""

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
from everwrite.server.common.settings.global_settings import (
    Settings,
    policies_in,
    regional_in,
    regional_prefixes,
    shared_prefixes_in,
)
from everwrite.server.common.settings.presets.remedies import Race, presets_for
from everwrite.server.common.settings.residency_settings import rules_in
from everwrite.server.common.util.cadence import next_poll

if TYPE_CHECKING:
    from everwrite.api.database import Database

__all__ = ["Sharing", "UnsafeSharing"]

logger = logging.getLogger("everwrite.sharing")

POLL_SECONDS: Final = 1.0
RETRY_SECONDS: Final = 120.0
# A problem ends this long after its last race.
ACTIVE_SECONDS: Final = 900.0
# While so many groups are active, further prefixes are counted under the empty one.
PREFIXES_MAX: Final = 32
# Only the leading word, because anyone who may read metrics sees it, and the rest of a key may be a secret.
_PREFIX: Final = re.compile(rb"(?::[0-9]:)?(?:[A-Za-z_{}-]{0,24}[:./]|_?[A-Za-z{}]{0,24}[_-]?)")
# By kind: what the regions do, and what to know about the fix.
_RACES: Final = {
    "pop": ("pop the same elements of", "A scheduler's keys need the home: in a regional scope it runs in each region"),
    "nx": ("both win SET NX or HSETNX on", "A regional scope would grant a lock, or run a scheduler, once per region"),
    "take": ("both take the value of", "A regional scope would hide a one-time code from the other regions"),
    "update": ("read and then write", "A regional scope would multiply a rate limit by the number of regions"),
    "id": ("issue the same ids from", "Or add the region's name to each id: a regional scope would still repeat them"),
    "tail": ("add entries that XREAD has passed to", "Or read with a consumer group, which gets late entries too"),
    "ttl": ("undo each other's TTL changes on", "Or set the TTL with each write, instead of keeping it"),
    "type": ("write different types to", "Or use one type for each key and field"),
    "cap": ("exceed the cap of", "If an excess until the next trim is harmless, set sharing=allow"),
    "order": ("run commands that fit no single order on", "Or let each region write its own keys or elements"),
    "revive": ("undo deletes by concurrent writes to", "Concurrent writes then lose to the delete"),
}


class Sharing(NamedTuple):
    """The races of one `kind`, such as "pop" or "nx", on the keys of a database that begin with `prefix`."""

    database: int
    prefix: str
    kind: str

    @property
    def setting(self) -> str:
        """The setting that prevents the races. Words in upper case are for the operator to choose."""
        if self.kind == "revive":
            return f"buckets.{self.prefix or 'PREFIX'}.policy=delete-wins"
        if self.kind == "pop" and not self.database:
            return f"buckets.{self.prefix or 'PREFIX'}.scope=regional"
        return f"databases.{self.database or 'N'}.{'scope=regional' if self.kind == 'pop' else 'home=REGION'}"

    @property
    def race(self) -> Race:
        """What a preset has to end."""
        return Race(self.prefix, self.kind, self.setting)

    def __str__(self) -> str:
        race, remark = _RACES[self.kind]
        keys = f"keys with the prefix {self.prefix}" if self.prefix else "keys"
        presets = "".join(f"for {library} run `{command}`; otherwise " for library, command in presets_for(self.race))
        return f"unsafe sharing: regions {race} {keys} in database {self.database}: {presets}{self._fix()}. {remark}"

    def _fix(self) -> str:
        configure = f"run `everwrite config set {self.setting}`"
        prefix = self.prefix or "PREFIX"
        home = f"run `everwrite home move {prefix} REGION`"
        if self.kind == "pop" and self.database:
            return f"empty it and {configure}, or {home}"
        if self.kind == "pop":
            regional = f"run `everwrite config set {self.setting} buckets.{prefix}.keeper=REGION`"
            return f"{regional}, or {home}, and do the same for all other prefixes of that queue"
        if self.kind == "revive":
            return configure
        return f"{home}, or {configure}" if self.database else home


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
            await next_poll(POLL_SECONDS)
            self.collect()
            await self.send_alerts()

    def active(self) -> list[Sharing]:
        """The groups with a recent race that has not been fixed or allowed since."""
        found = self._unsettled()
        return sorted(each for each in found if not _is_symptom(each, found))

    def collect(self) -> None:
        """Take the store's races."""
        if self._has_regions():
            watch_races(self._store, shared_prefixes_in(self._settings(), "strict"))
        if not (races := Counter(take_races(self._store))):
            return
        neighbours = {origin >> 16 for origin, (region, _) in self._names().items() if region == self._region}
        allowed, before = shared_prefixes_in(self._settings()), self.active()
        ended = self._last.keys() - self._unsettled()
        rules = rules_in(self._settings())
        named = {key for key, kind, _ in races if kind not in ("order", "revive")}
        for (key, kind, origin), count in races.items():
            if kind == "order" and key in named:
                continue  # the same race, found by the general rule too
            database = database_of(key)
            name = key[len(database_prefix(database)) :]
            internal = is_regional_id(database) or (database == 0 and reserved_range_end(key))
            if origin >> 16 in neighbours or internal or name.startswith(allowed):
                continue
            group = Sharing(database_number(database), _prefix_of(name), kind)
            if covering := [rule.prefix for rule in rules if rule.covers(group.database, name)]:
                # Status and alerts leave the region, and a leading word may be a whole name.
                group = group._replace(prefix=covering[-1].decode())
            if group not in self.counts and not self._make_room(ended):
                group = group._replace(prefix="")
            ended.discard(group)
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

    def _unsettled(self) -> set[Sharing]:
        since = trio.current_time() - ACTIVE_SECONDS
        return {each for each, (at, key) in self._last.items() if at > since and not self._is_settled(each.kind, key)}

    def _make_room(self, ended: set[Sharing]) -> bool:
        """Forget groups that have ended until a new one fits. Returns whether it does."""
        while ended and len(self.counts) >= PREFIXES_MAX:
            ended.remove(oldest := min(ended, key=self._last.__getitem__))
            del self.counts[oldest], self._last[oldest]
        return len(self.counts) < PREFIXES_MAX

    def _is_settled(self, kind: str, key: bytes) -> bool:
        settings, database = self._settings(), database_of(key)
        name = key[len(database_prefix(database)) :]
        if kind == "revive" and _deletes_win(settings, name):
            return True
        if name.startswith(tuple(regional_prefixes(settings))):
            return True
        return database in regional_in(settings) or name.startswith(shared_prefixes_in(settings)) or self._has_home(key)


def _deletes_win(settings: Settings, name: bytes) -> bool:
    policies = policies_in(settings)
    matching = [prefix for prefix, policy in policies.items() if policy.name and name.startswith(prefix)]
    return bool(matching) and policies[max(matching)].name == "delete-wins"


def _is_symptom(group: Sharing, active: set[Sharing]) -> bool:
    """Whether the fix for another race on the same keys covers this one, whose own advice would mislead."""
    others = {each.kind for each in active if each[:2] == group[:2] and each != group and each.prefix}
    if group.kind == "order":
        return bool(others)
    return bool(others - {"order"}) if group.kind == "revive" else "pop" in others and group.kind != "nx"


def _prefix_of(key: bytes) -> str:
    found = _PREFIX.match(key)
    return found[0].decode() if found else ""

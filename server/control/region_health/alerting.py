"""Having people told when a region is no longer what it was: once by all nodes together, and again when it is over.

Every node knows what people should know by now, and by an entry of the log what they were told last. Where the two
differ the first node in a certain order sees to it; when nothing has come of that, the next one does. So nothing is
lost with a node that ends, and what one has told another one takes back.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Mapping
from typing import Any, Final, Protocol

import msgspec
import trio

from everwrite.errors import EverwriteError
from everwrite.server.control.region_health.alert_delivery import Alerts
from everwrite.server.control.region_health.health import Health, Signal, State
from everwrite.server.replication.protocol.replicated_store import ReplicatedStore

__all__ = ["Notice", "Notices", "StoredNotices", "Telling"]

logger = logging.getLogger("everwrite.alerts")

_PREFIX: Final = b"alert/"
# After so long the next node tells people. By then one that fails has made all its attempts.
TURN_SECONDS: Final = 40.0
# After so long a node tries again to tell what people still don't know.
AGAIN_SECONDS: Final = 120.0
# For so long a region has to be well before people are told. Who was cut off learns first what others have told of him,
# and then that these are there to take it back.
WELL_SECONDS: Final = 3.0


class Notice(msgspec.Struct, frozen=True):
    """What people were told of a region last: how it is, when (Unix time), and by which node."""

    after: str
    at_ms: int
    by: str


class Notices(Protocol):
    """Where it is written what people were told."""

    def read(self) -> dict[str, Notice]:
        """The last notice of each region."""
        ...

    async def write(self, region: str, notice: Notice) -> None:
        """Have all nodes know of one. Raises EverwriteError."""
        ...


class StoredNotices:
    """In the log. `commit` makes durable what was written, on any thread; `changed` is called after that."""

    def __init__(self, store: ReplicatedStore, commit: Callable[[], object], changed: Callable[[], object]) -> None:
        self._store = store
        self._commit = commit
        self._changed = changed

    def read(self) -> dict[str, Notice]:
        """See `Notices`."""
        return {
            name.removeprefix(_PREFIX).decode(): msgspec.msgpack.decode(value, type=Notice)
            for name, value in self._store.system_items(_PREFIX)
        }

    async def write(self, region: str, notice: Notice) -> None:
        """See `Notices`."""
        self._store.system_set(_PREFIX + region.encode(), msgspec.msgpack.encode(notice))
        # The disk may be what is wrong.
        await trio.to_thread.run_sync(self._commit, abandon_on_cancel=True)
        self._changed()


class Telling:
    """See the module. `notices` None: only what this node itself has told is known."""

    def __init__(
        self, cluster: str, place: tuple[str, str], health: Health, alerts: Alerts, notices: Notices | None
    ) -> None:
        self.notices = notices
        self._cluster = cluster
        self._own = "/".join(place)
        self._health = health
        self._alerts = alerts
        # The last change of each region that people may have to know of.
        self._events: dict[str, Mapping[str, Any]] = {}
        # What they are to be told, and since when; what this node has told them, or tried to, and couldn't write down.
        self._due: dict[str, tuple[str, float]] = {}
        self._tried: dict[str, tuple[str, float]] = {}
        self._kept: dict[str, Notice] = {}
        self._under_way: set[str] = set()

    def changed(self, event: Mapping[str, Any]) -> None:
        """A region counts otherwise from now on."""
        self._events[event["region"]] = event

    def look(self, now: float, nursery: trio.Nursery) -> None:
        """Tell people what is new, if it is this node's turn."""
        told = {**(self.notices.read() if self.notices is not None else {}), **self._kept}
        for region in self._health.regions() + sorted(self._events.keys() - set(self._health.regions())):
            before = told[region].after if region in told else State.HEALTHY.value
            after = self._wanted(now, region)
            if after is None or after == before:
                self._due.pop(region, None)
                self._tried.pop(region, None)
                continue
            over = after == State.HEALTHY.value
            due, since = self._due.get(region, ("", now))
            if due != after or not (over or self._alerts.on):
                since = now  # what people don't want to know now they may when it is still so later
            self._due[region] = after, since
            wait = self._health.turn(now, region) * TURN_SECONDS + (WELL_SECONDS if over else 0.0)
            tried, at = self._tried.get(region, ("", now))
            able = self._alerts.able and (over or self._alerts.on) and (tried != after or now - at >= AGAIN_SECONDS)
            if able and now - since >= wait and region not in self._under_way:
                self._under_way.add(region)
                nursery.start_soon(self._tell, region, before, after)

    def _wanted(self, now: float, region: str) -> str | None:
        """How a region is, as far as people should know; None: that is yet to be seen."""
        state = self._health.states().get(region)
        if state is None:
            left = self._events.get(region, {}).get("signal") == Signal.LEFT.value
            return State.HEALTHY.value if left and region not in self._health.regions() else None
        if state is State.RECOVERING or (state is State.HEALTHY and not self._health.well(now, region)):
            return None
        return str(state.value)

    async def _tell(self, region: str, before: str, after: str) -> None:
        """Tell people of one region: one after the other, so that what is over never comes before what it ends."""
        try:
            event = self._events.get(region, {})
            if event.get("after") != after:  # this node has just started
                signal = Signal.WELL if after == State.HEALTHY.value else Signal.PARTIAL
                reasons = list(self._health.reasons(trio.current_time(), region))
                event = {
                    "at_ms": int(time.time() * 1000), "region": region, "before": before, "after": after,
                    "signal": signal.value, "reasons": reasons,
                }  # fmt: skip
            status = "resolved" if after == State.HEALTHY.value else "firing"
            key = f"everwrite/{self._cluster}/{region}"
            self._tried[region] = after, trio.current_time()
            if await self._alerts.send({"status": status, "key": key, "cluster": self._cluster, **event}):
                await self._note(region, Notice(after, int(time.time() * 1000), self._own))
        finally:
            self._under_way.discard(region)

    async def _note(self, region: str, notice: Notice) -> None:
        self._kept[region] = notice
        if self.notices is not None:
            try:
                await self.notices.write(region, notice)
            except EverwriteError as error:
                logger.warning("cannot replicate the alert state of %s: %s [event=alert_unnoted]", region, error)
            else:
                del self._kept[region]

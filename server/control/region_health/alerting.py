"""Region health alerts: one alert per health transition for the whole cluster, resolved on recovery.

Every node compares each region's state with the last alert sent for it, which is a replicated system entry. If they
differ, the nodes take turns in a fixed order until one has delivered the alert. So an alert survives the failure of the
node that should send it, and any node can resolve an alert that another has fired.
"""

import logging
import time
from collections.abc import Callable, Mapping
from typing import Any, Final

import msgspec
import trio

from everwrite.api.database import Database
from everwrite.errors import EverwriteError
from everwrite.server.control.region_health.alert_delivery import Alerts
from everwrite.server.control.region_health.health import Health, Signal, State

__all__ = ["Notice", "RegionAlerts", "StoredNotices"]

logger = logging.getLogger("everwrite.alerts")

_PREFIX: Final = b"alert/"
# The delay between the nodes' turns: long enough for all of a failing node's delivery attempts.
TURN_SECONDS: Final = 40.0
# The delay before a node retries an alert that it could not deliver.
RETRY_SECONDS: Final = 120.0
# How long a region must be healthy before its alert is resolved. A node that was cut off learns of the alert about it
# first, and only then that other nodes are alive to resolve it.
RESOLVE_SECONDS: Final = 3.0


class Notice(msgspec.Struct, frozen=True):
    """The last alert sent for a region."""

    after: str  # the reported state
    at_ms: int  # Unix time
    by: str  # the sending node


class StoredNotices:
    """Notices as system entries. `commit` syncs the store on a worker thread, and `changed` is called afterwards."""

    def __init__(self, store: Database, commit: Callable[[], object], changed: Callable[[], object]) -> None:
        self._store = store
        self._commit = commit
        self._changed = changed

    def read(self) -> dict[str, Notice]:
        """The last notice of each region."""
        return {
            name.removeprefix(_PREFIX).decode(): msgspec.msgpack.decode(value, type=Notice)
            for name, value in self._store.system_items(_PREFIX)
        }

    async def write(self, region: str, notice: Notice) -> None:
        """Replicate a notice to all nodes. Raises EverwriteError."""
        self._store.system_set(_PREFIX + region.encode(), msgspec.msgpack.encode(notice))
        # The disk may be the fault, so the sync can hang.
        await trio.to_thread.run_sync(self._commit, abandon_on_cancel=True)
        self._changed()


class RegionAlerts:
    """Sends this node's share of the alerts. Without `notices`, it knows only those that it has sent itself."""

    def __init__(
        self, cluster: str, place: tuple[str, str], health: Health, alerts: Alerts, notices: StoredNotices | None
    ) -> None:
        self.notices = notices
        self._cluster = cluster
        self._own = "/".join(place)
        self._health = health
        self._alerts = alerts
        # All of these are by region.
        self._events: dict[str, Mapping[str, Any]] = {}  # the last transition
        self._due: dict[str, tuple[str, float]] = {}  # the state to report, and since when
        self._tried: dict[str, tuple[str, float]] = {}  # the state in the last delivery attempt, and its time
        self._unstored: dict[str, Notice] = {}  # a delivered alert that is not in `notices`
        self._under_way: set[str] = set()  # an alert is being delivered

    def changed(self, event: Mapping[str, Any]) -> None:
        """Record a region's health transition, whose details go into the alert."""
        self._events[event["region"]] = event

    def send_due(self, now: float, nursery: trio.Nursery) -> None:
        """Start sending the alerts that are due, if it is this node's turn."""
        told = {**(self.notices.read() if self.notices is not None else {}), **self._unstored}
        for region in self._health.regions() + sorted(self._events.keys() - set(self._health.regions())):
            before = told[region].after if region in told else State.HEALTHY.value
            after = self._state_to_report(now, region)
            if after is None or after == before:
                self._due.pop(region, None)
                self._tried.pop(region, None)
                continue
            over = after == State.HEALTHY.value
            due, since = self._due.get(region, ("", now))
            if due != after or not (over or self._alerts.on):
                since = now  # the turns also start anew while alerts are muted
            self._due[region] = after, since
            wait = self._health.turn(now, region) * TURN_SECONDS + (RESOLVE_SECONDS if over else 0.0)
            tried, at = self._tried.get(region, ("", now))
            able = self._alerts.able and (over or self._alerts.on) and (tried != after or now - at >= RETRY_SECONDS)
            if able and now - since >= wait and region not in self._under_way:
                self._under_way.add(region)
                nursery.start_soon(self._send, region, before, after)

    def _state_to_report(self, now: float, region: str) -> str | None:
        """The state that alerts should show for a region; None while that is undecided."""
        state = self._health.states().get(region)
        if state is None:
            left = self._events.get(region, {}).get("signal") == Signal.LEFT.value
            return State.HEALTHY.value if left and region not in self._health.regions() else None
        if state is State.RECOVERING or (state is State.HEALTHY and not self._health.well(now, region)):
            return None
        return str(state.value)

    async def _send(self, region: str, before: str, after: str) -> None:
        """Send one alert. A region has only one under way, so a resolution never overtakes its alert."""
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
                await self._record(region, Notice(after, int(time.time() * 1000), self._own))
        finally:
            self._under_way.discard(region)

    async def _record(self, region: str, notice: Notice) -> None:
        self._unstored[region] = notice
        if self.notices is not None:
            try:
                await self.notices.write(region, notice)
            except EverwriteError as error:
                logger.warning("cannot replicate the alert state of %s: %s [event=alert_unnoted]", region, error)
            else:
                del self._unstored[region]

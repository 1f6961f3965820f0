"""How the regions of a lab are, by what its nodes tell: their health, where clients go, and what the last end of each
had left behind.

Clients go where name servers send them, so that this is a name server without clients: it asks a node of each region,
and goes by the answers as `everwrite dns` does.
"""

import logging
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from ipaddress import ip_address, ip_network
from typing import Any, Final

import trio

from everwrite.server.common.dns.zone import Region, Zone
from everwrite.server.common.placement.steering import UNKNOWN
from everwrite.server.control.traffic.health import STALE_SECONDS, Hearing, RegionStates, view_of
from everwrite.server.control.traffic.weights import ToldWeights, Weights, newest, told_weights
from everwrite.server.tools.labs.control import RegionStatus
from everwrite.server.tools.labs.process import get_json

__all__ = ["LabRegions"]

_ADDRESS: Final = ip_address("127.0.0.1")
_ANYBODY: Final = ip_network("0.0.0.0/0")
# What the name server would log the lab shows itself.
_SILENT: Final = logging.NullHandler()


class LabRegions:
    """The state of a lab's regions. `port_of` gives the HTTP port of a region's node that answers, if there is one."""

    def __init__(self, regions: Sequence[str], port_of: Callable[[str], int | None]) -> None:
        logging.getLogger("everwrite.dns").addHandler(_SILENT)
        self._port_of = port_of
        self._zone = Zone("lab", {name: Region((_ADDRESS,)) for name in regions})
        self._weights = Weights(self._zone)
        self._hearing = Hearing(self._zone, [partial(self._ask, name) for name in regions])
        self.run, self.poll = self._hearing.run, self._hearing.poll
        # By region what its node has told last, and when.
        self._told: dict[str, tuple[float, Any]] = {}
        self._configured: dict[str, ToldWeights] = {}

    async def _ask(self, region: str) -> RegionStates:
        port = self._port_of(region)
        health, config = (
            (None, None) if port is None else [await get_json(port, path) for path in ("/v1/health", "/v1/config")]
        )
        if health is None or config is None:
            raise OSError(f"no node of {region} answers")
        self._configured[region] = told_weights(config[1])
        self._weights.go_by(newest(self._configured.values()))
        return self.heard(trio.current_time(), region, health[1])

    def heard(self, now: float, region: str, health: Any) -> RegionStates:
        """A node of a region has told how all are (/v1/health). Raises ValueError when it isn't that."""
        view = view_of(health)
        self._told[region] = now, health
        return view

    def status(self, now: float) -> list[RegionStatus]:
        """How the regions are at this moment."""
        told = [(region, health) for region, (at, health) in self._told.items() if now - at < STALE_SECONDS]
        shares = self._zone.shares(_ANYBODY)
        return [self._status(name, shares.get(name, 0.0), told) for name in self._zone.regions]

    def _status(self, name: str, share: float, told: Sequence[tuple[str, Any]]) -> RegionStatus:
        standing = self._zone.regions[name]
        views = [each for _, health in told for each in health["regions"] if each["region"] == name]
        # Its own node may not know yet how long the others had done without it.
        agreed = [each["seconds"] for each in views if each["state"] == standing.state]
        behind = max((node["lag_seconds"] for each in views for node in each["nodes"]), default=0.0)
        end = _last_end(name, (health["events"] for region, health in told if region != name))
        state = standing.state if told else UNKNOWN
        if state in ("healthy", "degraded") and any(each.get("recovering_from") for each in views):
            state = "recovering"  # as in `everwrite status`; it keeps its clients
        return RegionStatus(
            region=name,
            state=state,
            seconds=max(agreed, default=None),
            clients=share,
            drained_to=next((each["drained_to"] for each in views if each["drained_to"]), None),
            behind_seconds=behind,
            lacking_seconds=end[0],
            lacking_changes=end[1],
            late_writes=end[2],
        )


def _last_end(region: str, told: Iterable[Sequence[Any]]) -> tuple[float | None, int | None, int | None]:
    """What all others lacked when a region became unhealthy last, in seconds and changes, and, once
    all has come, how many writes were late; by the first node elsewhere that has seen it."""
    for events in told:
        own = [event for event in events if event["region"] == region]
        ends = [at for at, event in enumerate(own) if event["after"] == "unhealthy" != event["before"]]
        if ends:
            end = own[ends[-1]]
            # Whoever has the most of it tells the others.
            lags = [(each["seconds"], each["changes"]) for each in end["lag"]]
            seconds, changes = min(lags, default=(end["lag_seconds"], None))
            late = [event["missed"] for event in own[ends[-1] :] if "missed" in event]
            return seconds, changes, sum(late) if late else None
    return None, None, None

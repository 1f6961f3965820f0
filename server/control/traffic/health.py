"""How a name server knows which regions are there: it hears what sources say, and goes by what most of them say."""

import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, Final

import trio

from everwrite.server.common.dns.zone import Zone
from everwrite.server.common.placement.steering import RAMP_SECONDS, RegionStates, States, is_drained, most_say, ramp
from everwrite.server.common.util.http_client import Node, TlsError
from everwrite.server.common.util.spawning import map_concurrently
from everwrite.server.control.region_health.endpoints import RoundTrips
from everwrite.server.control.traffic.polling import ANSWER_SECONDS, ask

__all__ = ["UNHEARD", "Hearing", "RegionStates", "Source", "told_by", "view_of"]

logger = logging.getLogger("everwrite.dns")

POLL_SECONDS: Final = 0.25
# What nobody has told for so long isn't gone by any more.
STALE_SECONDS: Final = 30.0
# What a node says of a region of which it hears nothing, and of which it can't say whether it is down.
UNHEARD: Final = "unheard"
# By so much the share of a region that has come back grows at a time: with each step all replies are made anew.
RAMP_STEP: Final = 0.05
# A region takes another one's clients once its round trip is shorter by this part, and these seconds: not by jitter.
FASTER_PART: Final = 0.2
FASTER_SECONDS: Final = 0.002

Source = Callable[[], Awaitable[RegionStates]]


class Hearing:
    """Asks `sources` again and again how the regions are, and has `zone` go by it.

    A source raises OSError or ValueError when it has nothing to say. `round_trip` gives the seconds to a region and
    back, None where they aren't known; without it they are how long the region's sources take.
    """

    def __init__(
        self, zone: Zone, sources: Sequence[Source], round_trip: Callable[[str], float | None] | None = None
    ) -> None:
        self._took = RoundTrips()
        self._round_trip = round_trip or self._took.seconds
        self._zone = zone
        self._sources = sources
        self._told: dict[int, tuple[float, RegionStates]] = {}

    async def run(self, pause: Callable[[float], Awaitable[None]] = trio.sleep) -> None:
        """Ask until cancelled. `pause` waits between two questions to a source, given the usual seconds."""
        await map_concurrently(lambda each: self._follow(*each, pause), enumerate(self._sources))

    async def _follow(self, number: int, source: Source, pause: Callable[[float], Awaitable[None]]) -> None:
        while True:
            await self._ask(number, source)
            await pause(POLL_SECONDS)

    async def poll(self) -> None:
        """Ask every source once, now."""
        await map_concurrently(lambda each: self._ask(*each), enumerate(self._sources))

    async def _ask(self, number: int, source: Source) -> None:
        asked = trio.current_time()
        try:
            view = await source()
            self._took.add(view.region, trio.current_time() - asked)
            self.heard(asked, number, view)
        except (OSError, ValueError) as error:
            logger.debug("a health source failed: %s", error)
        self.note(trio.current_time())

    def heard(self, now: float, number: int, view: RegionStates) -> None:
        """A source, by its number, has told how the regions are. Times are seconds of the caller's clock."""
        self._told[number] = now, view

    def note(self, now: float) -> None:
        """Go by what the sources have told last."""
        fresh = [told for at, told in self._told.values() if now - at < ANSWER_SECONDS + 2 * POLL_SECONDS]
        if not fresh:
            fresh = [told for at, told in self._told.values() if now - at < STALE_SECONDS]
        # Where no node of such a region answers here either there are two witnesses; else it is as if nobody had asked.
        answering, known = {told.region for told in fresh}, {told.region for _, told in self._told.values()}
        asked = known if len(self._told) >= len(self._sources) else {*known, *self._zone.regions}
        meant = {name: "unhealthy" if name in asked - answering else "healthy" for name in self._zone.regions}
        fresh = [told._replace(states=_plainly(told.states, meant)) for told in fresh]
        for name, region in self._zone.regions.items():
            state, drained = most_say(fresh, name), is_drained(fresh, name)
            if drained != region.drained:
                logger.warning("%s is %s [event=region_drained]", name, "drained" if drained else "no longer drained")
                region.drained = drained
                self._zone.changed()
            if state != region.state:
                logger.warning("%s is %s, and was %s [event=region_%s]", name, state, region.state, state)
                if region.state in ("unhealthy", "recovering") and state == "healthy":
                    region.back_seconds = 0.0
                region.state = state
                self._zone.changed()
            elif region.back_seconds < RAMP_SECONDS:
                said = [view.states[name] for view in fresh if name in view.states]
                seconds = max((lasts for how, lasts in said if how == state), default=0.0)
                if seconds >= RAMP_SECONDS or abs(ramp(seconds) - region.ramp) >= RAMP_STEP:
                    region.back_seconds = seconds
                    self._zone.version += 1
        if self._zone.by_latency:
            self._rank()

    def _rank(self) -> None:
        zone = self._zone
        seconds = {name: took for name in zone.regions if (took := self._round_trip(name)) is not None}
        left = list(dict.fromkeys((*zone.fastest, *sorted(seconds, key=seconds.__getitem__))))
        order = []
        while left:
            least = min(seconds[name] for name in left)
            order.append(next(name for name in left if seconds[name] * (1 - FASTER_PART) <= least + FASTER_SECONDS))
            left.remove(order[-1])
        if tuple(order) != zone.fastest:
            shown = ", ".join(f"{name} {seconds[name] * 1000:.0f} ms" for name in order)
            logger.info("regions by latency: %s [event=regions_ranked]", shown)
            zone.fastest = tuple(order)
            zone.changed()


def _plainly(states: States, meant: Mapping[str, str]) -> States:
    """What a node has told, with what is `meant` by it that a region is unheard."""
    return {
        name: (meant.get(name, state) if state == UNHEARD else state, seconds)
        for name, (state, seconds) in states.items()
    }


def _state_of(region: Mapping[str, Any]) -> str:
    # One that was recovering hasn't become any better by falling silent.
    return UNHEARD if region.get("unheard") and region["state"] != "recovering" else str(region["state"])


def view_of(status: Mapping[str, Any]) -> RegionStates:
    """What /v1/health shows, as a source tells it. Raises ValueError when it isn't that."""
    try:
        regions = {each["region"]: (_state_of(each), float(each["seconds"])) for each in status["regions"]}
        own = str(status["region"])
        drained = frozenset(each["region"] for each in status["regions"] if each.get("drained_to"))
        return RegionStates(own, regions, drained)
    except (KeyError, TypeError) as error:
        raise ValueError(f"malformed region health: {error!r}") from error


def told_by(node: Node) -> Source:
    """A node, asked at its HTTP port. A refused login or certificate is logged once, since it needs an operator."""
    complaint = ""

    async def source() -> RegionStates:
        nonlocal complaint
        try:
            [status] = await ask(node, "/v1/health")
        except (PermissionError, TlsError) as error:
            if str(error) != complaint:
                complaint = str(error)
                logger.warning("%s, port %d: %s [event=node_refuses]", *node[:2], complaint)
            raise
        complaint = ""
        return view_of(status)

    return source

"""When a region announces its anycast addresses, and what ExaBGP is told. Sans-I/O: what nodes tell and the time come
in, commands go out.

The region counts as its nodes would find it (health.py), with the same states and the same patience; that is remembered
here when all of them have ended and started again. Name servers go by the same rule of who gets clients
(placement/steering.py).
"""

import enum
import math
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from ipaddress import IPv4Network, IPv6Network
from typing import Any, Final, NamedTuple

from everwrite.server.common.placement.steering import (
    SERVING,
    UNKNOWN,
    RegionStates,
    States,
    is_drained,
    most_say,
    serving,
)
from everwrite.server.control.region_health.health import FIRST_SECONDS, Finding, Health, HealthReport, State
from everwrite.server.control.traffic.weights import ToldWeights, newest, told_weights

__all__ = ["Anycast", "Dialogue", "Level", "Path", "Route", "RouteDecision", "Told", "told_of"]

# ExaBGP gives a neighbour that was added to its configuration only what is announced after that. What its neighbours
# know already it doesn't send again.
REPEAT_SECONDS: Final = 10.0
REFUSED_SECONDS: Final = 2.0
UNANSWERED_MAX: Final = 10_000


class Level(enum.Enum):
    """How the addresses of a region are announced."""

    WITHDRAWN = "withdrawn"
    DEGRADED = "announced as degraded"
    FULL = "announced"


class RouteDecision(NamedTuple):
    """What follows from all that is known, and why, in words."""

    level: Level
    why: str


class Told(NamedTuple):
    """What a node has told: how it is itself (`report`) and how its region counts as it sees it (`state`); who has
    declared that failed (empty: nobody), how all regions are, which are drained, which others it hears, and what their
    weights are."""

    report: HealthReport
    state: str
    declared: str
    regions: States
    drained: frozenset[str]
    heard: frozenset[str]
    weights: ToldWeights


def told_of(ready: Any, health: Any, config: Any) -> Told:
    """What a node tells, by /readyz, /v1/health and /v1/weights. Raises ValueError when it isn't that."""
    try:
        region, name = health["region"], health["node"]
        regions = {each["region"]: each for each in health["regions"]}
        found = {each["node"]: each for each in regions[region]["nodes"]}
        if name not in found:
            raise ValueError("the node has not checked its health yet")
        finding, reasons = Finding[found[name]["finding"].upper()], tuple(map(str, found[name]["reasons"]))
        if not ready["ready"]:
            finding, reasons = Finding.DOWN, (*map(str, ready["reasons"]), *reasons)
        declared = regions[region]["declared"]
        return Told(
            HealthReport(
                region,
                name,
                True,
                finding,
                reasons,
                float(found[name]["lag_seconds"]),
                {},
                {},
                lacks=tuple(map(str, found[name].get("lacks", ()))),
            ),
            regions[region]["state"],
            f"{declared['by']} has declared it failed: {declared['reason']}" if declared else "",
            {name: (str(each["state"]), float(each["seconds"])) for name, each in regions.items()},
            frozenset(name for name, each in regions.items() if each["drained_to"]),
            frozenset(name for name, each in regions.items() if each["nodes"] and name != region),
            told_weights(config),
        )
    except (KeyError, TypeError) as error:
        raise ValueError(f"malformed health report: {error!r}") from error


@dataclass(frozen=True, slots=True)
class _Standing:
    state: str
    share: float


class Anycast:
    """Goes by what the nodes of one region tell. Times are seconds of the caller's clock.

    `recovering`: whether a region that has just come back counts as degraded already.
    """

    def __init__(self, now: float, *, recovering: bool = False) -> None:
        self._began = now
        self._recovering = recovering
        self._health: Health | None = None
        self._region = ""
        self._told: dict[str, Told] = {}

    def heard(self, now: float, told: Told) -> None:
        """A node has told how things are. Raises ValueError for one of another region than the first."""
        region = told.report.region
        if self._health is None:
            self._region, self._health = region, Health(region, "", self._began)
            # One that has been silent for long was down, and has just come back.
            self._health.look(now, [region])
            state, seconds = told.regions[region]
            if state not in SERVING or seconds < FIRST_SECONDS or told.report.awaits:
                # What a process before this one knew of it is gone.
                self._health.look(now, [region], {region: "it is recovering"})
        elif region != self._region:
            raise ValueError(f"{told.report.node} is of region {region}, and others are of {self._region}")
        self._told[told.report.node] = told
        self._health.heard(now, told.report)

    def look(self, now: float) -> RouteDecision | None:
        """What follows at this moment; None: that can't be told yet, and nothing is to change."""
        if self._health is None:
            silent = now - self._began >= FIRST_SECONDS
            return RouteDecision(Level.WITHDRAWN, "no node of the region has answered") if silent else None
        fresh = [self._told[report.node] for report in self._health.fresh(now, self._region)]
        # One that doesn't count, as when all regions were declared failed, leaves the region as it is.
        by_hand = next((told.declared for told in fresh if told.declared and told.state == State.UNHEALTHY.value), "")
        self._health.look(now, [self._region], {self._region: by_hand} if by_hand else {})
        state = self._health.states().get(self._region, State.HEALTHY)
        if not fresh:
            return RouteDecision(Level.WITHDRAWN, "no node of the region answers")
        # After a cut its nodes are well, and only they hear from other regions that it has yet to catch up.
        if state.value in SERVING and 2 * sum(told.state == State.RECOVERING.value for told in fresh) > len(fresh):
            state = State.RECOVERING
        why = f"region {self._region} is {state.value}"
        if reasons := self._health.reasons(now, self._region):
            why += f": {'; '.join(reasons)}"
        regions = self._standings(fresh, state)
        others = regions.keys() - {self._region}
        if all(told.report.finding is Finding.DOWN for told in fresh) and others and not any(t.heard for t in fresh):
            # As if the others were down, too: but they may well serve, and clients should get there.
            return RouteDecision(Level.WITHDRAWN, f"{why}; and it reaches no other region")
        if self._region not in (there := serving(regions)):
            if regions[self._region].state in SERVING:
                why += ", and is to get no clients"
            return RouteDecision(Level.WITHDRAWN, f"{why}; clients go to {', '.join(sorted(there))}")
        return RouteDecision(Level.FULL if state is State.HEALTHY else Level.DEGRADED, why)

    def _standings(self, fresh: Sequence[Told], own: State) -> Mapping[str, _Standing]:
        """How all regions are: this one by its own nodes' findings, the others by what most of these nodes say."""
        weights = newest(told.weights for told in fresh)
        views = [RegionStates(self._region, told.regions, told.drained) for told in fresh]
        states = {name: most_say(views, name) for view in views for name in view.states}
        # Of those that it hasn't heard a node knows nothing when it has just started: they may well serve.
        states = {name: State.HEALTHY.value if state == UNKNOWN else state for name, state in states.items()}
        early = self._recovering and own is State.RECOVERING
        states[self._region] = (State.DEGRADED if early else own).value
        return {
            name: _Standing(state, 0.0 if is_drained(views, name) else weights.get(name, 1.0))
            for name, state in states.items()
        }


# ---- what ExaBGP is told ----


@dataclass(frozen=True, slots=True)
class Path:
    """What makes other networks like an announcement less: its multi-exit discriminator, None for none, and its path of
    AS numbers, empty for the usual one."""

    med: int | None = None
    as_path: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True)
class Route:
    """Prefixes that are announced alike. `next_hops`: by version of IP, where that isn't the speaker itself;
    `communities`: as 65010:1, or 65010:1:2 for large ones; `degraded`: the path while the region isn't healthy."""

    prefixes: tuple[IPv4Network | IPv6Network, ...]
    next_hops: Mapping[int, str] = field(default_factory=dict)
    communities: tuple[str, ...] = ()
    path: Path = Path()
    degraded: Path = Path()

    def commands(self, level: Level) -> list[str]:
        """ExaBGP's commands for a level, one for each prefix."""
        return [self._command(prefix, level) for prefix in self.prefixes]

    def _command(self, prefix: IPv4Network | IPv6Network, level: Level) -> str:
        hop = f"route {prefix} next-hop {self.next_hops.get(prefix.version, 'self')}"
        if level is Level.WITHDRAWN:
            return f"withdraw {hop}"
        path = self.path if level is Level.FULL else self.degraded
        words = ["announce", hop]
        if path.med is not None:
            words.append(f"med {path.med}")
        if path.as_path:
            words.append(f"as-path [{' '.join(map(str, path.as_path))}]")
        for name, colons in (("community", 1), ("large-community", 2)):
            if chosen := [each for each in self.communities if each.count(":") == colons]:
                words.append(f"{name} [{' '.join(chosen)}]")
        return " ".join(words)


class Dialogue:
    """Tells ExaBGP what to announce, and hears what it answers: a line for each command, in their order."""

    def __init__(self, route: Route) -> None:
        self._route = route
        self._level: Level | None = None
        self._again = math.inf  # when it is to be said once more
        self._unanswered: deque[str] = deque(maxlen=UNANSWERED_MAX)

    def say(self, now: float, level: Level) -> list[str]:
        """What is to be written now so that this level holds."""
        if level is self._level and now < self._again:
            return []
        self._level = level
        # What is withdrawn once more would be sent once more.
        self._again = math.inf if level is Level.WITHDRAWN else now + REPEAT_SECONDS
        commands = self._route.commands(level)
        self._unanswered += commands
        return commands

    def answered(self, now: float, line: str) -> str | None:
        """Take a line of ExaBGP's; the command that it has refused, if any, which will be repeated."""
        if line not in ("done", "error") or not self._unanswered:
            return None
        command = self._unanswered.popleft()
        if line == "done":
            return None
        self._again = min(self._again, now + REFUSED_SECONDS)
        return command

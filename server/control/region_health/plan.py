"""What draining a region, declaring it failed and restoring it would do, and what would prevent it. Pure."""

import enum
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from everwrite.server.common.placement.ring import quorum_of
from everwrite.server.control.region_health.failed_regions import Failure
from everwrite.server.control.region_health.health import State
from everwrite.util.quantities import plural

__all__ = ["Action", "Obstacle", "Situation", "failing_obstacles", "plan"]

# In which states regions get clients, see placement/steering.py.
SERVING: Final = (State.HEALTHY, State.DEGRADED)


class Action(enum.Enum):
    """What an operator does to a region."""

    DRAIN = "drain"
    FAIL = "fail"
    RESTORE = "restore"


class Obstacle(NamedTuple):
    """What prevents something. `forced`: not if an operator insists."""

    why: str
    forced: bool


@dataclass(frozen=True, slots=True)
class Situation:
    """What a node knows. `reachable`: of every region whether it can be reached; `declared` and `drained`: who was
    declared failed, and which region writes for which; `homes`: prefixes with the region that writes them; `lags`: by
    how many seconds and changes nodes elsewhere are behind the region in question; `behind`: the same of that region,
    behind the one that lacks the most there; `away`: its nodes that can't be reached."""

    reachable: Mapping[str, bool]
    states: Mapping[str, State]
    declared: Mapping[str, Failure]
    drained: Mapping[str, str]
    homes: Mapping[str, str]
    lags: Mapping[str, tuple[float, int]]
    behind: tuple[float, int]
    away: Sequence[str]

    def others(self, region: str) -> list[str]:
        """The other regions that get clients; one that is drained gets some only when no other does."""
        there = sorted(name for name, state in self.states.items() if state in SERVING and name != region)
        return [name for name in there if name not in self.drained] or there


def failing_obstacles(region: str, now: Situation) -> list[Obstacle]:
    """What keeps a region from being declared failed."""
    if region not in now.reachable:
        return [Obstacle(f"there is no region {region}: the regions are {', '.join(sorted(now.reachable))}", False)]
    if region in now.declared:
        failure = now.declared[region]
        return [Obstacle(f"{failure.why} already: `everwrite region restore {region}` ends that", False)]
    if not now.others(region):
        return [Obstacle(f"no other region serves: without {region} clients would have nowhere to go", True)]
    return []


def plan(action: Action, region: str, to: str | None, now: Situation, refusal: str | None = None) -> dict[str, Any]:
    """See docs/reference/http.md. `refusal`: why a region can't be drained so, or restored, whoever is there."""
    obstacles = [Obstacle(refusal, False)] if refusal is not None else []
    if action is Action.FAIL:
        obstacles = failing_obstacles(region, now)
    elif now.away and not obstacles and (action is Action.DRAIN or region in now.drained):
        obstacles.append(Obstacle(f"{', '.join(now.away)} can't be reached, and all nodes of {region} take part", True))
    known = region in now.reachable
    left = sum(there for name, there in now.reachable.items() if name != region)
    required = quorum_of(len(now.reachable))
    homes = sorted(prefix for prefix, home in now.homes.items() if home == region)
    effects = {Action.DRAIN: _draining, Action.FAIL: _failing, Action.RESTORE: _restoring}[action]
    return {
        "action": action.value,
        "region": region,
        "to": to,
        "possible": not obstacles,
        "obstacles": [{"why": obstacle.why, "forced": obstacle.forced} for obstacle in obstacles],
        "effects": effects(region, to, now) if known and all(obstacle.forced for obstacle in obstacles) else [],
        "serving": now.others(region),
        "homes": homes,
        "writes_for": sorted(name for name, other in now.drained.items() if other == region),
        "lag": [
            {"node": node, "seconds": round(seconds, 3), "changes": changes}
            for node, (seconds, changes) in sorted(now.lags.items())
        ],
        "majority": {"regions": len(now.reachable), "required": required, "left": left, "enough": left >= required},
        "away": list(now.away),
    }


def _draining(region: str, to: str | None, now: Situation) -> list[str]:
    if now.drained.get(region) == to:
        return [f"nothing: {region} is drained to {to} already"]
    effects = [
        f"writes in {region} are forwarded to {to}, a round trip away; reads stay in {region}",
        f"`everwrite dns` and anycast send new clients to {', '.join(others)}"
        if (others := now.others(region))
        else f"new clients still go to {region}, as no other region serves",
        "convergence is then verified, so that it has no unreplicated writes",
    ]
    if gone := sorted(name for name, there in now.reachable.items() if not there):
        effects.append(f"the verification fails while {', '.join(gone)} can't be reached")
    return effects


def _failing(region: str, _to: str | None, now: Situation) -> list[str]:
    others = ", ".join(now.others(region)) or "no region: all count then, as none serves"
    effects = [
        f"{region} counts as unhealthy everywhere until `everwrite region restore {region}`",
        f"`everwrite dns` sends clients to {others}; clients connected to {region} can continue",
    ]
    for prefix, home in sorted(now.homes.items()):
        if home == region:
            keys = f"keys of {prefix}" if prefix.startswith("database ") else f"keys that begin with {prefix}"
            effects.append(f"{keys} are still written only there: see `everwrite home move`")
    for name, other in sorted(now.drained.items()):
        if other == region:
            effects.append(f"writes of the drained region {name} are still forwarded there")
    gone = sorted(name for name, there in now.reachable.items() if not there)
    return effects + [f"{name} can't be reached, and is informed when it recovers" for name in gone]


def _restoring(region: str, _to: str | None, now: Situation) -> list[str]:
    effects = []
    if region in now.drained:
        effects.append(
            f"its clients' writes run in {region} again, and no longer in {now.drained[region]}; "
            "new clients are sent there again"
        )
    if region in now.declared:
        effects.append(
            f"{region} follows its health checks again: it gets clients once it is reachable, caught up and stable"
        )
        seconds, changes = now.behind
        if changes or seconds:
            effects.append(f"it is {seconds:.1f} s and {plural(changes, 'change')} behind other regions")
    return effects or [f"nothing: {region} is neither drained nor declared failed"]

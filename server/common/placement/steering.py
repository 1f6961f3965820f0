"""Which regions clients are sent to, and who is believed about them: the same for name servers and for anycast."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple, Protocol

__all__ = [
    "RAMP_MIN",
    "RAMP_SECONDS",
    "SERVING",
    "UNKNOWN",
    "RegionStates",
    "Standing",
    "States",
    "is_drained",
    "most_say",
    "ramp",
    "serving",
]

SERVING: Final = ("healthy", "degraded")
RECOVERING: Final = "recovering"  # serves where no other region does
UNKNOWN: Final = "unknown"

# By region: how it is, and for how many seconds it has been so.
States = Mapping[str, tuple[str, float]]

# What has come back gets its share of clients little by little.
RAMP_SECONDS: Final = 60.0
RAMP_MIN: Final = 0.1


def ramp(back_seconds: float) -> float:
    """What part of its clients a region or a node gets that was down so many seconds ago."""
    return min(1.0, max(RAMP_MIN, back_seconds / RAMP_SECONDS))


class RegionStates(NamedTuple):
    """What somebody tells: of which region it is ("": that isn't known), how the regions are, and which are drained."""

    region: str
    states: States
    drained: frozenset[str] = frozenset()


class Standing(Protocol):
    """How a region is, and its share of clients: none if it is drained."""

    @property
    def state(self) -> str: ...
    @property
    def share(self) -> float: ...


def serving[T: Standing](regions: Mapping[str, T]) -> dict[str, T]:
    """The regions that get clients now."""
    there = {name: region for name, region in regions.items() if region.state in SERVING}
    there = there or {name: region for name, region in regions.items() if region.state == RECOVERING}
    # If all are down, or nobody knows, it is as if all were well: it can't get worse.
    there = there or dict(regions)
    return {name: region for name, region in there.items() if region.share > 0} or there


def most_say(told: Iterable[RegionStates], name: str) -> str:
    """How a region is, by most of the regions whose nodes have told.

    Those of one have one vote together: what is cut off may have the most nodes, and takes itself for well.
    """
    voters: dict[str, Counter[str]] = defaultdict(Counter)
    for number, (voter, states, _drained) in enumerate(told):
        voters[voter or f"/{number}"][states[name][0] if name in states else UNKNOWN] += 1
    # One that nobody names was given up, or never was. If nobody tells anything, all may be well.
    votes = {voter: _most(states) for voter, states in voters.items()}
    return _most(Counter(votes.values()), doubtful=votes.get(name) not in SERVING) if votes else "healthy"


def is_drained(told: Sequence[RegionStates], name: str) -> bool:
    """Whether a region is drained: its own nodes are the first to know. Others hear of it, and may be cut off since."""
    return any(name in view.drained for view in [view for view in told if view.region == name] or told)


def _most(states: Counter[str], *, doubtful: bool = False) -> str:
    """What most say. Whether it serves comes first; where they are of two minds it does, unless that is `doubtful`."""
    known = {state: count for state, count in states.items() if state != UNKNOWN}  # by nodes that have just started
    serving = {state: count for state, count in known.items() if state in SERVING}
    others = {state: count for state, count in known.items() if state not in SERVING}
    margin = sum(serving.values()) - sum(others.values())
    known = serving if margin > 0 or (margin == 0 and not doubtful) else others
    return max(known, key=lambda state: known[state], default=UNKNOWN)

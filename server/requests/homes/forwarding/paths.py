"""Chooses the first hop of a request to another region: one of its nodes, or a relay in a third region. Sans-I/O."""

import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

__all__ = ["HomePaths", "Hop"]

# After an unanswered request, further ones enter the home through another of its nodes for so long.
AVOID_SECONDS: Final = 30.0
# A shorter wait says more about the request's deadline than about the link.
SILENCE_SECONDS: Final = 1.5
# After such a silence, requests first go through a third region for so long. A silent link has been closed by then.
RELAY_SECONDS: Final = 5.0


class Hop(NamedTuple):
    """The node that gets a request first. `turn` counts the failures before this choice."""

    node: str
    turn: int
    is_relay: bool = False


@dataclass(slots=True)
class _Path:
    turn: int = 0
    failed_at: dict[str, float] = field(default_factory=dict)  # by node
    relay_until: float = -math.inf


class HomePaths:
    """The path to each home, chosen by the links and by the failures of earlier requests.

    `regions()` gives the other regions' reachable nodes. A region that is `tunnelled` through Kafka takes no requests.
    `may_relay()`: whether third regions can also relay the logs that a command and its reply wait for.
    `is_silent(now, region)` lets this node relay before one of its own requests has timed out.
    """

    def __init__(
        self,
        regions: Callable[[], Mapping[str, Sequence[str]]],
        tunnelled: Callable[[str], bool],
        may_relay: Callable[[], bool],
        is_silent: Callable[[float, str], bool],
    ) -> None:
        self._regions, self.tunnelled, self._may_relay, self._is_silent = regions, tunnelled, may_relay, is_silent
        self._paths = defaultdict[str, _Path](_Path)

    def nodes_of(self, region: str) -> Sequence[str]:
        """The nodes of a region that this node can send requests to."""
        return () if self.tunnelled(region) else self._regions().get(region, ())

    def relay_regions(self) -> list[str]:
        """The other regions that can relay for this node."""
        return [*filter(self.nodes_of, self._regions())] if self._may_relay() else []

    def relays(self, now: float, home: str) -> list[str]:
        """The nodes of third regions that a home's requests go through; none while they go directly."""
        is_cut = now < self._paths[home].relay_until or self._is_silent(now, home) or not self.nodes_of(home)
        regions = self.relay_regions() if is_cut and not self.tunnelled(home) else ()
        return [each for region in regions if region != home for each in self.nodes_of(region)]

    def choose(self, now: float, home: str, node: str) -> Hop | None:
        """The first hop of a request to a node of a home. None: there is no path."""
        path, nodes = self._paths[home], self.nodes_of(home)
        if relays := self.relays(now, home):
            return Hop(relays[path.turn % len(relays)], path.turn, is_relay=True)
        preferred = [each for each in nodes if now >= path.failed_at.get(each, -math.inf) + AVOID_SECONDS]
        if (named := f"{home}/{node}") in preferred:
            return Hop(named, path.turn)
        nodes = preferred or nodes
        return Hop(nodes[path.turn % len(nodes)], path.turn) if nodes else None

    def onward(self, home: str, node: str, turn: int) -> str | None:
        """Where a relay sends a request. It avoids the named node, whose failure may be why the sender relays."""
        nodes = self.nodes_of(home)
        nodes = [each for each in nodes if each != f"{home}/{node}"] or nodes
        return nodes[turn % len(nodes)] if nodes else None

    def failed(self, now: float, home: str, hop: Hop, sent_at: float) -> None:
        """A request got no answer through this hop."""
        path = self._paths[home]
        path.turn, path.failed_at[hop.node] = hop.turn + 1, now
        if hop.is_relay:
            path.relay_until = -math.inf
        elif now - sent_at >= SILENCE_SECONDS:
            path.relay_until = now + RELAY_SECONDS

    def refused(self, now: float, home: str, hop: Hop) -> None:
        """A request came back unserved. The hop may be cut off from its region, so the next one takes another."""
        path = self._paths[home]
        path.turn = hop.turn + 1
        path.failed_at = {node: at for node, at in path.failed_at.items() if now < at + RELAY_SECONDS}

    def recovered(self, home: str, leaders: Iterable[str]) -> None:
        """The home has new leaders, which are worth trying directly."""
        path = self._paths[home]
        path.relay_until = -math.inf
        for node in leaders:
            path.failed_at.pop(f"{home}/{node}", None)

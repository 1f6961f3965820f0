"""Chooses the node through which a request enters another region. Sans-I/O."""

import math
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

__all__ = ["Entry", "HomeEntries"]

# After an unanswered request, further ones enter the home through another of its nodes for so long.
AVOID_SECONDS: Final = 30.0
# First they go through a third region for so long, after which a silent link has been closed.
RELAY_SECONDS: Final = 5.0


class Entry(NamedTuple):
    """A node of the home, or one of a third region that `relays`. `turn` counts the failures before this choice."""

    node: str
    turn: int
    relays: bool = False


@dataclass(slots=True)
class _Failures:
    turn: int = 0
    avoid_until: float = -math.inf
    relay_until: float = -math.inf


class HomeEntries:
    """`regions()` gives the other regions' reachable nodes. A region that is `tunnelled` takes no requests.

    `may_relay()`: whether third regions can also relay the logs that a command and its reply wait for.
    """

    def __init__(
        self,
        regions: Callable[[], Mapping[str, Sequence[str]]],
        tunnelled: Callable[[str], bool],
        may_relay: Callable[[], bool],
    ) -> None:
        self._regions, self.tunnelled, self._may_relay = regions, tunnelled, may_relay
        self._failures = defaultdict[str, _Failures](_Failures)

    def nodes_of(self, region: str) -> Sequence[str]:
        """Those that this node can send requests to."""
        return () if self.tunnelled(region) else self._regions().get(region, ())

    def choose(self, now: float, home: str, node: str) -> Entry | None:
        """The entry for a request to a node of a home. None: there is no way there."""
        failures = self._failures[home]
        nodes, turn = self.nodes_of(home), failures.turn
        if (not nodes or now < failures.relay_until) and self._may_relay() and not self.tunnelled(home):
            relays = [each for region in self._regions() if region != home for each in self.nodes_of(region)]
            if relays:
                return Entry(relays[turn % len(relays)], turn, relays=True)
        if (named := f"{home}/{node}") in nodes and now >= failures.avoid_until:
            return Entry(named, turn)
        return Entry(nodes[turn % len(nodes)], turn) if nodes else None

    def onward(self, home: str, node: str, turn: int) -> str | None:
        """Where a relay sends a request. It avoids the named node, whose failure may be why the sender relays."""
        nodes = [each for each in self.nodes_of(home) if each != f"{home}/{node}"] or self.nodes_of(home)
        return nodes[turn % len(nodes)] if nodes else None

    def failed(self, now: float, home: str, entry: Entry) -> None:
        """A request got no answer through this entry."""
        relay_until = -math.inf if entry.relays else now + RELAY_SECONDS
        self._failures[home] = _Failures(entry.turn + 1, now + AVOID_SECONDS, relay_until)

    def recovered(self, home: str) -> None:
        """The home has new leaders, which are worth trying directly."""
        self._failures[home].avoid_until = -math.inf

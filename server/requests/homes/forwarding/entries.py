"""Chooses the node through which a request enters another region. Sans-I/O."""

import math
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

__all__ = ["Entry", "HomeEntries"]

# After an unanswered request, further ones enter the home through another of its nodes for so long.
AVOID_SECONDS: Final = 30.0
# A shorter wait says more about the request's deadline than about the link.
SILENCE_SECONDS: Final = 1.5
# After such a silence, requests first go through a third region for so long. A silent link has been closed by then.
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

    def relay_regions(self) -> list[str]:
        """The other regions that can relay for this node."""
        return [*filter(self.nodes_of, self._regions())] if self._may_relay() else []

    def relays(self, now: float, home: str) -> list[str]:
        """The nodes through which a home's requests go at present; none while its own link works."""
        if self.tunnelled(home) or (now >= self._failures[home].relay_until and self.nodes_of(home)):
            return []
        return [each for region in self.relay_regions() if region != home for each in self.nodes_of(region)]

    def choose(self, now: float, home: str, node: str) -> Entry | None:
        """The entry for a request to a node of a home. None: there is no way there."""
        failures = self._failures[home]
        nodes, turn = self.nodes_of(home), failures.turn
        if relays := self.relays(now, home):
            return Entry(relays[turn % len(relays)], turn, relays=True)
        if (named := f"{home}/{node}") in nodes and now >= failures.avoid_until:
            return Entry(named, turn)
        return Entry(nodes[turn % len(nodes)], turn) if nodes else None

    def onward(self, home: str, node: str, turn: int) -> str | None:
        """Where a relay sends a request. It avoids the named node, whose failure may be why the sender relays."""
        nodes = [each for each in self.nodes_of(home) if each != f"{home}/{node}"] or self.nodes_of(home)
        return nodes[turn % len(nodes)] if nodes else None

    def failed(self, now: float, home: str, entry: Entry, sent_at: float) -> None:
        """A request got no answer through this entry."""
        relay_until = self._failures[home].relay_until
        if entry.relays:
            relay_until = -math.inf
        elif now - sent_at >= SILENCE_SECONDS:
            relay_until = now + RELAY_SECONDS
        self._failures[home] = _Failures(entry.turn + 1, now + AVOID_SECONDS, relay_until)

    def recovered(self, home: str) -> None:
        """The home has new leaders, which are worth trying directly."""
        self._failures[home] = _Failures(self._failures[home].turn)

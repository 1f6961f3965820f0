"""Which leader a request should go to. Sans-I/O.

Any node forwards commands to their leader, so a wrong or missing answer costs one hop and never changes a result.
"""

import math
import random
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

from everwrite.client.addresses import Address
from everwrite.client.commands import Command, word
from everwrite.client.news import Leader, LeaderMap
from everwrite.crdt.database_keys import database_prefix
from everwrite.util.backoff import Backoff

__all__ = ["Leaders"]

# Commands about the node or the connection that runs them.
NODE_COMMANDS: Final = frozenset(
    b"CLIENT CLUSTER COMMAND CONFIG ECHO EW.CACHE EW.CONFLICTS EW.WHY INFO MEMORY MODULE PING SCAN SELECT TIME "
    b"WAIT".split()
)
# Commands that take one argument and then another command.
WRAPPERS: Final = frozenset((b"EW.FRESH", b"EW.ONCE"))
# So many commands of a pipeline decide where it goes.
VOTERS_MAX: Final = 32
BACKOFF: Final = Backoff(1.0, 600.0)
# An address that never answered is probably behind NAT.
UNREACHED_BACKOFF: Final = Backoff(10.0, 600.0)
# After a leader has failed, a successor is expected for so long.
ELECTION_SECONDS: Final = 5.0


def partition_of_key(key: bytes, leaders: LeaderMap) -> int:
    """The partition of `key` under the region's placement rule."""
    return leaders.placement.partition_of(key, leaders.partitions.bit_length() - 1)


@dataclass(slots=True)
class _Health:
    reached: bool = False
    failures: int = 0
    failed_at: float = -math.inf
    retry_at: float = -math.inf


class Leaders:
    """The last known leaders of one region, and which of their addresses have failed. Times are seconds."""

    def __init__(self, rng: random.Random, database: int = 0) -> None:
        self._prefix = database_prefix(database)
        self.map: LeaderMap | None = None
        self._rng = rng
        self._health: dict[Address, _Health] = {}
        self._complete = True

    def __len__(self) -> int:
        return len(self._health)

    def learn(self, leaders: LeaderMap | None, *, keep_levels: bool = False) -> None:
        """Replace the map; None if the region has no leaders. `keep_levels`: ignore its default levels."""
        if keep_levels and leaders is not None and self.map is not None:
            leaders = replace(leaders, levels=self.map.levels)
        self.map = leaders
        known = () if leaders is None else leaders.leaders
        self._health = {each.address: self._health.get(each.address) or _Health() for each in known}
        self._complete = leaders is None or sum(each.partitions.bit_count() for each in known) >= leaders.partitions

    def in_flux(self, now: float) -> bool:
        """Whether the map is likely to change soon."""
        return not self._complete or any(now - each.failed_at < ELECTION_SECONDS for each in self._health.values())

    def choose(self, now: float, commands: Sequence[Command[Any]], level: str | None) -> Leader | None:
        """The leader of most of `commands` at `level` (None: the server's default); None if there is none to try."""
        if (
            self.map is None
            or level == "ONE"
            or (leader := _leader_of(commands, level, self.map, self._prefix)) is None
        ):
            return None
        health = self._health[leader.address]
        if now < health.retry_at:
            return None
        if health.failures:
            health.retry_at = now + self._pause(health)  # one request probes, the others go on being forwarded
        return leader

    def reached(self, address: Address) -> None:
        """The expected node has answered at `address`."""
        if (health := self._health.get(address)) is not None:
            health.reached = True

    def succeeded(self, address: Address) -> None:
        """The node at `address` has served a request."""
        if (health := self._health.get(address)) is not None:
            health.reached, health.failures, health.retry_at = True, 0, -math.inf

    def failed(self, address: Address, now: float) -> None:
        """Avoid `address` for a while."""
        if (health := self._health.get(address)) is not None:
            health.failures += 1
            health.failed_at = now
            health.retry_at = now + self._pause(health)

    def _pause(self, health: _Health) -> float:
        return (BACKOFF if health.reached else UNREACHED_BACKOFF).jittered(health.failures - 1, self._rng)


def _leader_of(commands: Sequence[Command[Any]], level: str | None, leaders: LeaderMap, prefix: bytes) -> Leader | None:
    sole = next((each for each in leaders.leaders if each.partitions.bit_count() == leaders.partitions), None)
    votes: list[Leader | None] = []
    for command in commands:
        args = command.args
        while (name := word(args[0]).upper()) in WRAPPERS and len(args) > 2:
            args = args[2:]
        if name in NODE_COMMANDS and not command.starts_scan:
            return None
        if len(votes) >= VOTERS_MAX:
            continue
        key = word(args[1]) if len(args) > 1 and not command.starts_scan else None
        if level is None and leaders.levels.of(key) == "ONE":
            continue
        if sole is not None or key is None:
            votes.append(sole)
        else:
            partition = partition_of_key(prefix + key, leaders)
            votes.append(next((each for each in leaders.leaders if each.partitions >> partition & 1), None))
    if len(votes) > 1:
        return Counter(votes).most_common(1)[0][0]
    return votes[0] if votes else None

"""Two regions with leaders and writers in both. One is cut off again and again, and returns by replay or by resync.

Each client increments a counter of its region, so the final values show whether an acknowledged write was lost.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from everwrite.server.common.settings.version import PREVIOUS_RELEASE, RELEASE, Release
from everwrite.server.replication.protocol.version_file import save_version
from everwrite.server.replication.protocol.wire.messages import Basis, Version
from tests.simulation.harness.cluster import ClusterNode, ClusterScenario
from tests.simulation.harness.request_path import may_have_run
from tests.simulation.harness.scenario import MakeDisk, Scenario

KEYS: Final = 4


class ReturnScenario(ClusterScenario):
    """`waits`: how long each answered request has taken, in seconds. `errors`: the replies of the others."""

    sizes = ((3, 3), (3, 3), (3, 1), (2, 3), (5, 1))
    versions: tuple[Release, ...] = (PREVIOUS_RELEASE, RELEASE)  # of the cluster
    think_seconds = 0.15

    def __init__(
        self, seed: int, make_disk: MakeDisk, tell: Callable[[str], None] | None = None, operations: int = 400
    ) -> None:
        super().__init__(seed, make_disk, tell, operations)
        self.waits: list[float] = []
        self.errors: list[Exception] = []
        self._certain, self._possible = Counter[bytes](), Counter[bytes]()
        self._is_away = False
        version = Version(self.random.choice(self.versions), Basis.ESTABLISHED)
        for node in self.nodes:
            save_version(node.files["features"], version)

    def faults(self) -> tuple[Callable[[Any], None], ...]:
        return *[ReturnScenario.leave] * 6, Scenario.crash, Scenario.break_connection, ClusterScenario.pause

    def leave(self) -> None:
        """A region is away for a while."""
        if not self._is_away:
            self.part()
            truncating = self.random.sample(sorted(self.regions), self.random.randint(0, 2))
            self.world.after(self.random.choice((0.5, 2.0)), self.rejoin, truncating)

    def part(self) -> None:
        """Cut the regions off from each other, with nothing in flight."""
        self._is_away = True
        for one, other in self._pairs():
            self.network.cut(one, other)
            for connection in self.network.between(one, other):
                connection.break_off()

    def rejoin(self, truncating: list[str]) -> None:
        """Heal the links, after these regions have cut their logs."""
        for node in (node for name in truncating for node in self.regions[name] if node.awake):
            node.enter()
            node.store.compact()
        self.world.count("returns by resync" if truncating else "returns by replay")
        for pair in self._pairs():
            self.network.heal(*pair)
        self.world.after(3.0, setattr, self, "_is_away", False)

    def _pairs(self) -> list[tuple[ClusterNode, ClusterNode]]:
        here, there = self.regions.values()
        return [(one, other) for one in here for other in there]

    def request(self, node: ClusterNode) -> None:
        """An increment, and a value that fills the log and that the other region overwrites too."""
        number = self.random.randrange(KEYS)
        counter = b"count:%b:%d" % (node.identity.region.encode(), number)
        self._possible[counter] += 1
        commands = [[b"SET", b"shared:%d" % number, self.random.randbytes(200)], [b"INCR", counter]]
        self.send(node, commands, partial(self._done, counter, self.world.now))

    def _done(self, counter: bytes, start: float, replies: list[Any]) -> None:
        self.errors += [reply for reply in replies if isinstance(reply, Exception)]
        if not isinstance(replies[-1], Exception):
            self._certain[counter] += 1
            self.waits.append(self.world.now - start)
        elif not may_have_run(replies[-1]):
            self._possible[counter] -= 1

    def check(self) -> None:
        for counter, possible in self._possible.items():
            value = int(self.ask(self.nodes[0], b"GET", counter) or 0)
            certain = self._certain[counter]
            assert certain <= value <= possible, f"{counter!r} is {value} after {certain} to {possible} increments"

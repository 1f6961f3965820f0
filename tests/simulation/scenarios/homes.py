"""Clients of all regions append to lists that have a home region, which an operator keeps moving.

An append replies with its position, so the final lists show whether one was lost, repeated or reordered.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

from everwrite.server.common.settings.node_config import Bucket
from tests.simulation.harness.cluster import ClusterNode, ClusterScenario
from tests.simulation.harness.request_path import may_have_run

PREFIX: Final = b"jobs:"
KEYS: Final = tuple(b"jobs:%d" % number for number in range(3))
SCRIPT: Final = b"return redis.call('rpush', KEYS[1], ARGV[1])"


@dataclass(slots=True)
class Append:
    """`position`: its reply; 0 after an error that says that nothing was done; None if the outcome is unknown."""

    key: bytes
    value: bytes
    region: str
    start: float
    end: float = math.inf
    position: int | None = None


class HomeScenario(ClusterScenario):
    """Single commands, scripts and pipelines, and reads that must see their region's acknowledged writes."""

    buckets = (Bucket(PREFIX.decode(), home="r0"),)
    think_seconds = 0.4

    def begin(self) -> None:
        self.appends: list[Append] = []
        super().begin()
        if self.buckets and len(self.regions) > 2:  # a failover would set appends aside
            self.administer(self.nodes[0], "pins", lambda regions: regions.mover.move(PREFIX, "r0", automatic=False))
            self.wait(1)

    def faults(self) -> tuple[Callable[[Any], None], ...]:
        return *super().faults(), *[HomeScenario.move] * 4

    def move(self) -> None:
        region = self.random.choice([*self.regions])
        self.administer(self.random.choice(self.nodes), "moves", lambda regions: regions.mover.move(PREFIX, region))

    def request(self, node: ClusterNode) -> None:
        if self.random.random() < 0.3:
            self._read(node, self.random.choice(KEYS))
            return
        keys = self.random.choices(KEYS, k=self.random.choice((1, 1, 2, 6)))
        region, now = node.identity.region, self.world.now
        sent = [Append(key, b"%d" % at, region, now) for at, key in enumerate(keys, len(self.appends))]
        self.appends += sent

        def done(replies: list[Any]) -> None:
            for each, reply in zip(sent, replies, strict=True):
                if not isinstance(reply, Exception):
                    each.position, each.end = reply, self.world.now
                elif not may_have_run(reply):
                    each.position = 0
            self._read(self.random.choice(self.regions[region]), keys[-1])

        heads = [b"RPUSH"], [b"RPUSH"], [b"EVAL", SCRIPT, b"1"]
        self.send(node, [[*self.random.choice(heads), each.key, each.value] for each in sent], done)

    def _read(self, node: ClusterNode, key: bytes) -> None:
        own = (each.position or 0 for each in self.appends if (each.key, each.region) == (key, node.identity.region))
        owed = max(own, default=0)

        def done(replies: list[Any]) -> None:
            [length] = replies
            assert isinstance(length, Exception) or length >= owed, f"a stale read at {node}: {length} of {owed} items"

        if node.up:
            self.send(node, [[b"LLEN", key]], done)

    def check(self) -> None:
        for node in self.nodes:
            forwarder = node.path.routing.forwarder
            self.world.count("pipelined writes", forwarder.writes.total() - forwarder.round_trips.total())
        for key in KEYS:
            self._check_list(key, self.ask(self.nodes[0], b"LRANGE", key, b"0", b"-1"))

    def _check_list(self, key: bytes, items: list[bytes]) -> None:
        positions = {value: at for at, value in enumerate(items, 1)}
        assert len(positions) == len(items), f"an append to {key!r} ran twice: {items}"
        done: list[Append] = []
        for each in (each for each in self.appends if each.key == key and each.position is not None):
            assert each.position == positions.get(each.value, 0), f"{each} is at {positions.get(each.value)}"
            if each.position:
                # Those of one pipeline start together.
                before = (other for other in done if other.end < each.start or other.start == each.start)
                assert all(other.position < each.position for other in before), f"{each} has overtaken another"
                done.append(each)

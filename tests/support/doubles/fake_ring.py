"""The ring of a node that has no cluster around it: what HTTP asks for, with answers in the test's hand."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Any

from everwrite.crdt.placement import PlacementRule
from everwrite.server.common.placement.driver import Request
from everwrite.server.common.placement.plan import Change
from everwrite.server.common.placement.ring import Ring, RingNode, initial_ring
from everwrite.server.replication.leadership.leadership import Leadership
from everwrite.server.replication.protocol.effects import LeadersChanged


@dataclass(frozen=True)
class FakeState:
    """What a node says of itself."""

    epoch: int
    filled: frozenset[int]


class FakeRing:
    """Three nodes, of which c is silent. A change is agreed on at once, unless `undecided`."""

    def __init__(self) -> None:
        nodes = [RingNode("a", "a:1"), RingNode("b", "b:1", 2.0, "r1"), RingNode("c", "c:1")]
        self.ring: Ring | None = initial_ring("eu", nodes, 16, 2)
        self.placement = PlacementRule(4, [b"orders:"])
        self.spreads = True
        self.undecided = False
        self.requests: list[Request] = []
        self.bytes: int | None = 1000
        self.being_filled: list[dict[str, Any]] = []
        self.leaders = LeadersChanged()
        self.counters: dict[str, int] = {}

    def left_out(self) -> str:
        return ""

    def leadership(self) -> Leadership:
        return Leadership("a", 16, self.leaders, self.counters, {"a": 0xA, "b": 0xB, "c": 0xC})

    def states(self) -> tuple[Mapping[str, FakeState], Collection[str]]:
        assert self.ring is not None
        held = self.ring.holdings
        return {"a": FakeState(1, held("a")), "b": FakeState(1, held("b") - {min(held("b"))})}, {"a", "b"}

    def announced_address(self, node: str) -> str | None:
        return None

    def fills(self) -> list[dict[str, Any]]:
        return self.being_filled

    def partition_bytes(self) -> int | None:
        return self.bytes

    def change(self, change: Change) -> Request:
        request = Request(change)
        self.requests.append(request)
        while not (request.done or self.undecided):
            assert self.ring is not None
            self.ring = request.next_ring(self.ring) or self.ring
        return request

    def forget(self, request: Request) -> None:
        self.requests.remove(request)

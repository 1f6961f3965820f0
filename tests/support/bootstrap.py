"""Regions of nodes with real stores in virtual time, whose ring changes."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Sequence
from typing import Any

from everwrite.api.database import open_database
from everwrite.crdt.digest import partition_of
from everwrite.server.common.placement.plan import Change
from everwrite.server.common.placement.ring import Phase, Ring, RingNode, initial_ring
from everwrite.server.replication.protocol.ring.membership import RingSetup
from everwrite.server.replication.protocol.settings import ReplicationSettings
from tests.support.native import MemoryFiles
from tests.support.replication import Network, Node, RingMemory

PARTITIONS = 16
BITS = 4


class StoreNode(Node):
    """A node whose store is the engine, on files in memory."""

    store: Any

    def __init__(self, *arguments: Any, durability: str = "always") -> None:
        self.durability = durability
        self.votes = RingMemory()
        super().__init__(*arguments)

    def make_store(self, store_id: int) -> Any:
        self.files = MemoryFiles()
        self.store_id = store_id
        return self.open_store()

    def open_store(self) -> Any:
        return open_database(
            "/data", self.durability, files=self.files, background=False, store_id=self.store_id, now_ms=self.clock_ms()
        )

    def set(self, key: bytes, value: bytes, builds_on: tuple[int, int] | None = None) -> int:
        assert builds_on is None
        self.store[key] = value
        self.call("local_write")
        return int(self.store.last_timestamp)

    def call(self, name: str, *arguments: object) -> None:
        self.store.set_time(self.clock_ms())
        super().call(name, *arguments)

    def restart(self, *, crash: bool) -> None:
        """Begin again with what is on disk."""
        self.halt()
        if crash:
            self.files.crash()
        else:
            self.store.close()
        self.store = self.open_store()
        self.boot()

    @property
    def ring(self) -> Ring:
        ring = self.replicator.membership.ring
        assert ring is not None
        return ring

    def keys(self) -> dict[bytes, bytes]:
        return {key: self.store[key] for key, _ in self.store._keys(b"")}

    def figures(self) -> dict[str, Any]:
        return self.replicator.filling.status()


class FillingNetwork(Network):
    """Nodes of the region us; who isn't among `members` waits to be told a ring."""

    nodes: dict[str, StoreNode]  # type: ignore[assignment]

    def __init__(
        self,
        members: int,
        factor: int,
        *,
        durability: str = "always",
        settings: ReplicationSettings | None = None,
        moves_at_once: int = 16,
    ) -> None:
        self.moves_at_once = moves_at_once
        super().__init__(settings=settings or ReplicationSettings())
        self.durability = durability
        self.members = [f"us-{letter}" for letter in "abcdefg"[:members]]
        self.begin = initial_ring("us", [RingNode(f"{name}-0") for name in self.members], PARTITIONS, factor)
        self.ring_setup = self._setup
        self.region_of = dict.fromkeys(self.members, "us")
        for name in self.members:
            self.join(name)
        self.run_until(lambda: all(node.figures()["filled"] == node.figures()["held"] for node in self.nodes.values()))

    def _setup(self, node: Node) -> RingSetup:
        assert isinstance(node, StoreNode)
        initial = self.begin if node.name in self.members else None
        return RingSetup(initial, PARTITIONS, node.ring_memory, node.votes, node.store, self.moves_at_once)

    def join(self, name: str, also: Sequence[str] = ()) -> StoreNode:
        """Start a node that knows the members, and `also` these nodes."""
        self.region_of[name] = "us"
        for other in itertools.chain(self.members, self.nodes):
            self.heal(name, other, 0.001)
        peers = [other for other in (*self.members, *also) if other != name]
        node = StoreNode(self, name, len(self.nodes) + 1, peers, "test", "us", durability=self.durability)
        self.nodes[name] = node
        return node

    def change(self, change: Change) -> None:
        """Ask any node for a change, and wait until it is in the ring."""
        node = self.alive()[0]
        request, effects = node.replicator.change_ring(self.now, change)
        node.perform(effects)
        self.run_until(lambda: request.done)
        assert request.error is None

    def alive(self) -> list[StoreNode]:
        return [node for node in self.nodes.values() if node.up]

    def write(self, count: int, name: bytes) -> dict[bytes, bytes]:
        """Writes, each by a node that coordinates its partition."""
        written: dict[bytes, bytes] = {}
        for number in range(count):
            key = b"%s-%d" % (name, number)
            partition = partition_of(key, BITS)
            ring = max((node.ring for node in self.alive()), key=lambda ring: ring.epoch)
            able = [
                node
                for node in self.alive()
                if node.identity.node in ring.coordinators(partition) and partition in node.replicator.membership.filled
            ]
            node = able[number % len(able)]
            node.set(key, b"by " + node.name.encode())
            written[key] = node.store[key]
        return written

    def settled(self) -> bool:
        """Whether all go by one ring, in which nothing moves, and each has what it should and nothing else."""
        nodes = self.alive()
        rings = {node.ring.epoch for node in nodes if node.ring.holdings(node.identity.node)}
        return len(rings) == 1 and all(
            node.ring.target is None
            and all(each.phase is Phase.STABLE for each in node.ring.assignments)
            and node.figures()["filled"] == node.figures()["held"]
            and not node.figures()["leaving"]
            and not node.figures()["purging"]
            for node in nodes
            if node.ring.epoch in rings
        )

    def settle(self, seconds: float = 120.0) -> None:
        self.run_until(self.settled, seconds=seconds)

    def check(self, written: dict[bytes, bytes]) -> None:
        """Each key is with the replicas of its partition, and with nobody else."""
        for node in self.alive():
            holdings = node.ring.holdings(node.identity.node)
            wanted = {key: value for key, value in written.items() if partition_of(key, BITS) in holdings}
            held = node.keys()
            assert {key: held.get(key) for key in wanted} == wanted, f"{node.name} lacks something"
            assert held.keys() == wanted.keys(), f"{node.name} has what it shouldn't"

    def every(self, seconds: float, action: Callable[[], None]) -> None:
        """Do something again and again."""

        def again() -> None:
            action()
            self.after(seconds, again)

        self.after(seconds, again)

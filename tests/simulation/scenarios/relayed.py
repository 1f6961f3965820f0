"""A region whose nodes hold different partitions, and other regions whose logs are relayed there.

All that holds in `sharded.py` must hold; and in the end the nodes of the other regions, which hold everything and write
without asking anybody, show the same as the replicas of each partition.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from everwrite.crdt.clock import merge
from everwrite.errors import StorageError
from everwrite.server.common.placement.region_paths import MESH, Topology
from everwrite.server.common.placement.ring import PARTITIONS_MIN, RingNode, initial_ring
from everwrite.server.replication.protocol.ring.membership import RingSetup
from everwrite.server.replication.protocol.wire.messages import Route
from tests.reference.replica import Observer
from tests.reference.vocabulary import Request, Verb
from tests.simulation.harness.node import Node
from tests.simulation.harness.scenario import HEAVY_BYTES, HEAVY_KEY
from tests.simulation.scenarios.sharded import BITS, KEYS, SHARD_SETTINGS, ShardNode, ShardScenario
from tests.support.replication import RingMemory

if TYPE_CHECKING:
    from tests.simulation.harness.disks import Disk


class FarNode(Node):
    """The only node of another region."""

    settings = SHARD_SETTINGS

    def __init__(self, scenario: RelayScenario, disk: Disk) -> None:
        super().__init__(scenario.world, scenario.network, scenario.history, disk)
        self.scenario = scenario
        self.ring_memory, self.votes = RingMemory(), RingMemory()

    def start(self) -> None:
        self.topology = self.scenario.topology
        super().start()

    def make_replica(self) -> Any:
        return Observer(self.store, self.history)

    def first_peers(self) -> list[Any]:
        return [*self.scenario.members, *(node for node in self.scenario.far if node is not self)]

    def ring_setup(self) -> RingSetup:
        ring = initial_ring(self.identity.region, [RingNode(self.identity.node)], PARTITIONS_MIN, 1)
        return RingSetup(ring, PARTITIONS_MIN, self.ring_memory, self.votes, self.store.database)


class NearNode(ShardNode):
    """A node of the region that relays."""

    scenario: RelayScenario

    def start(self) -> None:
        self.topology = self.scenario.topology
        super().start()

    def first_peers(self) -> list[Any]:
        return [*super().first_peers(), *self.scenario.far]


class RelayScenario(ShardScenario):
    """One run, made from a seed."""

    far: list[FarNode]
    topology = MESH

    def __init__(self, *arguments: Any) -> None:
        self.far = []
        super().__init__(*arguments)
        first = len(self.nodes) + 1
        for number in range(first, first + self.random.choice((1, 1, 2))):
            # What it loses is lost for all, or for nobody.
            self.far.append(FarNode(self, self.make_disk(number, self.random, "always")))
        if len(self.far) > 1 and self.random.random() < 0.5:
            # Whose nodes share keys out gets what one of the others has written from the other one.
            self.topology = Topology.parse(f"hub: {self.far[0].identity.region}")
        everyone = [*self.nodes, *self.far]
        for node in everyone:
            node.peers = [peer for peer in everyone if peer is not node]

    def make_node(self, disk: Disk) -> Node:
        return NearNode(self, disk)

    def pair(self) -> list[Node]:
        return self.random.sample([*self.nodes, *self.far], 2)

    def operate(self) -> None:
        """A client of some region."""
        super().operate()
        node = self.random.choice(self.far)
        for _ in range(self.random.choice((0, 1, 1, 5))):
            if not node.up:
                return
            request = node.replica.make_request(self.random, self.random.choice(KEYS))
            if self.random.random() < self.plan.heavy:
                request = Request(Verb.SET, HEAVY_KEY, values=(self.random.randbytes(HEAVY_BYTES),))
            try:
                node.execute(request)
            except StorageError:
                return

    def crash(self) -> None:
        """Of either side."""
        node = self.random.choice(self.far)
        if node.up and self.random.random() < 0.5:
            self.world.count("crashes far away")
            node.crash()
            self.world.after(self.random.choice((0.0, 1.0, 8.0)), self.start, node)
        else:
            super().crash()

    def cut_off(self) -> None:
        """The region from another one, for longer than links live."""
        far = self.random.choice(self.far)
        self.world.count("regions cut off")
        for node in self.nodes:
            self.network.cut(node, far)
            self.world.after(self.random.choice((3.0, 12.0)), self.network.heal, node, far)

    def faults(self) -> tuple[Any, ...]:
        return (*super().faults(), *(RelayScenario.cut_off,) * 3)

    def start(self, node: Node) -> None:
        if not isinstance(node, FarNode):
            super().start(node)
        elif not node.up:
            node.start()

    def settle(self) -> None:
        for node in self.far:
            node.disk.heal()
            self.start(node)
        super().settle()

    def living(self) -> list[Node]:
        return [*super().living(), *self.far]

    def agree(self) -> bool:
        """Not before everybody has come as far as the others: what was deleted doesn't show in a digest."""
        ring = self.newest()
        there = [*(node for node in self.nodes if node.identity.node in ring.nodes), *self.far]
        return super().agree() and all(
            node.store.applied.get(other.store.origin, 0) >= other.store.last_timestamp
            for node in there
            for other in there
        )

    def unlike(self) -> list[int]:
        there = [node for node in self.far if node.up]
        return [
            number
            for number, each in enumerate(self.replicas())
            if len({node.store.partition_digest(number, BITS) for node in (*each, *there) if node.up}) > 1
        ]

    def check(self) -> None:
        # While the region is small enough for all to hold everything, the nodes collect by themselves.
        for node in [*self.up(), *self.far]:
            self.history.collected = merge(self.history.collected, node.store.horizon)
        super().check()
        now_ms = max(node.wall_ms for node in self.up())
        for node in self.far:
            node.store.set_time(now_ms)
            for key in (*KEYS, HEAVY_KEY):
                node.replica.check(key)
        for near in self.up():
            figures = near.replicator.statistics()
            for name in ("sent", "received", "missed", "left_out"):
                self.world.count(f"relays {name}", figures[f"relays_{name}"])
            links = [peer.receiver for peer in near.replicator.peers if peer.region != near.identity.region]
            self.world.count("relayed links", sum(link is not None and link.route is Route.RELAYED for link in links))

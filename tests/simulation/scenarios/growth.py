"""Clusters of many regions, with the server's replication, leases, health agent and settings, and counted traffic.

`python -m tests.simulation.scenarios.growth 3 12 30` prints how the costs grow with the number of regions.
"""

from __future__ import annotations

import argparse
import gc
import itertools
import logging
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cached_property, partial
from pathlib import Path
from typing import Any
from unittest import mock

from everwrite.api.database import open_database
from everwrite.server.common.placement.region_paths import MESH, Topology
from everwrite.server.common.placement.ring import PARTITIONS_MIN, RingNode, initial_ring
from everwrite.server.control.region_health.alert_delivery import Alerts
from everwrite.server.control.region_health.health import LOOK_SECONDS, Health, State
from everwrite.server.control.region_health.health_agent import HealthAgent
from everwrite.server.control.region_health.health_signals import LocalEvidence
from everwrite.server.control.region_health.listeners import AddressBook
from everwrite.server.replication.protocol.dialler import STAGGER_SECONDS_MAX
from everwrite.server.replication.protocol.effects import ForwardAnswered, ForwardLost, ForwardReceived
from everwrite.server.replication.protocol.ring.membership import RingSetup
from everwrite.server.replication.protocol.settings import ReplicationSettings
from everwrite.server.replication.protocol.wire.messages import Forward
from everwrite.server.requests.rpc.rpc import Outcome
from tests.reference.history import History
from tests.simulation.harness.engine_store import EngineStore
from tests.simulation.harness.network import Network
from tests.simulation.harness.node import Node
from tests.simulation.harness.world import World
from tests.support.native import MemoryFiles
from tests.support.replication import RingMemory

NEAR_SECONDS, FAR_SECONDS = 0.0005, 0.05
AREA_REGIONS = 4
SETTLE_SECONDS = 16.0


class RoomyDisk:
    """Files in memory, with limits that these runs do not reach."""

    def __init__(self, number: int) -> None:
        self.number = number
        self._files = MemoryFiles()

    def open(self, now_ms: int) -> EngineStore:
        sizes = {"memtable_bytes": 8 << 20, "segment_bytes": 1 << 20}
        return EngineStore(
            open_database("/data", files=self._files, background=False, store_id=self.number, now_ms=now_ms, **sizes)
        )

    def crash(self, _store: EngineStore) -> None:
        self._files.crash("all")


class CountingNode(Node):
    """A node with a health agent. It counts what it sends to other regions."""

    settings = ReplicationSettings()
    polls_all = False  # as if it were always troubled
    timer_delay = 0.0  # as its health agent measures it

    @cached_property
    def files(self) -> defaultdict[str, RingMemory]:
        return defaultdict(RingMemory)

    def make_replica(self) -> Any:
        return self.store.database

    def ring_setup(self) -> RingSetup:
        region = self.identity.region
        names = sorted(each.identity.node for each in (self, *self.peers) if each.identity.region == region)
        ring = initial_ring(region, [*map(RingNode, names)], PARTITIONS_MIN, min(3, len(names)))
        files = self.files
        return RingSetup(ring, PARTITIONS_MIN, files["ring"], files["votes"], self.replica, version=files["features"])

    def begin(self) -> None:
        self.calls: dict[int, Callable[[Outcome], object]] = {}
        self.numbers = itertools.count(1)
        place = self.identity.region, self.identity.node
        self.agent = agent = HealthAgent(
            cluster=self.identity.cluster, health=Health(*place, self.world.now), addresses=AddressBook(*place),
            evidence=LocalEvidence(self.replica, self.replicator, self.catch_up), regions=self.reachable,
            data=Path(), call=self.call, alerts=Alerts("", ""),
        )  # fmt: skip
        agent._nursery, plan = mock.Mock(), agent._polling.plan
        agent._polling.plan = lambda *args, troubled, idle: plan(*args, troubled=troubled or self.polls_all, idle=idle)
        self.world.after(LOOK_SECONDS, self.beat, self.life)

    def catch_up(self) -> bool:
        begun = self.replicator.filling.catch_up()
        self.perform(self.replicator.part_changed(self.steady))
        return begun

    def reachable(self) -> dict[str, list[str]]:
        replicator = self.replicator
        near = [peer.node for peer in replicator.membership.members() if replicator.region.is_alive(self.steady, peer)]
        return {**replicator.forwards.reachable(), self.identity.region: near}

    def beat(self, life: int) -> None:
        if life != self.life:
            return
        if self.awake:
            self.enter()
            self.agent._beat(self.timer_delay)
        self.world.after(LOOK_SECONDS, self.beat, self.life)

    def call(self, node: str, kind: int, payload: bytes, seconds: float, done: Callable[[Outcome], object]) -> None:
        self.calls[number := next(self.numbers)] = done
        request = Forward(number, kind, 0, 2, int(seconds * 1000), 1, payload)
        self.perform(self.replicator.forwards.send(self.steady, node, request))

    def forwarding(self, effect: ForwardReceived | ForwardAnswered | ForwardLost) -> None:
        match effect:
            case ForwardReceived(connection, request):
                answer = self.agent.serve(request.requests)
                self.perform(self.replicator.forwards.answer(connection, request.number, answer))
            case ForwardAnswered(_, reply):
                self.calls.pop(reply.number)(Outcome(reply.replies or None))
            case ForwardLost(number):
                self.calls.pop(number)(Outcome(None))

    def write(self, key: bytes) -> None:
        """Set a key."""
        now = self.enter()
        self.replica[key] = b"x" * 100
        self.perform(self.replicator.local_write(now))

    def _send(self, number: int, data: bytes, urgent: bool) -> None:
        self.world.count("messages")
        if self.connections[number].other(self).node.identity.region != self.identity.region:
            self.world.count("far messages")
            self.world.count("far bytes", len(data))
        self.connections[number].send(self, data)

    def _check_drift(self) -> None:
        """All clocks agree."""


class Cluster:
    """So many `regions` of `nodes` each, as a mesh or in areas with `hubs`."""

    def __init__(self, world: World, regions: int, nodes: int, *, hubs: bool) -> None:
        self.world, self.network = world, Network(world, (FAR_SECONDS,))
        names, numbers = [f"r{number:02}" for number in range(regions)], itertools.count(1)
        areas = tuple(tuple(names[at : at + AREA_REGIONS]) for at in range(0, regions, AREA_REGIONS))
        self.regions = [
            [CountingNode(world, self.network, History(), RoomyDisk(next(numbers)), name) for _ in range(nodes)]
            for name in names
        ]
        self.nodes = [node for region in self.regions for node in region]
        for node in self.nodes:
            node.peers = [other for other in self.nodes if other is not node]
            node.topology = Topology(areas=areas) if hubs else MESH
        for region in self.regions:
            for pair in itertools.combinations(region, 2):
                self.network.slow_down(list(pair), NEAR_SECONDS)
        for node in self.nodes:
            node.start()

    def run(self, seconds: float) -> Counter[str]:
        """Let time pass. Returns what was counted meanwhile."""
        before = Counter(self.world.counts)
        self.world.run_until(self.world.now + seconds)
        return Counter(self.world.counts) - before

    def seconds_until(self, condition: Callable[[], object]) -> float:
        """Run until the condition holds, for at most a minute."""
        began = self.world.now
        while not condition():
            assert self.world.now < began + 60, "it never happened"
            self.run(0.02)
        return self.world.now - began

    def states(self, region: int) -> set[State]:
        """How the running nodes of the other regions count one."""
        others = [node for node in self.nodes if node.awake and node not in self.regions[region]]
        return {node.agent.health.states()[self.regions[region][0].identity.region] for node in others}

    def seconds_to_fail_over(self, *regions: int) -> float:
        """Freeze regions, which closes no connection, and wait until all others find them unhealthy."""
        for region in regions:
            for node in self.regions[region]:
                node.pause(3600)
        return self.seconds_until(lambda: all(self.states(region) == {State.UNHEALTHY} for region in regions))

    def write_everywhere(self, count: int) -> tuple[float, float]:
        """Write `count` keys in each region, 10 ms apart.

        Returns the seconds from the last write until all nodes have it, and how often each change entered each region.
        """
        made, sent = self._changes()
        writers = [next((n for n in region if n.replicator.leases.shown.leading), region[0]) for region in self.regions]
        for number in range(count):
            self.run(0.01)
            for node in writers:
                node.write(f"{node}:{number}".encode())
        last = [(node.store.origin, node.store.last_timestamp) for node in writers]
        lag = self.seconds_until(lambda: all(n.replica.applied.get(o, 0) >= at for n in self.nodes for o, at in last))
        self.run(5.0)
        made_after, sent_after = self._changes()
        return lag, (sent_after - sent) / (made_after - made) / (len(self.regions) - 1)

    def _changes(self) -> tuple[int, int]:
        far = [peer for node in self.nodes for peer in node.replicator.peers if peer.region != node.identity.region]
        made = sum(node.replica.statistics()["local_changes"] for node in self.nodes)
        return made, sum(peer.totals()["sent_changes"] for peer in far)


@contextmanager
def settled(regions: int, nodes: int, *, hubs: bool = False, seed: int = 0) -> Iterator[Cluster]:
    """A cluster that has connected and become idle."""
    world = World(seed)
    with mock.patch("trio.current_time", partial(getattr, world, "now")):
        cluster = Cluster(world, regions, nodes, hubs=hubs)
        try:
            cluster.run(
                SETTLE_SECONDS + STAGGER_SECONDS_MAX * cluster.nodes[0].replicator.peers.many + world.random.random()
            )
            yield cluster
        finally:
            for node in cluster.nodes:
                node.store.close()


def main() -> None:
    """Print a table in Markdown."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("regions", type=int, nargs="+")
    parser.add_argument("--nodes", type=int, default=3, help="in each region")
    arguments = parser.parse_args()
    gc.set_threshold(100_000)
    logging.disable()
    print("| Regions | Idle messages/s per node | Idle kB/s between regions | Lag, s | Crossings | Failover, s |")
    print("|---" * 6 + "|")
    for regions in arguments.regions:
        with settled(regions, arguments.nodes, hubs=True) as cluster:
            seconds = 5 + 1.6 * regions  # about one rest
            idle = cluster.run(seconds)
            messages, kilobytes = idle["messages"] / seconds / len(cluster.nodes), idle["far bytes"] / seconds / 1000
            lag, crossings = cluster.write_everywhere(30)
            cluster.run(10.0)
            failover = cluster.seconds_to_fail_over(1)
        row = f"{regions} | {messages:.1f} | {kilobytes:.1f} | {lag:.2f} | {crossings:.2f} | {failover:.1f}"
        print(f"| {row} |", flush=True)


if __name__ == "__main__":
    main()

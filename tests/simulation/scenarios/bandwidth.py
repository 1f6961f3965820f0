"""Large values on links of limited bandwidth, between regions and inside them.

Nodes send through the server's `Outbox` and exchange health reports by RPC. Besides all that holds in `scenario.py`,
no node may be suspected, no region found down, and no RPC may wait behind the data. Some nodes send whole frames, to
delay their reports: their answers may be late, but they must not count as silent.
"""

from __future__ import annotations

import itertools
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import msgspec

from everwrite.server.common.placement.region_paths import Topology
from everwrite.server.control.region_health.health import LOOK_SECONDS, Finding, Health, HealthReport, State
from everwrite.server.control.region_health.health_agent import ANSWER_SECONDS
from everwrite.server.control.region_health.health_signals import arrivals
from everwrite.server.replication.protocol.effects import (
    Delivered,
    Effect,
    ForwardAnswered,
    ForwardLost,
    ForwardReceived,
    RegionChanged,
    SendFrame,
)
from everwrite.server.replication.protocol.peer import called
from everwrite.server.replication.protocol.wire.messages import Forward
from everwrite.server.replication.protocol.wire.outbox import Outbox
from everwrite.server.replication.protocol.wire.request_kinds import HEALTH
from tests.reference.replica import Observer
from tests.reference.vocabulary import Request, Verb
from tests.simulation.checkers.progress import BOUND_SECONDS
from tests.simulation.harness.node import Node
from tests.simulation.harness.scenario import HEAVY_KEY, Plan, Scenario, make_plan

if TYPE_CHECKING:
    from tests.simulation.harness.disks import Disk

SIZES = ((1, 1), (1, 1, 1), (2, 1), (3,), (2, 1, 1))
BYTES_PER_SECOND = 1_000_000
VALUE_BYTES = (3_000_000, 7_000_000)
CONNECTED_SECONDS = 2.0
WHOLE_FRAMES = 0.25  # the share of nodes that do not fragment


class BandwidthNode(Node):
    """A node with the server's outbox and health protocol."""

    fragments = True

    def make_replica(self) -> Observer:
        # `Replica` takes every batch of a resync to hold all keys, which large values make untrue.
        return Observer(self.store, self.history)

    def begin(self) -> None:
        self.health = Health(self.identity.region, self.identity.node, self.world.now)
        self.queues: dict[int, Outbox] = {}
        self.asked: dict[int, tuple[float, BandwidthNode]] = {}
        self.numbers = itertools.count(1)
        self.world.after(self.world.random.random() * LOOK_SECONDS, self.look)

    def perform(self, effects: list[Effect]) -> None:
        for effect in effects:
            if not isinstance(effect, SendFrame | Delivered):
                super().perform([effect])
            elif effect.connection in self.connections:
                outbox = self.queues.setdefault(effect.connection, Outbox())
                if isinstance(effect, SendFrame):
                    outbox.put(effect)
                elif self.fragments:
                    outbox.delivered(self.world.now, effect.position)
                # The worst case: the path buffers whatever it is given.
                while piece := outbox.take(self.world.now):
                    self.connections[effect.connection].send(self, bytes(piece))

    def report(self) -> HealthReport:
        now, identity = self.world.now, self.identity
        return HealthReport(identity.region, identity.node, True, Finding.WELL, (), 0.0, self.health.sees(now), {})

    def look(self) -> None:
        """Do what `HealthAgent.look` does, and check the result."""
        now = self.enter()
        for (region, node), at in arrivals(self.replicator.peers).items():
            self.health.traffic(now, region, node, at)
        self.health.heard(now, self.report())
        self.health.look(now, {each.identity.region for each in (self, *self.peers)})
        assert {*self.health.states().values()} <= {State.HEALTHY}, f"{self} finds a region unhealthy"
        assert Finding.DOWN not in self.health.sees(now).values(), f"{self} finds a region silent"
        assert "timeout" not in self.errors, f"{self} has closed a connection as silent"
        for at, other in self.asked.values():
            late = now - at > ANSWER_SECONDS and self.fragments and other.fragments
            assert not late, f"an RPC from {self} to {other} waits behind data"
        for peer in self.replicator.peers:
            other = next(each for each in self.peers if peer.matches(each.identity))
            self.asked[number := next(self.numbers)] = now, other
            request = Forward(number, HEALTH, 0, 2, 1000, 1, b"")
            self.perform(self.replicator.forwards.send(now, called(self.identity.region, peer), request))
        self.world.after(LOOK_SECONDS, self.look)

    def forwarding(self, effect: ForwardReceived | ForwardAnswered | ForwardLost) -> None:
        match effect:
            case ForwardReceived(connection, request):
                answer = msgspec.msgpack.encode(self.report())
                self.perform(
                    self.replicator.forwards.answer(connection, request.number, answer, more=False, refused="")
                )
            case ForwardAnswered(_, reply):
                if self.world.now - self.asked.pop(reply.number)[0] <= ANSWER_SECONDS and not reply.refused:
                    self.health.heard(self.world.now, msgspec.msgpack.decode(reply.replies, type=HealthReport))
                else:
                    self.world.count("late reports")
            case ForwardLost(number):
                del self.asked[number]

    def region_changed(self, changed: RegionChanged) -> None:
        assert self.world.now < CONNECTED_SECONDS or all(changed.alive), f"{self} suspects a replica: {changed}"


class BandwidthScenario(Scenario):
    """One run, made from a seed."""

    # Two values may cross three links one after the other: to a hub, from it, and within the region.
    progress_seconds = BOUND_SECONDS + 2 * 3 * max(VALUE_BYTES) / BYTES_PER_SECOND

    def make_plan(self) -> Plan:
        sizes = self.random.choice(SIZES)
        self.region_of = [f"r{number}" for number, size in enumerate(sizes) for _ in range(size)]
        self.topology = self.random.choice(("mesh", "hub: r0"))
        count = len(self.region_of)
        return replace(
            make_plan(self.random), regions=max(2, len(sizes)), durability=("always",) * count, skew_ms=(0,) * count,
            seconds=8.0, faults=0, collections=0, latencies=(0.001, 0.04),
        )  # fmt: skip

    def make_node(self, disk: Disk) -> Node:
        node = BandwidthNode(self.world, self.network, self.history, disk, self.region_of[disk.number - 1])
        node.topology = Topology.parse(self.topology)
        node.fragments = self.random.random() >= WHOLE_FRAMES
        return node

    def run(self) -> dict[str, int]:
        for pair in itertools.combinations(self.nodes, 2):
            self.network.limit(pair, BYTES_PER_SECOND)
        for _ in range(self.random.choice((1, 1, 2))):
            self.world.after(CONNECTED_SECONDS + 2 * self.random.random(), self.write_large)
        return super().run()

    def faults(self) -> tuple[Any, ...]:
        return ()

    def write_large(self) -> None:
        """Write a value that keeps its links busy for seconds."""
        self.world.count("large values")
        value = self.random.randbytes(self.random.choice(VALUE_BYTES))
        self.random.choice(self.nodes).execute(Request(Verb.SET, HEAVY_KEY, values=(value,)))

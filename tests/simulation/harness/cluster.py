"""Several regions whose nodes run the server's request path, home regions and cross-region levels."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from functools import partial
from random import Random
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, Final
from unittest.mock import patch

from everwrite.errors import Unavailable
from everwrite.server.common.placement.ring import PARTITIONS_MIN, RingNode, initial_ring
from everwrite.server.common.settings.global_settings import policies_in
from everwrite.server.common.settings.policies import Policies, configured_policies
from everwrite.server.control.config_sync import config_agent
from everwrite.server.replication.protocol.effects import ForwardReceived
from everwrite.server.replication.protocol.ring.membership import RingSetup
from everwrite.server.replication.protocol.wire.request_kinds import COMMANDS
from everwrite.server.runtime.subsystems import configuration
from everwrite.server.runtime.subsystems.multi_node import MultiNode
from everwrite.server.runtime.subsystems.regions import Regions
from tests.simulation.harness.network import Network
from tests.simulation.harness.node import PORT, Node
from tests.simulation.harness.request_path import RequestPath, ServingNode
from tests.simulation.harness.scenario import MakeDisk, Plan, Scenario
from tests.simulation.scenarios.leases import LEASE_SETTINGS
from tests.support.replication import RingMemory

if TYPE_CHECKING:
    from tests.simulation.harness.disks import Disk

# Nodes per region. A region of four is sharded.
SIZES: Final = ((1, 1), (1, 1, 1), (1, 1, 1), (3, 1), (3, 1, 2), (3, 3), (4, 1), (1, 1, 1, 1, 1))
# The default of how far each clock may be off.
SKEW_MS: Final = 200
# By then regions have leaders, and take part in SERIAL.
WARM_SECONDS: Final = 3.5
RUN_SECONDS_MAX: Final = 3600.0


class ClusterPath(RequestPath):
    """A request path with the subsystems that span regions."""

    def _assemble_regions(self, core: Any, messaging: Any) -> Any:
        node, routing, random = self._node, self.routing, Random(self._world.random.getrandbits(32))
        self.control = SimpleNamespace(add=bool, info_fields=defaultdict(list))
        core.policies = Policies(core.store, configured_policies(core.config), ())
        self.multi_node = MultiNode(core, messaging, routing)
        with (
            patch.object(configuration, "RingFile", lambda _folder, name: node.files[name]),
            patch.object(config_agent, "random", SimpleNamespace(Random=lambda: random)),
        ):
            self.regions = Regions(core, self, messaging, routing, self.multi_node)
        core.policies.follow(policies_in(self.regions.configuration.document.settings))
        checks = core.replicator.hello_checks
        checks[:] = [partial(self._check_hello, check) for check in checks]
        watchers = core.replicator.peers.connection_watchers
        watchers[:] = [partial(self._world.after, 0.0, self.run, each) for each in watchers]
        routing.serial._chance = self.regions.convergence._chance = random.random
        routing.across._dispute_ms = node.scenario.dispute_ms
        routing.coordination.gate.open = True
        for part in (routing.serial, self.multi_node.watermarks, self.multi_node.missed_keys, *self.regions.agents):
            # As in a server, they begin after replication has.
            self._inputs.append(partial(self._loop.start_soon, part.run))
        return self.multi_node

    def _check_hello(self, check: Callable[[Any], None], hello: Any) -> None:
        """The simulator runs the replicator outside of this node's trio run."""
        self._world.after(0.0, self.run)
        with self._entered():
            check(hello)

    def tell(self, effect: Any) -> None:
        """Some calls begin late, so that they and the log overtake each other."""
        random = self._world.random
        if isinstance(effect, ForwardReceived) and effect.forward.kind != COMMANDS and random.random() < 0.2:
            delay = random.expovariate(1 / self._node.scenario.late_seconds)
            self._world.after(delay, self.run, partial(super().tell, effect))
        else:
            super().tell(effect)

    def prove(self, after: object) -> bool:
        """Anti-entropy runs without proofs of convergence."""
        return False


class ClusterNode(ServingNode):
    """A data node. It has no oracle: what counts is the replies that clients get."""

    path: ClusterPath

    def __init__(self, scenario: ClusterScenario, disk: Disk, region: str) -> None:
        super().__init__(scenario.world, scenario.network, scenario.history, disk, region)
        self.scenario, self.buckets = scenario, scenario.buckets
        self.files = defaultdict[str, RingMemory](RingMemory)
        disk.max_clock_drift_ms = 2 * scenario.skew_ms + 100
        self.settings = replace(LEASE_SETTINGS, max_clock_drift_ms=disk.max_clock_drift_ms)

    def make_replica(self) -> Any:
        return self.store.database

    def ring_setup(self) -> RingSetup:
        region, files = self.identity.region, self.files
        nodes = [RingNode(each.identity.node, each.name + PORT) for each in self.scenario.regions[region]]
        ring = initial_ring(region, nodes, PARTITIONS_MIN, 3)
        return RingSetup(ring, PARTITIONS_MIN, files["ring"], files["votes"], self.replica, version=files["features"])

    def begin(self) -> None:
        self.path = ClusterPath(self)
        self.world.after(0.0, self.path.run)

    def note_durable(self) -> None:
        """Lost writes show in the histories."""

    def released(self, reply: int) -> None:
        """It runs no probes."""


class WideNetwork(Network):
    """Links within a region are fast, unless they are slowed down."""

    def latency(self, *pair: Node) -> float:
        if pair[0].identity.region == pair[1].identity.region:
            self._latencies[frozenset(pair)] = 0.001
        return super().latency(*pair)


class ClusterScenario(Scenario):
    """Clients send `operations` requests, each client one at a time and to any node, amid faults.

    A subclass gives the `buckets`, makes each `request`, and adds to `check`.
    """

    nodes: list[ClusterNode]  # type: ignore[assignment]
    sizes: Sequence[tuple[int, ...]] = SIZES
    think_seconds = 0.1
    buckets: tuple[Any, ...] = ()

    def __init__(
        self,
        seed: int,
        make_disk: MakeDisk,
        tell: Callable[[str], None] | None = None,
        operations: int = 100,
        skew_ms: int = SKEW_MS,
    ) -> None:
        self.operations, self.skew_ms = operations, skew_ms
        self.regions = defaultdict[str, list[ClusterNode]](list)
        super().__init__(seed, make_disk, tell)
        self.network = WideNetwork(self.world, self.plan.latencies)
        for node in self.nodes:
            node.network = self.network
        # Below 0, no write at GLOBAL_QUORUM reads first.
        self.dispute_ms = self.random.choice([1000, 100, -(10**9)])
        self.late_seconds = self.random.choice([0.002, 0.02, 0.15])
        self.fault_seconds = self.random.choice([1.0, 3.0])
        self._clients = self.random.randint(2, 8)
        self._waiting: dict[object, tuple[ClusterNode, int]] = {}

    def make_plan(self) -> Plan:
        sizes = self.random.choice(self.sizes)
        self._region_of = [f"r{number}" for number, size in enumerate(sizes) for _ in range(size)]
        skews = tuple(self.random.randint(-self.skew_ms, self.skew_ms) for _ in self._region_of)
        self.world.tell(f"regions of {sizes} nodes")
        return Plan(len(sizes), ("always",) * sum(sizes), 0.0, 0, 0, skews, 0.0, 0, (0.01, 0.04, 0.075))

    def make_node(self, disk: Disk) -> Node:
        node = ClusterNode(self, disk, self._region_of[disk.number - 1])
        self.regions[node.identity.region].append(node)
        return node

    def begin(self) -> None:
        super().begin()
        self.wait(WARM_SECONDS)

    def run(self) -> dict[str, int]:
        self.begin()
        self._fault()
        while self.operations or self._waiting:
            assert self.world.now < RUN_SECONDS_MAX, "a client never got its reply"
            self.wait(self.random.expovariate(self._clients / self.think_seconds))
            self._waiting = {each: at for each, at in self._waiting.items() if at[0].up and at[0].life == at[1]}
            if self.operations and len(self._waiting) < self._clients and (node := self.random.choice(self.nodes)).up:
                self.operations -= 1
                self.request(node)
        self.settle()
        self.check()
        return self.world.counts

    def wait(self, seconds: float) -> None:
        self.world.run_until(self.world.now + seconds)

    # Clients and operators.

    def request(self, node: ClusterNode) -> None:
        """`send` a client's next request."""
        raise NotImplementedError

    def send(self, node: ClusterNode, commands: Sequence[Sequence[bytes]], done: Callable[[list[Any]], object]) -> None:
        """Send a pipeline at the levels of its buckets. `done` gets the replies, unless the node ends first."""

        def finish(replies: list[Any]) -> None:
            self.world.tell(f"{node}: {commands} -> {replies}")
            if isinstance(replies[-1], Exception):
                # The client backs off, so that an outage does not use up the operations.
                self.world.after(0.5, lambda: self._waiting.pop(finish, None))
            else:
                self.world.count("answered")
                del self._waiting[finish]
            done(replies)

        self.world.count("requests")
        self._waiting[finish] = node, node.life
        node.path.send_pipeline(commands, 0, node.settings.request_timeout, finish)

    def ask(self, node: ClusterNode, *words: bytes, seconds: float = 30.0) -> Any:
        """The reply to a command, which is repeated after errors for so long."""
        end, replies = self.world.now + seconds, list[Any]()
        while not replies or isinstance(replies[0], Exception):
            assert self.world.now < end, f"{node} answers {words} with {replies}"
            replies.clear()
            self.send(node, [words], replies.extend)
            while not replies:
                self.wait(0.02)
            self.wait(0.2 * isinstance(replies[0], Exception))
        return replies[0]

    def administer(self, node: ClusterNode, what: str, action: Callable[[Regions], Awaitable[object]]) -> None:
        """Begin an operator's command at a node, and count it as `what` if it succeeds."""

        async def act(regions: Regions) -> None:
            try:
                await action(regions)
            except Unavailable as error:
                self.world.tell(f"{node} refuses one of the {what}: {error}")
            else:
                self.world.tell(f"{node} has made one of the {what}")
                self.world.count(what)

        if node.up:
            node.path.start_soon(partial(act, node.path.regions))

    # Faults.

    def faults(self) -> tuple[Callable[[Any], None], ...]:
        own = ClusterScenario.cut, ClusterScenario.cut, ClusterScenario.pause
        return *own, Scenario.crash, Scenario.crash, Scenario.stop, Scenario.break_connection, Scenario.slow_down

    def _fault(self) -> None:
        def strike() -> None:
            if self.operations:
                self.random.choice(self.faults())(self)
                self._fault()

        self.world.after(self.random.expovariate(1 / self.fault_seconds), strike)

    def cut(self) -> None:
        """Between two regions or two nodes, both ways or one way."""
        groups = self.random.choice(([*self.regions.values()], [[node] for node in self.nodes]))
        (near, far), seconds = self.random.sample(groups, 2), self.random.expovariate(1.0)
        cut = self.random.choice((self.network.cut, self.network.cut, self.network.cut_one_way))
        self.world.tell(f"{cut.__name__} {near} {far} for {seconds:.2f} s")
        self.world.count("cuts")
        for one in near:
            for other in far:
                cut(one, other)
                self.world.after(seconds, self.network.heal, one, other)

    def pause(self) -> None:
        if (node := self.random.choice(self.nodes)).awake:
            self.world.count("pauses")
            node.pause(self.random.expovariate(1 / 0.7))

    # The end.

    def agree(self) -> bool:
        """Whether the replicas of each partition are equal in all regions."""
        digests, bits = defaultdict[int, set[bytes]](set), PARTITIONS_MIN.bit_length() - 1
        for node in self.nodes:
            for partition in node.replicator.membership.holdings():
                digests[partition].add(node.store.partition_digest(partition, bits))
        return all(node.awake for node in self.nodes) and all(len(each) == 1 for each in digests.values())

"""Keys with TTLs in several regions, while nodes remove expired keys and repair expiry conflicts as a server does.

The oracle is not used. Each key follows one pattern of real applications, whose outcome is known.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

from everwrite.bindings import access
from everwrite.server.common.placement.region_paths import Topology
from everwrite.server.replication.protocol.peer import PeerAddress
from everwrite.server.replication.protocol.ring.membership import RingSetup
from tests.simulation.checkers.digests import check_digests
from tests.simulation.harness.node import Node
from tests.simulation.harness.scenario import Plan, Scenario
from tests.simulation.scenarios.regions import RegionsScenario
from tests.support import native
from tests.support.replication import unsharded_setup

if TYPE_CHECKING:
    from everwrite.api.database import Database
    from tests.simulation.harness.disks import Disk

TTL_MS = 1000
EXTENDED_MS = 3_600_000
REAP_SECONDS = 0.25
# Time for the last TTL to pass, and for reports and removals to travel.
DRAIN_SECONDS = 12.0
# INCR, and EXPIRE when that answers 1.
LIMITERS = (b"limit:0", b"limit:1")
# Written once, and extended in time on some node.
SESSIONS = tuple(b"session:%d" % number for number in range(4))
# As sessions, but nodes also add to them when they have expired there.
CARTS = tuple(b"cart:%d" % number for number in range(4))


class ExpiryNode(Node):
    def make_replica(self) -> Any:
        # As on a server.
        self.store.database.enable_lifetime_records()
        return self.store

    def ring_setup(self) -> RingSetup:
        addresses = [PeerAddress(peer.identity.region, peer.identity.node, peer.name) for peer in self.peers]
        setup = unsharded_setup(self.identity, addresses)
        return replace(setup, database=self.store.database)

    def begin(self) -> None:
        self.world.after(self.world.random.random() * REAP_SECONDS, self._expire, self.life)

    def _expire(self, life: int) -> None:
        if not self._lives(life):
            return
        self.world.after(REAP_SECONDS, self._expire, life)
        if self.awake:
            done, effects = self.replicator.expire(self.enter(), 1000)
            self.world.count("reaped", done)
            self.perform(effects)


class ExpiryScenario(RegionsScenario):
    """One run, made from a seed."""

    def make_plan(self) -> Plan:
        plan = super().make_plan()
        # What was acknowledged must survive crashes, or the outcome would be unknown.
        durability = ("always",) * len(plan.durability)
        self.created: set[bytes] = set()
        self.extended: dict[bytes, Node] = {}  # by key, the node that extended its TTL in time
        return replace(plan, durability=durability, seconds=5.0, operations=plan.operations * 3, collections=0)

    def make_node(self, disk: Disk) -> Node:
        node = ExpiryNode(self.world, self.network, self.history, disk, self.region_of[disk.number - 1])
        node.topology = Topology.parse(self.topology)
        return node

    def faults(self) -> tuple[Any, ...]:
        links = (RegionsScenario.cut, Scenario.isolate, Scenario.slow_down, Scenario.break_connection)
        return (*links, *links, RegionsScenario.pause, RegionsScenario.crash, Scenario.stop)

    def operate(self) -> None:
        node = self.random.choice(self.nodes)
        if not node.awake:
            return
        now = node.enter()
        database = node.store.database
        key = self.random.choice((*LIMITERS * 4, *SESSIONS, *CARTS))
        if key in LIMITERS:
            self.limit(database, key)
        else:
            self.keep(node, database, key)
        if self.world.tells:
            self.world.tell(f"{node} uses {key!r}: {database.why(key)}")
        node.perform(node.replicator.local_write(now))

    def limit(self, database: Database, key: bytes) -> None:
        if self.random.random() < 0.1:
            access.delete(database, key)
        elif access.increment(database, key, 1) == 1:
            native.expire_at(database, key, database.wall_ms() + TTL_MS)
            self.world.count("windows")

    def keep(self, node: Node, database: Database, key: bytes) -> None:
        if key not in self.created:
            self.created.add(key)
            access.set_add(database, key, [b"first"])
            native.expire_at(database, key, database.wall_ms() + TTL_MS)
        elif key not in self.extended and database.kind(key) == "set" and database.ttl(key) is not None:
            native.expire_at(database, key, database.wall_ms() + EXTENDED_MS)
            self.extended[key] = node
            self.world.count("extensions")
            if self.random.random() < (0.7 if key in CARTS else 0.3):
                self.withhold(node, key)
        elif key in CARTS and key in self.extended:
            self.add(node, key)

    def withhold(self, extender: Node, key: bytes) -> None:
        """Keep an extension from the other nodes until the key has expired there."""
        for peer in extender.peers:
            self.network.cut(extender, peer)
            self.world.after(2.0, self.network.heal, extender, peer)
        if key in CARTS:
            self.world.after(1.5, self.add, self.random.choice(extender.peers), key)

    def add(self, node: Node, key: bytes) -> None:
        if node.awake:
            now = node.enter()
            self.world.count("writes to expired keys", node.store.why(key)["rule"].startswith("expired"))
            access.set_add(node.store.database, key, [b"more"])
            node.perform(node.replicator.local_write(now))

    def settle(self) -> None:
        super().settle()
        self.world.run_until(self.world.now + DRAIN_SECONDS)
        super().settle()

    def check(self) -> None:
        check_digests([node.store for node in self.nodes])
        for node in self.nodes:
            node.enter()
            database = node.store.database
            for key in LIMITERS:
                assert database.kind(key) == "none", f"{node}: {key!r} is left without a TTL: {database.why(key)}"
            for key, extender in self.extended.items():
                assert b"first" in database.set(key), f"{node}: {key!r} is lost, though {extender} extended its TTL"
            shown = sum(database.kind(key) != "none" for key in (*SESSIONS, *CARTS))
            assert database.key_count() == shown, f"{node} has not removed all expired keys"

"""Tables are damaged at any node, one node at a time. All checks of `leases.py` and `transactions.py` hold.

A repair takes no virtual time. A node stays down until it works, or until `ClosedStoreRepair` would replace its store.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import closing
from typing import Any

from everwrite.crdt.clock import covers
from everwrite.errors import CorruptionError
from everwrite.integrity.table_repair import TableRepair
from everwrite.server.control.healing.closed_store import REBUILD_AFTER_SECONDS
from everwrite.server.replication.replicator.repair.refetch import LOG_TOO_SHORT, ask_to_rebuild, held_leaves, refetch
from tests.simulation.harness.disks import DATA, Disk, EngineDisk
from tests.simulation.harness.node import Node
from tests.simulation.harness.scenario import Plan
from tests.simulation.harness.storage_faults import FAULTS, damage, table_paths
from tests.simulation.scenarios.leases import LeaseNode, LeaseScenario
from tests.simulation.scenarios.sharded import ShardNode
from tests.simulation.scenarios.storage import SHAPES, STORE_ID_STEP, converse
from tests.simulation.scenarios.transactions import TransactionNode, TransactionScenario


class HealingNode(LeaseNode):
    """Repairs its tables through the replicators of the peers that it can reach."""

    disk: EngineDisk
    damaged = False
    _rebuild_at = math.inf

    def damage_table(self, fault: str) -> None:
        if paths := table_paths(self.disk.files, DATA):
            path = self.world.random.choice(paths)
            self.world.tell(f"{self}: {fault} in {path}")
            self.world.count(f"table: {fault}")
            damage(self.disk.files, path, fault, self.world.random)
            self.damaged, self._rebuild_at = True, math.inf

    def start(self) -> None:
        self.disk.may_be_damaged = True
        if not self.damaged or self.repair():
            super().start()
        else:
            self.life += 1
            self.world.after(0.5, self.start_again, self.life)

    def repair(self) -> bool:
        """Make one attempt, on the open store if the node is up."""
        database = self.store.database if self.up else None
        held = held_leaves(self.replicator.membership.ring, self.identity.node)
        with closing(TableRepair(self.disk.files, DATA, database, held=lambda: held, now_ms=self.wall_ms)) as repair:
            if repair.diagnose():
                repair.plan()
                refusals = [
                    converse(self, peer, refetch(repair))
                    for peer in self.world.random.sample(self.peers, len(self.peers))
                    if repair.missing() and peer.awake and not self.network.is_cut(self, peer)
                ]
                source = "the log" if repair.missing() else "peers"
                try:
                    repair.install()
                except CorruptionError as error:
                    self.world.tell(f"{self} cannot repair its tables: {error}")
                    self.world.count("stalled repairs")
                    if not self.up and (not repair.holds_keys or self._gives_up(refusals)):
                        self.world.count("replaced stores with keys", repair.holds_keys)
                        self.disk = EngineDisk(self.disk.number + STORE_ID_STEP, self.world.random, "always")
                        self.damaged, self.durable = False, {}
                    return False
                self.world.tell(f"{self} has rebuilt {repair.describe()} from {source}")
                self.world.count(f"{'open' if self.up else 'closed'} stores repaired from {source}")
        self.damaged = False
        return True

    def _gives_up(self, refusals: list[str]) -> bool:
        if "the connection broke" in refusals:
            return False  # far more frequent here than between real nodes, so the timer runs on
        peers = (peer for peer in self.peers if peer.awake and not self.network.is_cut(self, peer))
        agreed = LOG_TOO_SHORT in refusals and not all(converse(self, peer, ask_to_rebuild()) for peer in peers)
        self._rebuild_at = min(self._rebuild_at, self.world.now + REBUILD_AFTER_SECONDS) if agreed else math.inf
        return self.world.now >= self._rebuild_at


class TableScenario(LeaseScenario):
    """One run, made from a seed."""

    nodes: list[HealingNode]  # type: ignore[assignment]

    def make_plan(self) -> Plan:
        return self._given or self.random_plan(SHAPES, ("always",), sessions=False)

    def make_node(self, disk: Disk) -> Node:
        return HealingNode(self, disk)

    def may_lose(self, node: ShardNode) -> bool:
        return False

    def begin(self) -> None:
        super().begin()
        events: list[Callable[[], None]] = [self.damage_table, self.flush] * 6
        for event in events:
            self.world.after(self.random.random() * self.plan.seconds, event)

    def flush(self) -> None:
        """Write tables. The log is cut only where the other nodes have it, or else it could be the last good copy."""
        for node in self.nodes:
            if node.awake and self.random.random() < 0.5:
                node.enter()
                node.disk.heal()
                node.store.compact(keep_log=not self._is_replicated(node))

    def _is_replicated(self, node: Any) -> bool:
        return all(each.up and covers(each.store.durable_applied, node.store.applied) for each in self.members)

    def damage_table(self) -> None:
        node: Any = self.victim()
        if not node.awake or any(each.damaged for each in self.nodes):
            return
        node.enter()
        node.disk.heal()
        if self.random.random() < 0.5:
            self.crash_one(node, self.random.choice((0.0, 0.5, 2.0)))
        node.damage_table(self.random.choice(FAULTS))
        if node.up and not node.repair():
            self.crash_one(node, 0.5)


class HealingTransactionNode(HealingNode, TransactionNode):
    """Runs transactions."""


class TableTransactionScenario(TableScenario, TransactionScenario):
    """The same with transactions and a second region."""

    def make_node(self, disk: Disk) -> Node:
        return HealingTransactionNode(self, disk)

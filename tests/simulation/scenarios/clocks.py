"""Wall clocks jump by hours and are corrected later, with and without a restart in between.

Clients write at every region, and every acknowledged write must be everywhere in the end, long before the hours have
passed. The repair renumbers timestamps, which the oracle's history cannot follow, so this mode keeps its own totals.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from everwrite.replica.store import clock_of
from everwrite.server.replication.protocol.clock_watch import ClockWatch
from everwrite.tools.clock_repair import repair_stores
from tests.simulation.checkers.digests import check_digests
from tests.simulation.harness.disks import Disk
from tests.simulation.harness.node import Node
from tests.simulation.harness.scenario import MakeDisk, Plan, Scenario
from tests.simulation.harness.world import START_MS

JUMP_MS = 8 * 3_600_000
# By how much all clocks are behind until their common time source is corrected.
CORRECTION_MS = 60_000
TTL_SECONDS = 3600
OPERATOR_SECONDS = 3.0


class ClockNode(Node):
    """A node that guards its clock as a server does. `error_ms`: how wrong its system clock is."""

    error_ms = 0
    started_wrong = False  # this process
    ever_started_wrong = False

    @property
    def wall_ms(self) -> int:
        return super().wall_ms + self.error_ms

    @property
    def is_sound(self) -> bool:
        return super().is_sound and not self.error_ms and not self.watch.health_reasons()

    def make_replica(self) -> Any:
        return self.store

    def clock_watch(self) -> ClockWatch:
        self.started_wrong = self.error_ms != 0
        self.ever_started_wrong |= self.started_wrong
        self.clock = clock_of(self.store.database)
        self.watch = ClockWatch(
            self.clock, self.identity.region, lambda: True, lambda _, text: self.world.tell(f"{self} logs: {text}")
        )
        self.enter()
        return self.watch

    def enter(self) -> float:
        self.clock.simulate(self.wall_ms, int(self.world.now * 1000))
        self.watch.check()
        self.store.shadow.step()
        self.latest_ms = max(self.latest_ms, self.store.now_ms())
        return self.world.now

    def note_durable(self) -> None:
        # Not by what peers remember of this node's hellos, which may be from before a repair.
        self.durable = dict(self.store.durable_applied)

    def repair(self) -> None:
        """Follow the documented recovery."""
        self.stop()
        store = self.disk.open(self.wall_ms)
        repair_stores([store.database])
        self.disk.close(store)
        self.durable = {}
        self.start()


class ClockScenario(Scenario):
    """One clock at a time is wrong, while links are cut and nodes crash."""

    def __init__(self, seed: int, make_disk: MakeDisk, tell: Callable[[str], None] | None = None) -> None:
        super().__init__(seed, make_disk, tell)
        self.victim: Any = self.random.choice(self.nodes)
        self.corrected = False
        self.written: list[bytes] = []

    def make_plan(self) -> Plan:
        plan = super().make_plan()
        return replace(plan, durability=("always",) * plan.regions, seconds=10.0, faults=6, collections=5)

    def make_node(self, disk: Disk) -> Node:
        return ClockNode(self.world, self.network, self.history, disk)

    def faults(self) -> tuple[Callable[[Any], None], ...]:
        own = ClockScenario
        return own.jump, own.jump, own.jump_and_restart, own.correct_all, own.cut, own.isolate, own.crash, own.stop

    def operate(self) -> None:
        node: Any = self.random.choice([*self.nodes, self.victim])
        if not node.awake:
            return
        now = node.enter()
        database = node.store.database
        # A clock that was wrong at the start expires keys early, and `reap_expired` waits for no report.
        if not node.started_wrong:
            database.reap_expired()
        if node.watch.write_refusal():
            self.world.count("refused")
        else:
            name = b"%d" % len(self.written)
            # A node that starts behind with an empty store cannot tell, and its TTLs end early.
            behind_seconds = JUMP_MS // 1000 if node.started_wrong and database.now_ms() < START_MS - 1000 else 0
            database.put(b"session " + name, name, ttl=TTL_SECONDS + behind_seconds)
            database.counter(b"counter").increment()
            database.set(b"set").add(name)
            database.sequence(b"sequence").insert(self.random.randint(0, len(database.sequence(b"sequence"))), name)
            self.written.append(name)
            self.world.count("written while held" if node.watch.step_ms else "written")
        node.perform(node.replicator.local_write(now))

    def collect(self) -> None:
        node = self.random.choice(self.nodes)
        if node.awake:
            node.enter()
            self.world.count("horizons", node.store.collect([n.disk.number for n in self.nodes], merge_tables=True))

    def jump(self) -> None:
        if not self.victim.error_ms:
            self.victim.error_ms = self.random.choice((JUMP_MS, JUMP_MS, -JUMP_MS))
            self.world.tell(f"the clock of {self.victim} jumps by {self.victim.error_ms} ms")
            self.world.count("jumps")
            self.world.after(self.random.choice((0.5, 2.0, 6.0)), self.correct)

    def jump_and_restart(self) -> None:
        self.jump()
        if self.victim.awake:
            self.random.choice((self.victim.stop, self.victim.crash))()
            self.victim.start()

    def correct(self) -> None:
        self.world.tell(f"the clock of {self.victim} is corrected")
        self.victim.error_ms = 0
        self.world.after(OPERATOR_SECONDS, self.recover)

    def recover(self) -> None:
        """An operator repairs the node once it says that it is ahead."""
        victim = self.victim
        if victim.error_ms:
            return
        if victim.awake:
            victim.enter()
            if victim.watch.ahead_ms > CORRECTION_MS:
                assert victim.watch.write_refusal()
                assert victim.ever_started_wrong, f"{victim} has followed a jump while it was running"
                self.world.count("repairs")
                victim.repair()
        self.world.after(OPERATOR_SECONDS, self.recover)

    def correct_all(self) -> None:
        """A genuine step, which every node must follow."""
        if not self.corrected:
            self.corrected = True
            self.world.count("corrections")
            for node in self.nodes:
                node.skew_ms += CORRECTION_MS
            self.plan = replace(self.plan, skew_ms=tuple(node.skew_ms for node in self.nodes))

    def agree(self) -> bool:
        nodes: list[Any] = self.nodes
        for node in nodes:
            node.enter()
        return not any(node.error_ms or node.watch.health_reasons() for node in nodes) and super().agree()

    def check(self) -> None:
        check_digests([node.store for node in self.nodes])
        for node in self.nodes:
            database = node.store.database
            assert database.now_ms() == node.wall_ms, f"{node} has not followed the correction"
            assert database.counter(b"counter").value == len(self.written)
            assert sorted(database.set(b"set")) == sorted(database.sequence(b"sequence")) == sorted(self.written)
            lost = [name for name in self.written if b"session " + name not in database]
            assert not lost, f"{node} has lost the sessions {lost}"

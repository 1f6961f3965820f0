"""The simulator's quorum runs, with writes that leave for the region before their own fsync has finished.

A crash then takes a tail of the log that peers hold, although the durability is `always`. Any nodes may crash at once.
"""

from __future__ import annotations

from collections import Counter
from random import Random

import pytest

from tests.simulation.harness.disks import Disk, EngineDisk
from tests.simulation.harness.engine_store import EngineStore
from tests.simulation.harness.node import Node
from tests.simulation.harness.scenario import Plan
from tests.simulation.scenarios.quorum import QuorumScenario, RegionNode
from tests.support.sampling import seed_range


class UnsyncedStore(EngineStore):
    """A planted bug: the store claims to be durable, but replies do not wait for its fsync."""

    durability = "always"

    def commit(self) -> None:
        self.database.durable_vector_now()

    def system_set(self, name: bytes, value: bytes, *, wait: bool = True) -> None:
        self.database.system_set(name, value)
        if wait:
            self.commit()


class UnsyncedDisk(EngineDisk):
    def __init__(self, number: int, random: Random, durability: str) -> None:
        super().__init__(number, random, "os")

    def open(self, now_ms: int) -> EngineStore:
        return UnsyncedStore(super().open(now_ms).database)


class DurableDisk(EngineDisk):
    def __init__(self, number: int, random: Random, durability: str) -> None:
        super().__init__(number, random, "always")


class LateSyncNode(RegionNode):
    """Has slow fsyncs, and often crashes during one."""

    sync_seconds = (0.001, 0.05, 0.5)
    issued = 0, 0  # the origin and last timestamp of the process that crashed

    def begin(self) -> None:
        super().begin()
        origin, timestamp = self.issued
        holders = (peer for peer in self.peers if peer.up)
        held = min(timestamp, max((peer.store.applied.get(origin, 0) for peer in holders), default=0))
        self.world.count("lost tails that a peer holds", self.store.applied.get(origin, 0) < held)

    def note_durable(self) -> None:
        """Without the own origin: a hello names what was written here, durable or not, so that it is not echoed."""
        super().note_durable()
        self.durable[self.store.origin] = self.store.durable_applied.get(self.store.origin, 0)

    def crash(self) -> None:
        self.issued = self.store.origin, self.store.last_timestamp
        super().crash()

    def probed(self, number: int) -> int:
        if self.world.random.random() < 0.05:
            self.world.after(self.world.random.choice((0.0, 0.003, 0.04)), self.scenario.crash_one, self, 0.1)
        return super().probed(number)


class LateSyncScenario(QuorumScenario):
    def make_plan(self) -> Plan:
        plan = super().make_plan()
        self.durability = "always"
        return plan

    def make_node(self, disk: Disk) -> Node:
        return LateSyncNode(self, disk)

    def spring(self, writer: RegionNode, holders: list[RegionNode], key: bytes) -> None:
        """A write was acknowledged this moment: its writer loses power, and the other holders are cut off."""
        for peer in writer.peers:
            for connection in self.network.between(writer, peer):
                connection.break_off()
            self.network.slow_down([writer, peer], None)
        self.crash_one(writer, 0.0)
        for holder in holders:
            for peer in holder.peers:
                self.network.cut(holder, peer)
                self.world.after(4.0, self.network.heal, holder, peer)
        for _ in range(12):
            self.world.after(self.random.random() * 4.0, self.look, self.random.choice(self.nodes), key)


def run_seeds(count: int, disk=DurableDisk) -> Counter[str]:
    counts: Counter[str] = Counter()
    # A few new seeds may lack the faults that the tests count.
    for seed in seed_range(count) if count >= 100 else range(count):
        counts.update(LateSyncScenario(seed, disk).run())
    return counts


@pytest.mark.slow
@pytest.mark.parametrize("count", [4, pytest.param(1000, marks=pytest.mark.soak)])
def test_a_power_loss_takes_no_acknowledged_write(count: int) -> None:
    counts = run_seeds(count)
    assert counts["acknowledged"] > count
    assert counts["lost tails that a peer holds"] > count // 10


@pytest.mark.slow
def test_counting_the_own_copy_before_its_fsync_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(LateSyncNode, "commit_unsynced", lambda self: None)
    with pytest.raises(AssertionError, match="acknowledged"):
        run_seeds(300, UnsyncedDisk)  # the first finding ends the run

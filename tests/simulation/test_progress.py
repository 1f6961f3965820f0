"""A region goes on committing while it takes in what it has missed; and proof that the simulator notices if not."""

from __future__ import annotations

import math

import pytest

from everwrite.server.common.placement.link_graph import Place, gateway_of
from everwrite.server.common.settings.version import PREVIOUS_RELEASE, RELEASE, Release
from everwrite.server.control.region_health.health_signals import LocalEvidence
from everwrite.server.replication.leadership import machine
from everwrite.server.replication.protocol.catchup.outgoing_resync import OutgoingResync
from everwrite.server.replication.replicator.replication import Replicator
from tests.simulation.checkers.progress import BOUND_SECONDS, Stalled
from tests.simulation.harness.cluster import ClusterNode
from tests.simulation.harness.disks import EngineDisk
from tests.simulation.harness.runner import run_seeds
from tests.simulation.scenarios.returns import ReturnScenario
from tests.support.sampling import seed_range, seeds, sized


class Returning(ReturnScenario):
    """A region of three, `near`, which gets the log of one other node through its `gateway`. No random faults."""

    sizes = ((3, 1),)

    def __init__(self, seed: int, *, at_leader: bool, version: Release = PREVIOUS_RELEASE) -> None:
        self.versions = (version,)
        super().__init__(seed, EngineDisk)
        self.near, [self.far] = self.regions.values()
        name = gateway_of(Place(*self.far.identity[1:]), frozenset(node.identity.node for node in self.near))
        self.gateway = next(node for node in self.near if node.identity.node == name)
        self.begin()
        while (self.leader() is self.gateway) != at_leader:
            deposed = self.leader()
            deposed.stop()
            self.wait(2.5)
            deposed.start()
            self.wait(2.5)

    def leader(self) -> ClusterNode:
        return next(node for node in self.near if node.up and node.leaders.leading)

    def commits(self) -> bool:
        """Whether there is a leader, and it has committed all its writes."""
        leaders = (node for node in self.near if node.up and node.leaders.leading)
        return any(
            node.replicator.tenures.ledger.commit_position(node.store.origin, 1) >= node.store.last_timestamp
            for node in leaders
        )

    def load(self, seconds: float, nodes: list[ClusterNode], per_second: int) -> None:
        for _ in range(int(seconds * per_second)):
            self.request(self.random.choice(nodes))
            self.wait(1 / per_second)

    def return_by_resync(self) -> None:
        """The leader has uncommitted writes at every moment of the resync."""
        self.part()
        self.load(0.25, [self.far], 20)
        self.rejoin([self.far.identity.region])
        figures = self.gateway.store.statistics
        taken = figures()["resyncs"]
        while not any(peer.receiver for peer in self.gateway.replicator.peers if peer.matches(self.far.identity)):
            assert self.world.now < 60, "the gateway does not connect"
            self.wait(0.005)
        while figures()["resyncs"] == taken:
            assert self.world.now < 60, "the gateway gets no resync"
            self.load(0.02, [self.leader()], 300)
        self.load(0.3, [self.leader()], 100)

    def finish(self) -> None:
        self.wait(1.0)
        self.settle()
        self.check()


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(12, 1))
@pytest.mark.parametrize("at_leader", [True, False], ids=["at the leader", "at a follower"])
@pytest.mark.parametrize("down", [0, 1], ids=["three nodes", "two of three"])
@pytest.mark.parametrize("version", [PREVIOUS_RELEASE, RELEASE], ids=str)
def test_writes_do_not_wait_for_a_resync_from_another_region(version, down: int, at_leader: bool, seed: int) -> None:
    scenario = Returning(seed, at_leader=at_leader, version=version)
    others = [node for node in scenario.near if node not in (scenario.gateway, scenario.leader())]
    for node in others[:down]:
        node.stop()
    scenario.return_by_resync()
    scenario.finish()
    assert scenario.errors == []
    assert max(scenario.waits) < 0.5


@pytest.fixture
def blocking_resyncs(monkeypatch: pytest.MonkeyPatch) -> None:
    """A leader resyncs its followers in place of its log, which can stop its commits for good."""
    monkeypatch.setattr(Replicator, "_can_record", lambda _replicator: False)
    monkeypatch.setattr(OutgoingResync, "may_interleave", lambda _error: False)


def stalled_region() -> Returning:
    for seed in range(10):
        scenario = Returning(seed, at_leader=True)
        for node in scenario.near:
            node.persist_seconds = (0.03,)  # so that writes wait for the acknowledgement of the previous batch
        scenario.return_by_resync()
        scenario.wait(1.0)
        if not scenario.commits():
            return scenario
    raise AssertionError("no seed stalls")


@pytest.mark.slow
@pytest.mark.usefixtures("blocking_resyncs")
def test_a_leader_that_cannot_commit_is_replaced() -> None:
    scenario = stalled_region()
    stuck, start = scenario.leader(), scenario.world.now
    while not scenario.commits():
        assert not any(node.replicator.leases.stalled for node in scenario.near), "the region counts as unhealthy"
        scenario.wait(0.25)
    assert scenario.world.now - start < 6.0
    assert scenario.leader() is not stuck
    assert "commit_stalled" in stuck.errors
    scenario.finish()


@pytest.mark.slow
@pytest.mark.usefixtures("blocking_resyncs")
def test_every_node_and_the_simulator_notice_a_region_that_cannot_commit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(machine, "STEP_DOWN", math.inf)
    scenario = stalled_region()
    with pytest.raises(Stalled, match="no leader has committed"):
        scenario.wait(BOUND_SECONDS)
    for node in scenario.near:
        evidence = LocalEvidence(node.replica, node.replicator)
        assert evidence.cannot_commit()
        assert evidence.reasons() == ["the region cannot commit writes in 16 of 16 partitions"]


@pytest.mark.slow
@pytest.mark.parametrize("slow", ["followers", "all"])
def test_a_leader_stays_while_it_commits_slowly(slow: str) -> None:
    scenario = Returning(0, at_leader=True)
    leader = scenario.leader()
    for node in scenario.near:
        if slow == "all" or node is not leader:
            node.persist_seconds = node.sync_seconds = (0.9, 1.8)  # a server with a slower disk declines to lead
    scenario.load(12.0, scenario.near, 5)
    assert scenario.errors
    assert scenario.leader() is leader
    assert not any("commit_stalled" in node.errors or node.replicator.leases.stalled for node in scenario.near)


@pytest.mark.slow
def test_regions_commit_and_converge_through_absences() -> None:
    counts = run_seeds("returns", "engine", seed_range(sized(1, 40)))
    assert counts["returns by resync"]
    assert counts["answered"]

"""Busy signals in the simulator: stalls change no leader, and signals never let two nodes lead."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.simulation.scenarios.lease_region import Region
from tests.simulation.scenarios.leases import LEASE_SETTINGS, LeaseNode, LeaseScenario
from tests.support.sampling import seeds

BUSY_TIMEOUT, ELECTION_SECONDS = 9.0, 3.0


@pytest.fixture(autouse=True)
def _busy_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(LeaseNode, "settings", replace(LEASE_SETTINGS, busy_timeout=BUSY_TIMEOUT))
    # A busy leader keeps its lease until the timeout, and only then does the election begin.
    monkeypatch.setattr(LeaseScenario, "progress_seconds", BUSY_TIMEOUT + ELECTION_SECONDS)


def signal(region: Region, busy: LeaseNode, to: LeaseNode) -> None:
    def receive() -> None:
        for peer in to.replicator.peers:
            if peer.node == busy.identity.node and peer.receiver is not None:
                to.perform(to.replicator.peer_busy(to.enter(), peer.receiver.session.connection))

    if not region.network.is_cut(busy, to):
        to.step(receive)


def stall(region: Region, node: LeaseNode, seconds: float, first: float = 0.4) -> None:
    """Pause a node, and send the signals of its watchdog from `first` seconds on."""
    node.pause(seconds)
    for tenths in range(int(first * 10), int(min(seconds, BUSY_TIMEOUT) * 10)):
        for other in region.nodes:
            if other is not node:
                region.world.after(tenths / 10, signal, region, node, other)


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(10, 1))
def test_a_busy_leader_and_then_busy_followers_keep_the_tenure(seed: int) -> None:
    region = Region(3, seed=seed)
    leader, followers = region.leader, region.followers
    assert region.incr(followers[0]) == 1
    stall(region, leader, 8.0)
    region.wait(8.0)
    for follower in followers:
        stall(region, follower, 8.0)
    region.wait(8.5)
    assert region.incr(followers[1]) == 2
    assert region.judge.leader_changes == []
    assert leader.replicator.leases.statistics()["leases_lost"] == 0
    assert [node.errors & {"timeout"} for node in region.nodes] == [set()] * 3


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(10, 1))
def test_a_stuck_leader_is_replaced_after_the_limit(seed: int) -> None:
    region = Region(3, seed=seed)
    leader, follower = region.leader, region.followers[0]
    stall(region, leader, 60.0)
    region.wait(BUSY_TIMEOUT)
    assert region.judge.leader_changes == []
    region.wait(1.5)
    assert any(node.leaders.leading for node in region.nodes if node is not leader)
    assert region.incr(follower) == 1


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(10, 1))
def test_a_leader_that_succeeds_itself_keeps_its_acknowledged_writes(seed: int) -> None:
    region = Region(3, seed=seed)
    leader, (rival, witness) = region.leader, region.followers
    # The rival stands in vain, which breaks its promise. Its vote then begins a new tenure, with an old floor.
    region.network.cut(leader, rival)
    region.wait(1.9)
    assert region.incr(leader) == 1
    stall(region, leader, 3.0, first=0.8)
    region.wait(1.5)
    region.network.heal(leader, rival)
    region.wait(0.5)
    witness.pause(5.0)
    region.wait(2.0)
    assert region.incr(rival) == 2
    assert region.judge.violations() == []


@pytest.mark.soak
@pytest.mark.parametrize("members", [3, 5])
@pytest.mark.parametrize("seed", seeds(24, 1))
def test_histories_are_linearizable_under_stalls_cuts_and_false_signals(members: int, seed: int) -> None:
    region = Region(members, seed=seed)
    random = region.world.random
    region.load(16.0, 8)
    for _ in range(8):
        node, other = random.sample(region.nodes, 2)
        if node.awake:
            stall(region, node, random.choice((0.6, 1.5, 3.0, 11.0)))
        if random.random() < 0.5:
            region.network.cut(node, other)
            region.world.after(random.random() * 4, region.network.heal, node, other)
        for _ in range(10):
            region.world.after(random.random() * 2, signal, region, *random.sample(region.nodes, 2))
        region.wait(2.0)
    region.wait(16.0)
    assert region.incr(region.nodes[0]) is not None
    assert region.judge.violations() == []

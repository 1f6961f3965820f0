"""Leader leases in the simulator: histories under faults, what failover and handover cost, and planted bugs."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from functools import partial
from typing import Any

import msgspec
import pytest

from everwrite.server.common.placement.plan import Change
from everwrite.server.common.placement.ring import PARTITIONS_MIN
from everwrite.server.replication.leadership.machine import Leases
from everwrite.server.replication.protocol.effects import Acknowledged, LeadersChanged, RegionChanged
from tests.reference.vocabulary import covers
from tests.simulation.harness.request_path import RequestPath
from tests.simulation.harness.runner import run_covering, run_seed, run_seeds
from tests.simulation.scenarios.lease_region import KEY, Region
from tests.support.sampling import parts, seed_range, seeds


@pytest.mark.sample(default=1)
@pytest.mark.parametrize("seed", [1, 2])
def test_histories_are_linearizable(seed: int) -> None:
    counts = run_seeds("leases", "engine", [seed])
    assert counts["linearizable keys"]


@pytest.mark.soak
@pytest.mark.parametrize("mode", ["leases", "transactions"])
def test_a_seed_replays_through_the_request_path(mode: str) -> None:
    first, second = [], []
    for transcript in (first, second):
        run_seed(mode, "engine", 2, transcript.append)
    assert first == second


@pytest.mark.soak
@pytest.mark.parametrize("first", parts(600, 100))
def test_histories_are_linearizable_in_many_runs(first: int) -> None:
    events = (
        "crashes", "void writes", "log rollback", "log handover", "one-way cuts", "pauses within a step",
        "relayed commands", "ring changes", "write-backs",
    )  # fmt: skip
    run_covering("leases", seed_range(first, first + 100), events)


SHAPES = pytest.mark.parametrize("members", [3, pytest.param(5, marks=pytest.mark.slow)])


@pytest.mark.slow
@SHAPES
@pytest.mark.parametrize("seed", seeds(20, 1))
@pytest.mark.parametrize("fault", ["crash", "restart", "pause"])
def test_commands_resume_within_a_second_and_a_half_of_a_leaders_failure(members: int, seed: int, fault: str) -> None:
    region = Region(members, seed=seed)
    leader, follower = region.leader, region.followers[0]
    assert region.incr(follower) == 1
    failed_at = region.world.now
    if fault == "pause":
        leader.pause(5.0)
        # A write that is forwarded before the leader is suspected has an unknown outcome.
        region.wait(1.2)
    else:
        region.scenario.crash_one(leader, 0.3 if fault == "restart" else 5.0)
        region.wait(0.01)
    assert region.incr(follower) == 2
    assert region.world.now - failed_at <= 1.5


@pytest.mark.slow
@SHAPES
@pytest.mark.parametrize("seed", seeds(20, 1))
@pytest.mark.parametrize("lost", ["inbound", "outbound"])
def test_a_leader_behind_a_one_way_cut_is_replaced_as_fast(members: int, seed: int, lost: str) -> None:
    region = Region(members, seed=seed)
    leader, followers = region.leader, region.followers
    assert region.incr(followers[0]) == 1
    failed_at = region.world.now
    for node in followers:
        region.network.cut_one_way(*((node, leader) if lost == "inbound" else (leader, node)))
    assert region.incr(followers[0]) == 2
    assert region.world.now - failed_at <= 1.5
    assert region.judge.violations() == []


@pytest.mark.parametrize("seed", seeds(10, 1))
@pytest.mark.parametrize("behind", [0, 1])
def test_a_successor_has_the_sealed_log_before_it_serves(behind: int, seed: int) -> None:
    region = Region(3, seed=seed)
    leader, laggard = region.leader, region.followers[behind]
    region.network.cut_one_way(leader, laggard)
    assert region.incr(leader) == 1
    (write,), failed_at = region.scenario.acknowledged[KEY], region.world.now
    leader.pause(5.0)
    while not (serving := [node for node in region.nodes if node is not leader and node.leaders.leading]):
        assert region.world.now - failed_at <= 1.5
        region.wait(0.001)
    assert covers(serving[0].store.applied, write)


@pytest.mark.slow
@SHAPES
@pytest.mark.parametrize("seed", seeds(20, 1))
def test_a_stall_of_all_nodes_changes_no_leader_and_fails_no_command(members: int, seed: int) -> None:
    region = Region(members, seed=seed)
    region.load(1.0)
    region.wait(0.5)
    for node in region.nodes:
        node.pause(1.5 + region.world.random.random() * 0.1)
    region.wait(2.5)
    for node in region.nodes:
        node.pause(4.0 + region.world.random.random() * 0.1)
    region.wait(5.0)
    region.assert_no_errors()
    assert region.judge.leader_changes == []


@pytest.mark.slow
@SHAPES
@pytest.mark.parametrize("seed", seeds(20, 1))
@pytest.mark.parametrize("paused", ["all", "follower"])
def test_a_pause_beyond_the_request_timeout_fails_no_command_under_way(members: int, seed: int, paused: str) -> None:
    region = Region(members, seed=seed)
    nodes = region.nodes if paused == "all" else region.followers[:1]
    for node in nodes:
        for command in (b"INCR",), (b"GET",):
            region.scenario.send(KEY, node, command)
    region.wait(region.world.random.random() * 0.002)
    for node in nodes:
        node.pause(3.0 + region.world.random.random() * 0.1)
    region.wait(5.0)
    region.assert_no_errors()


@pytest.mark.slow
@SHAPES
@pytest.mark.parametrize("seed", seeds(20, 1))
def test_a_busy_machine_changes_no_leader(members: int, seed: int) -> None:
    region = Region(members, seed=seed)
    random = region.world.random
    region.load(5.0, 5)
    for _ in range(50):
        if (node := random.choice(region.nodes)).awake:
            node.pause(random.random() * 0.3)
        region.network.slow_down(random.sample(region.nodes, 2), random.random() * 0.05)
        region.wait(0.1)
    region.wait(1.0)
    region.assert_no_errors()
    assert region.judge.leader_changes == []


@pytest.mark.slow
@SHAPES
@pytest.mark.parametrize("seed", seeds(20, 1))
def test_a_rolling_restart_fails_no_command(members: int, seed: int) -> None:
    region = Region(members, seed=seed)
    for node in region.nodes:
        life = node.life
        region.scenario.restart(node)
        while node.life == life or not region.scenario.is_connected(node):
            region.load(0.1, 30)
            region.wait(0.1)
    region.wait(1.5)
    region.assert_no_errors()
    assert region.world.counts["log handover"]


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(20, 1))
@pytest.mark.parametrize("change", ["add", "replace"])
def test_a_ring_change_fails_no_command(change: str, seed: int) -> None:
    region = Region(3, seed=seed, spares=1)
    scenario = region.scenario
    new = scenario.taken(scenario.nodes[3])
    region.wait(1.0)
    scenario.ask_for(Change(add=(new,)) if change == "add" else Change(replace=((region.leader.identity.node, new),)))
    while not scenario.settled() or scenario.newest().epoch == 1:
        assert region.world.now < 30
        for _ in range(4):
            scenario.send(scenario.some_key(), region.world.random.choice(region.nodes[1:]))
        region.wait(0.05)
    region.wait(1.5)
    region.assert_no_errors()


@pytest.mark.slow
def test_a_leader_that_reads_several_rings_at_once_keeps_its_lease() -> None:
    region = Region(3)
    leader, follower = region.leader, region.followers[0]
    for node in region.nodes:
        node.save_seconds = (0.0,)
    leader.pause(0.2)
    for weight in (2.0, 3.0):
        change = Change(weights=((follower.identity.node, weight),))
        follower.perform(follower.replicator.change_ring(follower.enter(), change)[1])
        region.wait(0.09)
    assert region.scenario.newest().epoch > 2
    unread: defaultdict[int, bytes] = defaultdict(bytes)
    events = []
    for event in leader.missed or ():
        if isinstance(event, partial) and event.func == leader.receive:
            unread[event.args[0]] += event.args[1]
        else:
            events.append(event)
    leader.missed = [*(partial(leader.receive, *each) for each in unread.items()), *events]
    region.wait(0.1)
    assert leader.replicator.leases.shown.leading.bit_count() == region.scenario.newest().partitions


@pytest.mark.slow
def test_leaders_are_spread_over_a_sharded_region_also_after_a_crash() -> None:
    region = Region(5)

    def shares() -> list[int]:
        return [node.leaders.leading.bit_count() for node in region.nodes]

    before = shares()
    assert sum(before) == PARTITIONS_MIN
    assert 2 <= min(before) <= max(before) <= 5
    region.scenario.crash_one(region.leader, 2.0)
    region.wait(9.0)
    assert shares() == before


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(20, 1))
def test_candidates_that_split_the_vote_on_slow_links_soon_agree(seed: int) -> None:
    region = Region(3, seed=seed)
    leader, survivors = region.leader, region.followers
    # Slower than the stagger between candidates, so both stand and vote for themselves.
    region.network.slow_down(list(survivors), 0.2)
    region.wait(1.0)
    leader.crash()
    region.wait(2.5)
    assert region.leader in survivors


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(20, 1))
def test_leadership_comes_to_rest_though_the_preferred_node_is_slow(seed: int) -> None:
    region = Region(4, seed=seed)
    slow = region.leader
    for peer in slow.peers:
        region.network.slow_down([slow, peer], 0.1)
    region.scenario.crash_one(slow, 2.0)
    region.wait(9.0)
    region.judge.leader_changes.clear()
    region.wait(2.0)
    assert (region.leader, region.judge.leader_changes) == (slow, [])


def test_a_node_that_cannot_reach_the_leader_relays_through_another() -> None:
    region = Region(3)
    leader, (follower, third) = region.leader, region.followers
    third.willing = False  # or it would take over
    region.network.cut_one_way(leader, follower)
    region.wait(2.0)
    assert region.incr(follower) == 1
    assert region.world.counts["relayed commands"]
    assert region.judge.leader_changes == []


@pytest.mark.slow
def test_a_write_that_a_new_replica_got_by_filling_is_found_at_takeover(monkeypatch: pytest.MonkeyPatch) -> None:
    """Its leader is lost, so no log brings it to the replica that missed it, which leads next."""
    # With many keys, anti-entropy takes longer than the ring change.
    monkeypatch.setattr("everwrite.server.replication.replicator.repair.anti_entropy.Comparisons._add", lambda *_: None)
    region = Region(4, spares=1)
    scenario, lost = region.scenario, region.leader
    holder, lacking = (node for node in scenario.holders(KEY) if node is not lost)
    for node in lost.peers:
        if node is not holder:
            region.network.cut(lost, node)
    assert region.incr(lost) == 1
    lost.crash()
    lost.gone_for_good = True
    holder.willing = scenario.nodes[4].willing = False
    scenario.replace(lost)
    while lost in scenario.holders(KEY):
        assert region.world.now < 30
        region.wait(0.05)
    region.wait(1.5)
    holder.crash()
    region.wait(2.0)
    assert region.incr(lacking) == 2


# Planted bugs.

_grant = Leases._grant


def _granting(**fields: Any) -> Callable[..., Any]:
    return lambda *arguments, **options: msgspec.structs.replace(_grant(*arguments, **options), **fields)


def _misinformed(changes: dict[type, Callable[[Any], dict[str, Any]]]) -> dict[str, Callable[..., Any]]:
    """The reactor gets effects with these fields changed; the judge still gets the true ones."""

    def subscribe(path: RequestPath, kind: type, take: Callable[[Any], object]) -> None:
        change = changes.get(kind)
        path.subscribers[kind] = take if change is None else lambda it: take(msgspec.structs.replace(it, **change(it)))

    return {"subscribe": subscribe}


NEVER = 1 << 63
CAUGHT_UP = _misinformed({LeadersChanged: lambda _: {"catching_up": 0}})
ENDLESS_LEASE = _misinformed({LeadersChanged: lambda _: {"until": 1e6, "ceiling": NEVER}})
ALL_ACKNOWLEDGED = _misinformed(
    {Acknowledged: lambda _: {"timestamp": NEVER}, RegionChanged: lambda it: {"acked": (NEVER,) * len(it.acked)}}
)


NOT_LINEARIZABLE = "is not linearizable"
# The class, the methods that are replaced, the ambush that shows the bug, and the finding.
BUGS: dict[str, tuple[type, dict[str, Callable[..., Any]], str, str]] = {
    "no catch-up at takeover": (RequestPath, CAUGHT_UP, "crash", NOT_LINEARIZABLE),
    "a read after lease expiry": (RequestPath, ENDLESS_LEASE, "pause", NOT_LINEARIZABLE),
    "a reply before the quorum": (RequestPath, ALL_ACKNOWLEDGED, "isolate", NOT_LINEARIZABLE),
    "no probation": (Leases, {"_grant": _granting(probation=False)}, "amnesia", "two valid leases"),
    "no timestamp floor": (Leases, {"_grant": _granting(floor=0, forgotten=0)}, "mute", "has a lower timestamp"),
}  # fmt: skip


def violations_after(ambush: str, seed: int) -> str:
    # In a sharded region no node relays the end of a crashed leader's log.
    region = Region(4 if ambush == "crash" else 3, seed=seed)
    for node in region.nodes:
        node.skew_ms = 480 if node is region.leader else 0
    region.wait(0.3)
    region.scenario.ambush(ambush)
    # The oracle may object to a reply before the history ends.
    objections = []
    try:
        region.wait(6.0)
    except AssertionError as error:
        objections.append(str(error))
    return "; ".join(objections + region.judge.violations())


@pytest.mark.slow
@pytest.mark.parametrize("bug", BUGS)
def test_the_simulator_finds(bug: str, monkeypatch: pytest.MonkeyPatch) -> None:
    owner, methods, ambush, finding = BUGS[bug]
    with monkeypatch.context() as patch:
        for name, planted in methods.items():
            patch.setattr(owner, name, planted)
        seed = next((seed for seed in range(100) if finding in violations_after(ambush, seed)), None)
    assert seed is not None
    assert violations_after(ambush, seed) == ""

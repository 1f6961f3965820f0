"""Homes and cross-region levels on whole simulated nodes: random runs, scripted faults and planted bugs."""

from itertools import product

import pytest

from everwrite.server.control.config_sync.config_agent import Wish
from everwrite.server.control.database_moves.messages import Transfer
from everwrite.server.requests.homes.forwarding.frontiers import RegionLogs
from everwrite.server.requests.quorum.read_tracker import ReadTracker
from tests.simulation.harness.disks import EngineDisk
from tests.simulation.harness.runner import run_covering, run_seeds
from tests.simulation.scenarios.homes import KEYS, PREFIX, HomeScenario
from tests.simulation.scenarios.levels import GlobalScenario, SerialScenario
from tests.support.sampling import seed_range, sized

pytestmark = pytest.mark.slow


def started(*sizes):
    cluster = type("Sized", (HomeScenario,), {"sizes": (sizes,)})(0, EngineDisk)
    cluster.late_seconds = 0.002
    cluster.begin()
    return cluster


def wipe(cluster, node):
    node.crash()
    node.disk = EngineDisk(node.disk.number + len(cluster.nodes), cluster.random, "always")
    node.files.clear()


def test_homed_writes_run_once_and_in_order():
    counts = run_covering("homes", seed_range(sized(2, 200)), ["pipelined writes"])
    assert counts["answered"] > 0.7 * counts["requests"]


def test_a_pipeline_whose_answer_is_lost_gets_it_when_the_link_returns():
    cluster, replies = started(1, 1), []
    home, away = cluster.nodes
    cluster.wait(5)
    cluster.network.cut_one_way(home, away)
    cluster.send(away, [[b"RPUSH", KEYS[0], b"%d" % number] for number in range(3)], replies.extend)
    cluster.wait(7)
    assert (cluster.ask(home, b"LLEN", KEYS[0]), replies) == (3, [])
    cluster.network.heal(home, away)
    cluster.wait(5)
    assert (cluster.ask(home, b"LLEN", KEYS[0]), replies) == (3, [1, 2, 3])


def test_a_new_region_holds_its_clients_until_it_has_the_scopes():
    cluster = started(1, 1)
    old, new = cluster.nodes
    wish = Wish({"buckets.q:.scope": "regional"})
    cluster.administer(old, "changes", lambda regions: regions.configuration.change(wish))
    cluster.wait(5)
    wipe(cluster, new)
    cluster.network.slow_down([old, new], 0.4)
    new.start()
    for _ in range(500):
        assert new.path.regions.first_settings.holds or new.path.frontend.key_map.prefixes == [b"q:"]
        cluster.wait(0.01)
    assert not new.path.regions.first_settings.holds


def isolated_newcomers(count, prefixes, *, join_cluster):
    cluster = started(1, count)
    old, *new = cluster.nodes
    for prefix in prefixes:
        wish = Wish({f"buckets.{prefix.decode()}.scope": "regional"})
        cluster.administer(old, "changes", lambda regions, wish=wish: regions.configuration.change(wish))
        cluster.wait(5)
    for node in new:
        wipe(cluster, node)
        cluster.network.cut(old, node)
        node.join_cluster = join_cluster
    for node in new:
        node.start()
    cluster.wait(8)
    return cluster, old, new


@pytest.mark.parametrize("prefixes", [[b"q:"], pytest.param([], marks=pytest.mark.soak)])
def test_an_added_region_that_reaches_no_other_holds_its_clients(prefixes):
    cluster, old, new = isolated_newcomers(2, prefixes, join_cluster=True)
    new[0].crash()
    new[0].start()
    cluster.wait(8)
    waits = [node.path.regions.first_settings for node in new]
    assert all(each.holds and each.ready_reasons() for each in waits)
    cluster.network.heal(old, new[0])
    cluster.wait(10)
    assert not any(each.holds or each.ready_reasons() for each in waits)
    assert [node.path.frontend.key_map.prefixes for node in new] == [prefixes] * 2


def test_a_region_that_has_served_without_the_scopes_reports_it(caplog):
    cluster, old, [new] = isolated_newcomers(1, [b"q:"], join_cluster=False)
    assert cluster.ask(new, b"INCR", b"q:id") == 1
    cluster.network.heal(old, new)
    cluster.wait(10)
    assert caplog.text.count("event=scopes_missed") == 1


def items_at(cluster, *nodes):
    [items] = {tuple(cluster.ask(node, b"LRANGE", KEYS[0], b"0", b"-1")) for node in nodes}
    return [*items]


def is_refused(cluster, node):
    replies = []
    cluster.send(node, [[b"RPUSH", KEYS[0], b"refused"]], replies.extend)
    cluster.wait(3)
    return str(replies[0]).startswith("LOADING")


def with_late_write(*sizes):
    """The home r0 has failed over to r1. The node that is returned has missed that, and applied a late write."""
    cluster = started(*sizes)
    lost, *others = cluster.nodes
    cluster.administer(lost, "moves", lambda regions: regions.mover.move(PREFIX, "r0", automatic=True))
    cluster.wait(3)
    assert cluster.ask(lost, b"RPUSH", KEYS[0], b"first") == 1
    cluster.wait(1)
    tainted = next((node for node in others if node.leaders.leading), others[-1])
    others.remove(tainted)
    for pair in product([lost, tainted], others):
        cluster.network.cut(*pair)
    assert cluster.ask(lost, b"RPUSH", KEYS[0], b"late") == 2
    cluster.wait(15)
    assert cluster.ask(others[0], b"RPUSH", KEYS[0], b"second") == 2
    assert [*tainted.replica.sequence(KEYS[0])] == [b"first", b"late"]
    cluster.wait(1)
    return cluster, tainted


@pytest.mark.parametrize("declines", [True, False])
def test_a_node_that_has_missed_a_failover_does_not_serve_with_its_late_write(declines):
    cluster, tainted = with_late_write(1, 3, 1)
    *region, third = (node for node in cluster.nodes[1:] if node is not tainted)
    leader, follower = sorted(region, key=lambda node: not node.leaders.leading)
    leader.crash()
    tainted.crash()
    for node in (follower, third):
        cluster.network.heal(tainted, node)
    tainted.start()
    checks = tainted.replicator.fitness.checks
    if not declines:
        checks, tainted.replicator.fitness.checks = checks, []
        cluster.wait(10)
        assert (bool(tainted.leaders.leading), is_refused(cluster, follower)) == (True, True)
        problems = []
        tainted.path.run(lambda: problems.extend(tainted.path.regions.fences.problems()))
        assert "may have late writes" in str(problems)
        tainted.replicator.fitness.checks = checks
    cluster.wait(15)
    assert cluster.ask(tainted, b"RPUSH", KEYS[0], b"third") == 3
    assert items_at(cluster, follower, tainted) == [b"first", b"second", b"third"]
    assert not any(check() for check in checks)


@pytest.mark.parametrize("remedy", ["return", pytest.param("merge", marks=pytest.mark.soak)])
def test_regions_with_late_writes_are_not_elected(remedy):
    cluster, tainted = with_late_write(1, 1, 1, 1, 1)
    former, home, *clean = (node for node in cluster.nodes if node is not tainted)
    # The only voter without late writes that is left does not stand.
    cluster.administer(clean[0], "drains", lambda regions: regions.drain_switch.drain("r2", "r1"))
    cluster.wait(2)
    home.crash()
    clean[1].crash()
    for pair in product([former, tainted], [home, *clean]):
        cluster.network.heal(*pair)
    cluster.wait(20)
    assert is_refused(cluster, former)
    assert {node.path.regions.homes.table.newest(PREFIX).region for node in (former, tainted)} == {"r1"}
    if remedy == "return":
        home.start()
        cluster.wait(20)
        assert items_at(cluster, former, tainted, home) == [b"first", b"second"]
        return
    for seal in None, False:
        cluster.administer(
            tainted, "moves", lambda regions, seal=seal: regions.mover.move(PREFIX, "r4", force=True, seal=seal)
        )
        cluster.wait(15)
        assert is_refused(cluster, tainted) == (seal is None)
    assert {*items_at(cluster, former, tainted, clean[0])} == {b"first", b"late", b"second", b"refused"}


@pytest.mark.soak
@pytest.mark.parametrize(
    "move", ["takeover", *(pytest.param(each, marks=pytest.mark.soak) for each in ("election", "force"))]
)
def test_a_sharded_region_succeeds_an_owner_whose_log_has_reached_only_one_of_its_nodes(move):
    cluster = started(1, 4, 1)
    lost, *behind, ahead, third = cluster.nodes
    if move == "takeover":
        wish = Wish({"buckets.q:.scope": "regional"})
        cluster.administer(lost, "changes", lambda regions: regions.configuration.change(wish))
    else:
        cluster.administer(
            lost, "moves", lambda regions: regions.mover.move(PREFIX, "r0", automatic=move == "election")
        )
    cluster.wait(8 if move == "election" else 3)
    prefix = lost.path.frontend.key_map.stored(0, b"q:" if move == "takeover" else PREFIX)
    cluster.network.cut(lost, third)
    for node in behind:
        node.crash()
    keys = [prefix + b"n%d" % number for number in range(12)]
    assert [cluster.ask(lost, b"INCR", key) for key in keys] == [1] * 12
    cluster.wait(4)
    lost.crash()
    expected = [1 + (key in ahead.replica) for key in keys]
    assert {*expected} == {1, 2}
    for node in behind:
        node.start()
    cluster.wait(4)
    if move == "takeover":
        cluster.administer(ahead, "moves", lambda regions: regions.standby.order(Transfer(0, "r0", "r1", 9)))
    elif move == "force":
        cluster.administer(ahead, "moves", lambda regions: regions.mover.move(PREFIX, "r1", force=True))
    cluster.wait(10 if move == "election" else 4)
    assert [cluster.ask(behind[0], b"INCR", key, seconds=2) for key in keys] == expected


@pytest.mark.soak
def test_a_home_fails_over_without_its_late_write():
    cluster = started(1, 3, 1)
    lost, survivor, *_ = cluster.nodes
    cluster.administer(lost, "moves", lambda regions: regions.mover.move(PREFIX, "r0", automatic=True))
    cluster.wait(8)
    assert cluster.ask(survivor, b"RPUSH", KEYS[0], b"first") == 1
    cluster.wait(1)
    for peer in lost.peers:
        cluster.network.cut(lost, peer)
    assert cluster.ask(lost, b"RPUSH", KEYS[0], b"late") == 2
    cluster.wait(10)
    assert cluster.ask(survivor, b"RPUSH", KEYS[0], b"second", seconds=0.1) == 2
    refused = []
    cluster.send(lost, [[b"RPUSH", KEYS[0], b"refused"]], refused.extend)
    cluster.wait(3)
    assert str(refused[0]).startswith("LOADING")
    cluster.settle()
    for node in cluster.nodes:
        assert cluster.ask(node, b"LRANGE", KEYS[0], b"0", b"-1") == [b"first", b"second"]


@pytest.mark.soak
def test_a_write_that_is_not_shown_in_its_region_is_found(monkeypatch):
    async def at_once(*_):
        return True

    monkeypatch.setattr(RegionLogs, "reach", at_once)
    with pytest.raises(AssertionError, match="a stale read"):
        run_seeds("homes", "engine", range(20))


class Hasty(GlobalScenario):
    """No write of two regions reads first."""

    sizes = ((1, 1),)

    def begin(self):
        self.dispute_ms, self.late_seconds = -(10**9), 0.3
        super().begin()


@pytest.mark.soak
def test_a_rerun_of_a_global_write_that_was_read_is_found(monkeypatch):
    monkeypatch.setattr(ReadTracker, "is_unseen", lambda *_: True)
    runs = (Hasty(seed, EngineDisk, operations=150).run() for seed in range(25))
    with pytest.raises(AssertionError, match="not linearizable"):
        list(runs)


@pytest.mark.soak
def test_a_seed_repeats_its_history():
    first, second = [], []
    for lines in (first, second):
        SerialScenario(0, EngineDisk, lines.append, operations=20).run()
    assert first == second

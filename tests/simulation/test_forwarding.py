"""Locks, pops and transfers of all regions at one home: random faults, and single ones that no client may notice."""

from itertools import pairwise, product

import pytest
import trio

from everwrite.server.requests.homes.forwarding.frontiers import Frontier, RegionLogs
from everwrite.server.requests.homes.forwarding.paths import HomePaths
from everwrite.server.requests.homes.forwarding.server import HomeServer
from tests.simulation.harness.disks import EngineDisk
from tests.simulation.harness.failover import FailoverNode
from tests.simulation.harness.runner import run_covering, run_seeds
from tests.simulation.harness.witness import WitnessSite
from tests.simulation.scenarios.ordering import PREFIX, QUEUE, OrderingScenario
from tests.support.sampling import seed_range, sized

pytestmark = pytest.mark.slow

FAILOVER_SECONDS = 10


def test_histories_are_linearizable():
    counts = run_covering("ordering", seed_range(sized(2, 200)), ["turns", "pops", "transfers"])
    assert counts["answered"] > 0.7 * counts["requests"]


class Served(OrderingScenario):
    """Nodes with the server's timeouts, and a home that fails over. Two regions have a witness."""

    def __init__(self, sizes, seed):
        self.sizes = (sizes,)
        super().__init__(seed, EngineDisk)
        self.late_seconds = 0.002
        self.begin()
        while not self.world.counts.get("moves"):
            self.administer(self.nodes[0], "moves", lambda regions: regions.mover.move(PREFIX, "r0", automatic=True))
            self.wait(2)
        self.wait(4)

    def make_plan(self):
        plan = super().make_plan()
        self.witness = WitnessSite(self.world) if plan.regions == 2 else None
        return plan

    def make_node(self, disk):
        node = FailoverNode(self, disk, self._region_of[disk.number - 1])
        self.regions[node.identity.region].append(node)
        return node

    def node_of(self, region, *, leads):
        return next(node for node in self.regions[region] if bool(node.leaders.leading) == leads)

    def longest_pause(self, since):
        """For how long a client has had no reply, at most."""
        times = ([since, *(at for at in each if at > since), self.world.now] for each in self.answered_at.values())
        return max(later - earlier for each in times for earlier, later in pairwise(each))


def cut_uplink(cluster, node, cut):
    for other in cluster.nodes:
        if other.identity.region != node.identity.region:
            cut(other, node)


FAULTS = {
    "killed": lambda cluster, node: node.crash(),
    "silent": lambda cluster, node: [cluster.network.cut(node, other) for other in cluster.nodes if other is not node],
    "frozen": lambda cluster, node: node.pause(5),
    "without its uplink": lambda cluster, node: cut_uplink(cluster, node, cluster.network.cut),
    "deaf": lambda cluster, node: cut_uplink(cluster, node, cluster.network.cut_one_way),
}
SAMPLE = [("r0", True, "killed"), ("r1", True, "silent"), ("r0", False, "without its uplink")]


@pytest.mark.parametrize("seed", seed_range(sized(1, 3)))
@pytest.mark.parametrize(("region", "leads", "fault"), sized(SAMPLE, [*product(("r0", "r1"), (True, False), FAULTS)]))
def test_other_regions_get_every_reply_through_the_failure_of_one_node(region, leads, fault, seed):
    cluster = Served((3, 3), seed)
    victim = cluster.node_of(region, leads=leads)
    cluster.spared = [victim] if fault in ("killed", "silent", "frozen") else []
    cluster.start_clients()
    cluster.wait(1 + cluster.random.random())
    began = cluster.world.now
    FAULTS[fault](cluster, victim)
    cluster.wait(12)
    assert cluster.longest_pause(began) < 10
    cluster.finish()
    cluster.check()
    assert [each for each in cluster.unknown if each[1][0] == "r1"] == []


@pytest.mark.parametrize("seed", seed_range(sized(1, 2)))
@pytest.mark.parametrize("one_way", sized([False], [False, True]))
@pytest.mark.parametrize("sizes", sized([(1, 1, 1)], [(1, 1, 1), (3, 1, 1), (3, 3, 3)]))
def test_a_third_region_relays_over_a_lost_link_before_clients_time_out(monkeypatch, sizes, one_way, seed):
    monkeypatch.setattr(EngineDisk, "log_sizes", (1 << 20,))  # a relay needs the last seconds of the log
    cluster = Served(sizes, seed)
    cluster.start_clients()
    cluster.wait(1 + cluster.random.random())
    began = cluster.world.now
    for pair in product(cluster.regions["r0"], cluster.regions["r1"]):
        (cluster.network.cut_one_way if one_way else cluster.network.cut)(*pair)
    cluster.wait(sized(8, 12))
    assert cluster.longest_pause(began) < 5
    cluster.finish()
    cluster.check()
    assert cluster.unknown == []


def test_a_node_relays_over_a_silent_link_without_a_timeout_of_its_own(monkeypatch):
    monkeypatch.setattr(EngineDisk, "log_sizes", (1 << 20,))
    cluster = Served((1, 1, 1), 0)
    home, client, _ = cluster.nodes
    assert cluster.ask(client, b"RPUSH", QUEUE, b"a") == 1
    cluster.network.cut(home, client)
    cluster.wait(2.2)
    began = cluster.world.now
    assert cluster.ask(client, b"LPOP", QUEUE) == b"a"
    assert cluster.world.now - began < 2


@pytest.mark.soak
@pytest.mark.parametrize("seed", [2, 3, 5])
def test_a_former_leader_that_returns_to_other_regions_first_delays_no_command(seed):
    cluster = Served((3, 3), seed)
    former = cluster.node_of("r0", leads=True)
    cluster.spared = [former]
    cluster.start_clients()
    cluster.wait(1 + cluster.random.random())
    former.crash()
    cluster.wait(6)
    for other in cluster.regions["r0"]:
        cluster.network.cut(former, other)
    cluster.start(former)
    began = cluster.world.now
    cluster.wait(6)
    assert cluster.longest_pause(began) < 1.5
    cluster.finish()
    cluster.check()


@pytest.mark.soak
def test_a_reply_is_given_up_if_its_relay_cannot_supply_the_log(monkeypatch):
    monkeypatch.setattr(RegionLogs, "_arrive", _never_relayed(RegionLogs._arrive))
    cluster, replies = Served((1, 1, 1), 1), []
    cluster.send(cluster.nodes[1], [[b"RPUSH", QUEUE, b"a"]], replies.append)
    cluster.wait(2)
    cluster.network.cut_one_way(cluster.nodes[0], cluster.nodes[1])
    cluster.send(cluster.nodes[1], [[b"LPOP", QUEUE]], replies.append)
    cluster.wait(20)
    assert "WRITETIMEOUT" in str(replies[1])


def test_a_command_that_never_reached_a_lost_home_of_one_node_runs_at_the_new_home():
    cluster, replies = Served((1, 1, 1), 1), []
    home, client, third = cluster.nodes
    cluster.send(client, [[b"RPUSH", QUEUE, b"a"]], replies.append)
    cluster.wait(2)
    cluster.network.cut(home, client)
    cluster.network.cut(home, third)
    # A simulated client's timeout is its deadline, which has to outlast the failover.
    client.path.send_pipeline([[b"RPUSH", QUEUE, b"b"]], 0, FAILOVER_SECONDS, replies.append)
    cluster.wait(FAILOVER_SECONDS)
    assert replies == [[1], [2]]


@pytest.mark.parametrize("has_run", [False, True])
@pytest.mark.parametrize("sizes", sized([(1, 1, 1)], [(1, 1, 1), (3, 3)]))
def test_a_script_on_its_way_to_a_busy_home_that_is_lost_runs_once(monkeypatch, sizes, has_run):
    cluster, replies = Served(sizes, 1), []
    home, client = cluster.regions["r0"], cluster.regions["r1"][0]
    script = [b"EVAL", b"return redis.call('INCR', KEYS[1] .. ':undeclared')", b"1", QUEUE]
    cluster.send(client, [script], replies.append)
    cluster.wait(2)
    # The request or its reply is delayed, while the home's later writes still replicate.
    monkeypatch.setattr(HomeServer, "_result_of" if has_run else "_start", _never)
    client.path.send_pipeline([script], 0, 2 * FAILOVER_SECONDS, replies.append)
    cluster.wait(0.3)
    cluster.send(home[0], [[b"RPUSH", QUEUE, b"a"]], bool)
    cluster.wait(0.5)
    for node in home:
        node.crash()
    monkeypatch.undo()
    cluster.wait(FAILOVER_SECONDS)
    assert "WRITETIMEOUT" in str(replies[1]) if has_run else replies[1] == [2]
    assert cluster.ask(client, b"GET", QUEUE + b":undeclared") == b"2"


@pytest.mark.parametrize(("tunnelled", "may_relay"), [("", False), ("home", True), ("third", True)])
def test_nothing_is_relayed_with_residency_rules_or_through_kafka(tunnelled, may_relay):
    paths = HomePaths(lambda: {"home": [], "third": ["third/b"]}, tunnelled.__eq__, lambda: may_relay, lambda *_: True)
    assert (paths.choose(0, "home", "a"), paths.relays(0, "home")) == (None, [])


def test_a_short_deadline_does_not_start_a_relay():
    regions = {"home": ["home/a"], "third": ["third/b"]}
    paths = HomePaths(regions.copy, lambda _: False, lambda: True, lambda *_: False)
    paths.failed(0.05, "home", paths.choose(0, "home", "a"), 0)
    assert paths.choose(1, "home", "a").node == "home/a"
    paths.failed(3, "home", paths.choose(1, "home", "a"), 1)
    assert [paths.choose(now, "home", "a").node for now in (3, 7, 9)] == ["third/b", "third/b", "home/a"]


def test_only_the_silent_node_is_avoided_and_a_node_that_refuses_is_not_asked_again():
    paths = HomePaths(lambda: {"home": ["home/a", "home/b", "home/c"]}, lambda _: False, bool, lambda *_: False)
    paths.failed(2, "home", paths.choose(0, "home", "a"), 0)
    assert paths.choose(3, "home", "b").node == "home/b"
    asked = []
    for _ in range(4):
        asked.append(hop := paths.choose(3, "home", "a"))
        paths.refused(3, "home", hop)
    assert [hop.node for hop in asked] == ["home/c", "home/b"] * 2
    paths.refused(8, "home", hop)
    assert paths.choose(8, "home", "a").node == "home/a"


@pytest.mark.parametrize("seed", seed_range(sized(1, 5)))
@pytest.mark.parametrize("sizes", sized([(1, 1, 1)], [(1, 1, 1), (3, 3), (3, 3, 1)]))
def test_a_failover_of_the_home_repeats_only_its_last_pops(sizes, seed):
    cluster = Served(sizes, seed)
    for number in range(2000):
        cluster.send(cluster.nodes[0], [[b"RPUSH", QUEUE, b"%d" % number]], bool)
    cluster.wait(1)
    for region in cluster.regions:
        cluster.running += 1
        cluster._step(cluster.consumer(), (region, "consumer"), None)
    cluster.wait(2)
    began = cluster.world.now
    for pair in product(cluster.regions["r0"], filter(None, [*cluster.nodes[sizes[0] :], cluster.witness])):
        cluster.network.cut(*pair)
    cluster.wait(12)
    assert max(cluster.answered_at["r1", "consumer"]) > cluster.world.now - 1
    cluster.finish()
    first = {}
    for pop in cluster.pops:
        assert first.setdefault(pop.value, pop) is pop or began - 1 < first[pop.value].end < began + 5
    left = cluster.ask(cluster.nodes[-1], b"LRANGE", QUEUE, b"0", b"-1")
    assert 2000 - len({*first, *left}) <= cluster.doubts["pops"] <= len(sizes)


def test_waits_for_one_log_batch_share_their_requests(monkeypatch):
    cluster, confirm, asked = Served((3, 3), 1), RegionLogs._confirm, []

    async def counting(logs, frontier, *others):
        asked.append(bool(frontier.positions))
        return await confirm(logs, frontier, *others)

    monkeypatch.setattr(RegionLogs, "_confirm", counting)
    replies = []
    for number in range(40):
        cluster.send(cluster.node_of("r1", leads=False), [[b"RPUSH", QUEUE, b"%d" % number]], replies.append)
        cluster.wait(0.003)
    cluster.wait(2)
    assert len(replies) == 40
    assert set(asked) == {True, False}


def _never_relayed(arrive):
    async def stalled(logs, frontier):
        if frontier.relayed:
            await trio.sleep_forever()
        return await arrive(logs, frontier)

    return stalled


async def _never(*_):
    await trio.sleep_forever()


async def _at_once(*_):
    return True


@pytest.mark.soak
@pytest.mark.parametrize(
    ("owner", "name", "planted", "found"),
    [
        (RegionLogs, "reach", _at_once, "stale data"),
        (RegionLogs, "written_here", lambda *_: Frontier(), "stale data"),
        (HomeServer, "_inquire", lambda self, *_: _not_run(self), "twice|lost|transfers|refused pushes"),
    ],
)
def test_a_planted_fault_is_found(monkeypatch, owner, name, planted, found):
    monkeypatch.setattr(owner, name, planted)
    with pytest.raises(AssertionError, match=found):
        run_seeds("ordering", "engine", range(60))


async def _not_run(server):
    return server._not_run()

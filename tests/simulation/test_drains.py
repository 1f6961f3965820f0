"""The clients of one region append to lists while it is drained and restored. Two writers would repeat a position."""

from unittest.mock import Mock

import pytest

from everwrite.replica.store import take_timestamp
from everwrite.server.requests.homes.drain_end import PAUSE_SECONDS, WAIT_SECONDS
from everwrite.server.requests.homes.moves import Move
from tests.simulation.harness.disks import EngineDisk
from tests.simulation.harness.request_path import ServingNode
from tests.simulation.scenarios.homes import KEYS, HomeScenario
from tests.support.sampling import seed_range, sized

pytestmark = pytest.mark.slow


class Drained(HomeScenario):
    """Region r0 has the clients, and r1 is its stand-in."""

    buckets = ()

    def __init__(self, sizes=(1, 1, 1), seed=0):
        self.sizes = (sizes,)
        super().__init__(seed, EngineDisk)
        self.late_seconds = 0.02
        self.begin()

    def drain(self, to, *, force=False, at=-1):
        self.administer(self.nodes[at], "moves", lambda regions: regions.drain_switch.drain("r0", to, force=force))

    def serve(self, seconds):
        for _ in range(int(seconds / 0.05)):
            self.request(self.random.choice(self.regions["r0"]))
            self.wait(0.05)

    @property
    def stand_in(self):
        return self.nodes[0].path.regions.homes.table.drained().get("r0")


@pytest.fixture
def cluster():
    cluster = Drained()
    cluster.drain("r1")
    cluster.wait(1)
    return cluster


@pytest.mark.parametrize("seed", seed_range(sized(1, 2)))
@pytest.mark.parametrize("sizes", sized([(1, 1, 1)], [(1, 1, 1), (3, 1, 1), (3, 3, 1), (4, 1, 1), (1, 4, 1)]))
def test_a_region_has_one_writer_throughout(monkeypatch, sizes, seed):
    # Or else the scripts among its writes would run at their home.
    monkeypatch.setattr(ServingNode, "options", {"ordering": "local"})
    cluster = Drained(sizes, seed)
    cluster.serve(0.3)
    for to in ("r1", None, "r1", "r2", None):
        cluster.drain(to)
        while cluster.stand_in != to and cluster.world.now < 60:
            cluster.serve(0.1)
        cluster.serve(0.2)
        cluster.wait(1.5)
        assert cluster.stand_in == to
    cluster.settle()
    cluster.check()
    assert all(each.position for each in cluster.appends)


@pytest.mark.parametrize("first", sized([2], range(3)))
def test_a_pipeline_does_not_bypass_a_leader_that_has_not_heard_of_the_drain(monkeypatch, first):
    # Scripts would run at their home, which only a complete drain moves to the stand-in.
    monkeypatch.setattr(ServingNode, "options", {"ordering": "local"})
    cluster = Drained((3, 1))
    node = cluster.nodes[first]
    homes = node.path.regions.homes
    homes.table.learn([Move(b"", take_timestamp(node.store.database), 1, "r1", {}, "r0")])
    node.path.run(homes.refresh)
    cluster.serve(2)
    cluster.settle()
    cluster.check()
    assert cluster.world.counts["pipelined writes"]


def test_a_region_is_restored_without_its_lost_stand_in(cluster):
    cluster.serve(0.3)
    cluster.wait(1)
    cluster.nodes[1].crash()
    for to, stand_in in (("r2", "r1"), (None, None)):
        cluster.drain(to)
        cluster.wait(WAIT_SECONDS + 1)
        assert cluster.stand_in == stand_in
    before = len(cluster.appends)
    cluster.serve(0.3)
    cluster.wait(1)
    # Scripts wait for the failover of their home.
    answered = [(each.key, each.position) for each in cluster.appends if each.position]
    assert before < len(answered) == len({*answered})


def test_a_restore_waits_for_a_reply_that_the_lost_stand_in_may_still_send(cluster):
    cluster.serve(0.3)
    cluster.wait(1)
    cluster.nodes[1].crash()
    cluster.nodes[0].path.routing.forwarder.in_flight["r1"] += 1
    cluster.drain(None)
    cluster.wait(2 * WAIT_SECONDS)
    assert cluster.stand_in == "r1"


@pytest.mark.parametrize(
    ("writes", "force", "stand_in"), [(True, False, "r1"), (True, True, None), (False, False, None)]
)
def test_a_lagging_region_needs_force_if_it_has_forwarded_writes(cluster, writes, force, stand_in):
    cluster.serve(0.3 * writes)
    cluster.nodes[0].path.regions.homes.table.lacks_cut = lambda move: bool(move.cut)
    cluster.drain(None, force=force, at=1)
    cluster.serve(0.5 * writes)
    cluster.wait(WAIT_SECONDS + 1)
    assert cluster.stand_in == stand_in
    assert all(each.position for each in cluster.appends)
    assert cluster.ask(cluster.nodes[0], b"INCR", b"count", seconds=1) == 1


def test_a_failed_restore_does_not_undo_a_later_one(cluster):
    cluster.serve(0.3)
    table = cluster.nodes[0].path.regions.homes.table
    table.lacks_cut = lambda move: bool(move.cut) and move.by == cluster.nodes[-1].store.database.store_id
    cluster.drain(None)
    cluster.wait(1)
    cluster.drain(None, at=1)
    cluster.wait(WAIT_SECONDS + 1)
    assert (cluster.stand_in, cluster.world.counts["moves"]) == (None, 2)


def test_forwarding_resumes_after_a_crash_of_the_initiator(cluster):
    cluster.serve(0.3)
    cluster.wait(1)
    forwarder = cluster.nodes[0].path.routing.forwarder
    forwarder.pause_stand_in = Mock(wraps=forwarder.pause_stand_in)
    cluster.drain(None)
    while not forwarder.pause_stand_in.called and cluster.world.now < 60:
        cluster.wait(0.005)
    cluster.nodes[-1].crash()
    began = cluster.world.now
    assert cluster.ask(cluster.nodes[0], b"RPUSH", KEYS[0], b"last")
    assert (cluster.stand_in, cluster.world.now - began) == ("r1", pytest.approx(PAUSE_SECONDS, abs=1))

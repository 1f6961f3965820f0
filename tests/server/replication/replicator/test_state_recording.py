"""A region takes another region's resync once, and none of its replicas needs one. Real stores in virtual time."""

from __future__ import annotations

import itertools
import random

import pytest

from everwrite.api.database import open_database
from everwrite.replica.repair.exchange import join_in_steps
from everwrite.server.common.placement.ring import PARTITIONS_MIN, RingNode, initial_ring
from everwrite.server.replication.protocol.ring.membership import RingSetup
from everwrite.server.replication.protocol.settings import ReplicationSettings
from everwrite.server.replication.replicator.replication import Replicator
from everwrite.server.replication.replicator.state_recording import TURN_SECONDS
from tests.support.compiled import patch_compiled
from tests.support.native import MemoryFiles
from tests.support.replication import Network, Node, RingMemory
from tests.support.sampling import seeds
from tests.support.small_parts import use_small_parts

pytestmark = pytest.mark.slow

KEYS = 400


@pytest.fixture(autouse=True)
def small(monkeypatch):
    use_small_parts(monkeypatch, 500)
    patch_compiled(monkeypatch, "everwrite.replica.sending.resync.RESYNC_BATCH_BYTES", 500)


class StoreNode(Node):
    def make_store(self, store_id):
        self.files, self.version = MemoryFiles(), RingMemory()
        return self.open(store_id)

    def open(self, store_id):
        self.db = open_database("/data", files=self.files, background=False, store_id=store_id, now_ms=self.clock_ms())
        join_in_steps(self.db)
        return self.db

    def call(self, name, *arguments):
        if self.up:
            self.db.set_time(self.clock_ms())
            super().call(name, *arguments)

    def restart(self):
        self.db.close()
        self.store = self.open(self.db.store_id)
        self.boot()

    def write(self, key, value):
        self.db.set_time(self.clock_ms())
        self.db[key] = value
        self.call("local_write")

    def is_resyncing(self):
        return any(peer.receiver is not None and peer.receiver.resyncing for peer in self.replicator.peers)

    def resyncs_sent(self, region):
        return sum(f"{region}/" in each.message and "gets a full resync" in each.message for each in self.logs)


class Regions(Network):
    """Regions a, b and so on with three nodes each, after a partition of b that has outlasted the others' logs."""

    def __init__(self, regions="ab", window_bytes=2000, **options):
        super().__init__(settings=ReplicationSettings(window_bytes=window_bytes), **options)
        names = [f"{region}{number}" for region in regions for number in range(3)]
        self.region_of = {name: name[0] for name in names}
        self.ring_setup = self.setup
        for one, other in itertools.combinations(names, 2):
            self.heal(one, other, 0.001 if one[0] == other[0] else 0.02)
        self.all = [
            StoreNode(self, name, number, [other for other in names if other != name], "test", name[0])
            for number, name in enumerate(names, 1)
        ]
        self.nodes = {node.name: node for node in self.all}
        self.run(3.0)
        self.b = [node for node in self.all if node.name[0] == "b"]
        self.others = [node for node in self.all if node not in self.b]
        self.join_b(None)
        for number in range(KEYS):
            self.others[number % len(self.others)].write(b"key %03d" % number, b"%d" % number)
        self.all[0].db.set(b"large").add(*[b"member %05d" % number for number in range(200)])
        self.all[0].call("local_write")
        self.run(7.0)
        for node in self.others:
            node.db.maintenance.reclaim_space(truncate_log=True)

    def setup(self, node):
        region = node.identity.region
        ring = initial_ring(region, [RingNode(f"{region}{number}-0") for number in range(3)], PARTITIONS_MIN, 3)
        return RingSetup(ring, PARTITIONS_MIN, database=node.db, version=node.version)

    def join_b(self, delay):
        for near, far in itertools.product(self.b, self.others):
            self.delays[frozenset((near.name, far.name))] = delay

    def return_until(self, keys):
        self.join_b(0.02)
        self.run_until(lambda: any(len(node.db) >= keys for node in self.b), seconds=30.0)

    def converge(self):
        """Every node has every key, and all the logs up to now."""
        up = [node for node in self.all if node.up]
        ends = {node.db.origin: node.db.last_timestamp for node in up}
        self.run_until(
            lambda: all(n.db.applied.get(origin, 0) >= end for n in up for origin, end in ends.items()), seconds=60.0
        )
        self.run(1.0)
        assert len({node.db.digest() for node in up}) == 1
        assert len(up[0].db) >= KEYS
        assert len(up[0].db.set(b"large")) == 200

    def local_resyncs(self):
        return sum(node.resyncs_sent("b") for node in self.b)

    def recorder(self):
        return max(self.b, key=lambda node: node.db.statistics()["local_changes"])


@pytest.mark.parametrize("regions", ["ab", "abc"])
def test_the_replicas_replay_one_resync_between_local_writes(regions):
    cluster = Regions(regions)
    cluster.return_until(KEYS // 2)
    assert sum(node.resyncs_sent("b") for node in cluster.others) > 1
    for writer in cluster.b:
        writer.write(key := b"at " + writer.name.encode(), b"1")
        assert cluster.run_until(lambda key=key: all(key in node.db for node in cluster.b)) < 0.02
    assert len(cluster.b[0].db) < KEYS, "the resync is still under way"
    assert all(node.is_resyncing() for node in cluster.b)
    cluster.converge()
    assert cluster.local_resyncs() == 0
    cluster.run(TURN_SECONDS + 1)
    assert not any(node.is_resyncing() for node in cluster.b)
    assert all(node.db.user_changes < 1.5 * KEYS for node in cluster.b), "the other resyncs have waited"


def test_a_resync_without_the_turn_sends_far_less_than_its_window(monkeypatch):
    patch_compiled(monkeypatch, "everwrite.server.replication.protocol.sender.FIRST_RESYNC_WINDOW_BYTES", 100)
    cluster = Regions(window_bytes=1 << 20)
    cluster.return_until(KEYS)
    cluster.converge()
    assert sum(node.resyncs_sent("b") for node in cluster.others) > 1
    assert max(node.db.user_changes for node in cluster.b) < 1.5 * KEYS


def test_without_records_the_gateway_resyncs_its_replicas(monkeypatch):
    monkeypatch.setattr(Replicator, "_can_record", lambda _self: False)
    cluster = Regions()
    cluster.return_until(KEYS // 2)
    cluster.converge()
    assert cluster.local_resyncs() > 0


@pytest.mark.parametrize("seed", seeds(200, 2))
def test_a_restart_of_any_node_amid_the_resync_needs_no_resync_within_the_region(seed):
    rng = random.Random(seed)
    cluster = Regions(seed=seed, fragment=True)
    cluster.return_until(rng.randrange(1, KEYS - 50))
    victim = cluster.recorder() if seed % 2 else rng.choice(cluster.b)
    victim.halt()
    cluster.run(rng.choice((0.1, 1.0, 20.0)))
    victim.restart()
    cluster.converge()
    assert cluster.local_resyncs() == 0


def test_the_resync_from_a_node_that_was_replaced_during_the_outage_is_replayed_too():
    cluster = Regions()
    for number, node in enumerate(cluster.others, 20):
        node.halt()
        node.store = node.make_store(number)
        node.boot()
        cluster.run(10.0)
    for node in cluster.others:
        node.write(node.name.encode(), b"1")
        node.db.maintenance.reclaim_space(truncate_log=True)
    cluster.return_until(KEYS // 2)
    cluster.converge()
    assert cluster.local_resyncs() == 0

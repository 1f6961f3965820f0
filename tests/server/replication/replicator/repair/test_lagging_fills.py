"""A new replica is filled while another region's log, which has transactions, reaches it late."""

import pytest

from everwrite.server.common.placement.plan import Change
from everwrite.server.common.placement.ring import RingNode, initial_ring
from everwrite.server.replication.protocol.ring.membership import RingSetup
from tests.support.bootstrap import PARTITIONS, FillingNetwork, StoreNode

DELAY_SECONDS = 0.12
KEYS = [b"account-%d" % number for number in range(40)]


class WithFarRegion(FillingNetwork):
    def join(self, name, also=()):
        self.region_of["eu"] = "eu"
        self.heal("eu", name, 0.001)
        return super().join(name, ["eu"])

    def _setup(self, node):
        if node.name != "eu":
            return super()._setup(node)
        ring = initial_ring("eu", [RingNode("eu-0")], PARTITIONS, 1)
        return RingSetup(ring, PARTITIONS, node.ring_memory, node.votes, node.store)


@pytest.mark.slow
def test_the_copy_goes_ahead_of_the_log_and_the_partitions_wait_for_it():
    network, timestamps = WithFarRegion(4, 3), []
    joined = network.join("us-e")
    network.heal("eu", "us-e", DELAY_SECONDS)
    far = network.nodes["eu"] = StoreNode(network, "eu", 9, [*network.nodes], "test", "eu")

    def transact():
        value = b"%d" % len(timestamps)
        with far.store.batch() as batch:
            for key in KEYS:
                batch.put(key, value)
        timestamps.append(far.store.last_timestamp)
        far.call("local_write")

    network.run(6.0)
    network.every(0.1, transact)
    network.run(1.0)
    network.change(Change(add=(RingNode("us-e-0", "us-e:1"),)))
    network.run_until(joined.keys)
    network.run(0.02)
    copied = timestamps[max(map(int, joined.keys().values()))]
    assert joined.store.applied[far.store.origin] < copied
    assert [each["waits_for"] for each in joined.replicator.filling.fills()] == [["eu/eu-0"]] * joined.figures()["held"]
    network.run_until(lambda: joined.figures()["filled"])
    assert joined.store.applied[far.store.origin] >= copied
    assert joined.replicator.statistics()["dependency_waivers"] == 0
    network.run_until(lambda: joined.ring.target is None)

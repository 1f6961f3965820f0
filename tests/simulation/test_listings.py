"""Listings of a region that has a key ahead of the log of a sharded region's node."""

from functools import partial
from itertools import count
from types import SimpleNamespace

import pytest

from everwrite.server.common.placement.ring import PARTITIONS_MIN
from everwrite.server.requests.scatter.fresh_listings import PARTIAL
from everwrite.server.runtime.subsystems.causality import Causality
from everwrite.server.runtime.subsystems.scattering import Scattering
from tests.simulation.harness.cluster import ClusterNode, ClusterPath, ClusterScenario
from tests.simulation.harness.disks import EngineDisk

pytestmark = pytest.mark.soak


class ListingPath(ClusterPath):
    def __init__(self, node):
        super().__init__(node)
        core, messaging, copies = self._core, self._messaging, node.replicator.partial_copies
        messaging.pubsub.crossing_watchers = []
        with self._entered():
            sessions, regions = self._intake.sessions, lambda: copies.regions(node.steady)
            reads = Causality(core, self, messaging, self.routing, sessions, regions).whole_reads
            self.listings = Scattering(core, self, messaging, self.routing, self.multi_node, bool, reads).listings
            self._loop.start_soon(reads.run)
        # The simulator runs the replicator outside of this node's trio run.
        copies.watchers[:] = [lambda positions: node.world.after(0.0, self.run, partial(reads.begin, positions))]

    def _assemble_regions(self, core, messaging):
        self._core, self._messaging = core, messaging
        return super()._assemble_regions(core, messaging)


class ListingNode(ClusterNode):
    def begin(self):
        self.path = ListingPath(self)
        self.world.after(0.0, self.path.run)


class Sharded(ClusterScenario):
    """The node `reader` has one of the two keys of the last transaction of `author`, and lacks its log."""

    sizes = ((4, 1),)

    def __init__(self, fault):
        super().__init__(1, EngineDisk)
        self.late_seconds = 0.002
        self.begin()
        self.wait(4)
        [self.reader] = self.regions["r1"]
        self.author = next(node for node in self.regions["r0"] if node.leaders.leading)
        placement, bits = self.author.store.database.placement, PARTITIONS_MIN.bit_length() - 1
        names = (b"key %d" % number for number in count())
        led = (key for key in names if self.author.leaders.leading >> placement.partition_of(key, bits) & 1)
        first = next(led)
        second = next(key for key in led if placement.partition_of(key, bits) == placement.partition_of(first, bits))
        self.keys = first, second
        self.network.cut(self.author, self.reader)
        assert self.ask(self.author, b"MSET", first, b"1", second, b"1") == b"OK"
        if fault == "killed":
            self.author.crash()
        self.wait(6)
        near = next(node for node in self.regions["r0"] if node is not self.author and first in node.store.database)
        source, target = near.store.database, self.reader.store.database
        # As after a quorum read or a comparison whose wait for the log was given up.
        states = source.answer(target.question([first]))
        self.reader.replicator.partial_copies.note_ahead(self.reader.steady, source.transaction_positions(states))
        target.join_states(states)

    def make_node(self, disk):
        node = ListingNode(self, disk, self._region_of[disk.number - 1])
        self.regions[node.identity.region].append(node)
        return node

    def scan(self):
        path, found = self.reader.path, SimpleNamespace(replies=None)

        async def scan():
            found.replies = await path.listings.gather(
                lambda _: [b"SCAN", b"0"], 1.0, at_leaders=True, database=0, is_patient=bool
            )

        path.start_soon(scan)
        while found.replies is None:
            self.wait(0.1)
        [reply] = found.replies
        return reply if reply.startswith(b"-") else [key for key in self.keys if key in reply]


@pytest.mark.parametrize("fault", ["cut off", "killed"])
def test_a_listing_does_not_outwait_a_node_whose_log_nobody_can_relay(fault):
    cluster = Sharded(fault)
    cluster.wait(0.1)
    assert cluster.scan() == PARTIAL
    cluster.wait(3)
    assert cluster.scan() == [cluster.keys[0]]
    cluster.settle()
    assert cluster.scan() == [*cluster.keys]

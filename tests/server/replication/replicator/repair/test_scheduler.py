"""The size of reconciliation jobs, and the progress that they report."""

from itertools import groupby

import pytest

from everwrite.server.common.placement.plan import Change
from everwrite.server.common.placement.ring import RingNode
from everwrite.server.common.placement.view import ring_shown
from everwrite.server.replication.replicator.repair.scheduler import partitions_per_job
from tests.support import bootstrap
from tests.support.doubles.fake_node import FakeNode


@pytest.mark.parametrize(
    ("mebibytes", "filled", "partitions"),
    [(0, 0, 16), (0, 256, 64), (127, 256, 64), (128, 256, 16), (4, 16, 64), (64, 16, 16), (1 << 20, 256, 16)],
)
@pytest.mark.parametrize("place", ["memtable_bytes", "frozen_bytes", "table_bytes"])
def test_only_partitions_known_to_be_small_get_larger_jobs(place, mebibytes, filled, partitions):
    statistics = {"memtable_bytes": 0, "frozen_bytes": 0, "table_bytes": 0, place: mebibytes << 20}
    assert partitions_per_job(statistics, filled) == partitions


def test_a_small_region_grows_in_few_jobs_and_reports_each(monkeypatch):
    monkeypatch.setattr(bootstrap, "PARTITIONS", 256)
    monkeypatch.setattr(bootstrap, "BITS", 8)
    network = bootstrap.FillingNetwork(1, 3)
    written = network.write(200, b"key")
    network.join("us-b")
    network.heal("us-a", "us-b", 0.05)
    network.run(1.0)
    network.change(Change(add=(RingNode("us-b-0", "us-b:1"),)))
    membership, leaders, left = network.nodes["us-a"].replicator.membership, FakeNode().ring.leadership(), []

    def observe():
        if change := ring_shown(membership.ring, membership.states, (), leaders)["change"]:
            left.append(change["replicas_left"])

    network.every(0.1, observe)
    network.settle()
    network.check(written)
    assert [count for count, _ in groupby(left) if count] == [256, 240, 176, 112, 48]

"""The checks of the combination test's operation `partition`, on two regions without other load."""

import sys
from contextlib import closing

import pytest

from tests.combination import partitions
from tests.combination.cluster import FIRST_REGION, Cluster
from tests.combination.network import Network

pytestmark = pytest.mark.soak


@pytest.fixture(scope="module", params=[1, 3])
def cluster(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp("partitions")
    with closing(Network()) as network, closing(Cluster(folder, sys.executable, network, [], {})) as cluster:
        cluster.add(FIRST_REGION, 1)
        cluster.add("r1", request.param)
        cluster.start(cluster.nodes)
        cluster.wait_ready()
        yield cluster


def test_a_flush_in_a_transaction_deletes_no_keys_of_another_home(cluster):
    assert partitions.flush_beside_a_home(cluster, "r1") == (True, 1)
    cluster.command(FIRST_REGION, 0, "SET", "key", 1)
    cluster.move_home("empty:", "r1")
    assert cluster.command(FIRST_REGION, 0, "EVAL", "return redis.call('flushdb')", 0) == b"OK"


def test_the_feed_takes_back_a_change_that_the_next_region_lacks(cluster):
    assert partitions.feed_without_a_change(cluster, "r1") == "snapshot_begin"


def test_reads_of_several_keys_show_whole_transactions_in_a_resync(cluster):
    assert partitions.totals_in_a_resync(cluster, "r1") == {200}
    assert any("resync" in node.background.output() for node in cluster.nodes)

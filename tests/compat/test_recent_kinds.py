"""A type that the previous release cannot read is refused until the upgrade is finalized, and then replicates."""

import sys
from functools import partial

import pytest
import redis

from tests.compat.clusters import check_replication, finalize, start_on, stop, two_regions
from tests.compat.releases import PREVIOUS_RELEASE, build_release
from tests.support import eventually

pytestmark = [pytest.mark.soak, pytest.mark.xdist_group("cluster")]


def ask(node, *words):
    with node.client() as client:
        return client.execute_command(*words)


def test_bloom_filters_wait_for_the_cluster_version(tmp_path):
    with two_regions(tmp_path, str(build_release(PREVIOUS_RELEASE)), 1, 1) as (home, away):
        nodes = home.nodes + away.nodes
        for node in nodes:
            stop(node)
            start_on(sys.executable, [node])
            check_replication(nodes, node.name)
            with pytest.raises(redis.ResponseError, match="upgrade finalize"):
                ask(node, "BF.ADD", "filter", "early")
        finalize(nodes)

        # Each region creates the filter while the other is down.
        added = {node.name: [f"{node.name}:{number}" for number in range(2000)] for node in nodes}
        stop(nodes[1])
        ask(nodes[0], "BF.INSERT", "filter", "CAPACITY", 10**8, "ITEMS", *added[nodes[0].name])
        stop(nodes[0])
        start_on(sys.executable, nodes[1:])
        ask(nodes[1], "BF.MADD", "filter", *added[nodes[1].name])
        start_on(sys.executable, nodes[:1])

        def has_all(node):
            return all(all(ask(node, "BF.MEXISTS", "filter", *items)) for items in added.values())

        for node in nodes:
            eventually(partial(has_all, node), what=f"{node.name} has the items of both regions")
            assert ask(node, "BF.CARD", "filter") == pytest.approx(4000, rel=0.01)

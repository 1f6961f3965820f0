"""With default settings, data nodes beyond the replicas leave a region whole until an operator spreads it."""

import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from tests.combination.cluster import Cluster
from tests.combination.connection import Connection
from tests.combination.findings import until
from tests.combination.network import Network

pytestmark = pytest.mark.soak

KEYS = [f"price:{number}" for number in range(20)]
SCRIPT = "return redis.call('exists', unpack(KEYS))"


def spares(cluster):
    ring = cluster.get(cluster.first_up("r0"), "/v1/ring")
    return ring["sharded"], [node["name"] for node in ring["nodes"] if node.get("spare")]


def check_whole(cluster):
    def write():
        with Connection(cluster.up("r0")[-1]) as connection:
            for version in range(200):
                connection.call("MSET", *(word for key in KEYS for word in (key, version)))

    with ThreadPoolExecutor() as pool, Connection(cluster.up("r0")[1]) as connection:
        writer = pool.submit(write)
        while not writer.done():
            assert len({*connection.call("MGET", *KEYS)}) == 1
    writer.result()
    for node in cluster.nodes:
        with Connection(node) as connection:
            until(lambda connection=connection: connection.call("EVAL", SCRIPT, len(KEYS), *KEYS) == 20, "scripts run")


def test_further_nodes_are_spares_until_the_region_is_spread(tmp_path):
    with closing(Network()) as network, closing(Cluster(tmp_path, sys.executable, network, [], {})) as cluster:

        def add(region, count, *options):
            return cluster.add(region, count, "--spread=false", "--partitions=16", *options)

        cluster.start([*add("r0", 4), *add("r1", 1), *add("r2", 1)])
        cluster.wait_ready()
        assert spares(cluster) == (False, ["r0-3"])
        check_whole(cluster)
        cluster.must("status", "--wait=60s", at=cluster.up("r0")[3])

        cluster.start(add("r0", 1, "--join=true", "--auto-join=true"))
        until(lambda: spares(cluster) == (False, ["r0-3", "r0-4"]), "the fifth node joins")
        first, second = cluster.up("r0")[:2]
        assert "Spares store nothing" in cluster.must("ring", "apply", "--remove=r0-0", "--wait", at=second)
        cluster.stop([first])
        cluster.remove([first])
        assert spares(cluster) == (False, ["r0-4"])
        check_whole(cluster)

        plan = cluster.must("ring", "plan", "--spread", at="r0")
        assert ("EVAL" in plan, "will be atomic only" in plan) == (True, True)
        cluster.must("ring", "apply", "--spread", "--wait", at="r0")
        assert spares(cluster) == (True, [])
        assert cluster.command("r0", 0, "MGET", *KEYS) == [b"199"] * len(KEYS)


@pytest.mark.parametrize("spread", [True, False])
def test_a_region_keeps_its_layout_without_the_setting_also_at_an_emptied_node(tmp_path, spread):
    with closing(Network()) as network, closing(Cluster(tmp_path, sys.executable, network, [], {})) as cluster:
        nodes = cluster.add("r0", 4, "--partitions=16")
        for node in nodes:
            node.spreads = spread
        cluster.start(nodes)
        cluster.command("r0", 0, "MSET", *(word for key in KEYS for word in (key, 1)))
        cluster.stop(nodes)
        (nodes[0].folder / "data").rename(tmp_path / "lost")
        for node in nodes:
            node.spreads = False
        cluster.start(nodes)
        cluster.wait_ready()
        assert spares(cluster) == (spread, [] if spread else ["r0-3"])
        assert cluster.command("r0", 0, "EXISTS", *KEYS) == len(KEYS)

"""A region returns while the health agents run: its backlog crosses once, and both regions recover."""

from __future__ import annotations

import itertools

import pytest

from everwrite.server.control.region_health.health import State
from tests.simulation.scenarios.growth import CountingNode, settled
from tests.support.sampling import seeds

KEYS, VALUE_BYTES, BYTES_PER_SECOND = 300, 20_000, 200_000


def leaders(nodes: list[CountingNode]) -> list[CountingNode]:
    return [node for node in nodes if node.awake and node.replicator.leases.shown.leading]


@pytest.mark.soak
@pytest.mark.parametrize("resync", [False, True])
@pytest.mark.parametrize("seed", [5, *seeds(5, 1)])  # 5 is a regression case
def test_anti_entropy_does_not_resend_the_backlog_when_the_leader_is_killed(seed: int, resync: bool) -> None:
    with settled(2, 3, seed=seed) as cluster:
        world, network, (staying, returning) = cluster.world, cluster.network, cluster.regions

        def keep_writing() -> None:
            for leader in leaders(cluster.nodes):
                leader.write(leader.name.encode())
            world.after(0.25, keep_writing)

        keep_writing()
        pairs = list(itertools.product(staying, returning))
        for pair in pairs:
            network.cut(*pair)
            for connection in network.between(*pair):
                connection.break_off()
        [writer] = leaders(staying)
        for number in range(KEYS):
            now = writer.enter()
            writer.replica[b"%d" % number] = world.random.randbytes(VALUE_BYTES)
            writer.perform(writer.replicator.local_write(now))
            cluster.run(0.1)
        for node in staying if resync else ():
            node.replica.compact(keep_log=False)
        for pair in pairs:
            network.heal(*pair)
            network.limit(pair, BYTES_PER_SECOND)
        cluster.run(world.random.uniform(2, 10))
        [victim] = leaders(returning)
        victim.crash()
        cluster.run(world.random.uniform(1, 8))
        victim.start()
        cluster.seconds_until(lambda: all(len(node.replica) > KEYS for node in returning))
        cluster.seconds_until(lambda: cluster.states(0) == cluster.states(1) == {State.HEALTHY})
        # Within the returning region, comparisons also send what is in flight between neighbours.
        resent = sum(node.replicator.statistics()["reconciliation_bytes"] for node in staying)
        assert resent < KEYS * VALUE_BYTES / 30

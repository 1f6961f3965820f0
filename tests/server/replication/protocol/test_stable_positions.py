"""Which positions a filled node has without their logs."""

from __future__ import annotations

import pytest

from everwrite.crdt.clock import covers
from everwrite.server.replication.protocol.settings import ReplicationSettings
from everwrite.server.replication.protocol.stable_positions import fill_horizon_name, lack_of_writes, stable_positions
from tests.support.bootstrap import FillingNetwork


@pytest.mark.parametrize("loses_both_replicas", [False, True])
def test_refills_replace_a_log_only_if_every_partition_had_a_verified_source(loses_both_replicas) -> None:
    network = FillingNetwork(6, 2, settings=ReplicationSettings(collection_interval=0.5))

    def partners_of(node):
        held = node.replicator.membership.holdings()
        return [each for each in network.alive() if each is not node and held & each.replicator.membership.holdings()]

    node = next(each for each in network.alive() if 1 < len(partners_of(each)) < 5)
    partner, *_ = partners = partners_of(node)
    author = next(each for each in network.alive() if each not in (node, *partners))
    network.write(30, b"key")
    written = {author.store.origin: author.store.last_timestamp}
    network.run_until(lambda: covers(partners[-1].store.horizon, written))
    network.run(1.0)
    author.halt()  # its log is out of reach, and the surveys stay pending
    for number, each in enumerate([node, partner][: 1 + loses_both_replicas]):
        each.halt()
        each.store = each.make_store(10 + number)
        each.boot()
    network.run_until(lambda: node.figures()["filled"] == node.figures()["held"])
    for _ in range(2):
        assert node.store.system_get(fill_horizon_name(node.store.store_id))
        assert covers(stable_positions(node.store), written)
        assert not covers(node.store.applied, written)
        assert (lack_of_writes(node.store, written) is not None) == loses_both_replicas
        node.restart(crash=False)

"""Fills from replicas whose key states have late writes."""

from __future__ import annotations

import pytest

from everwrite.crdt.digest import partition_of
from everwrite.crdt.need import Guard
from everwrite.replica.fences import Fences
from tests.support.bootstrap import BITS, FillingNetwork


@pytest.mark.parametrize("factor", [2, 3])
def test_a_fill_waits_for_a_refused_state_unless_a_quorum_needs_the_node(factor) -> None:
    network, partition = FillingNetwork(4, factor), partition_of(b"key", BITS)
    author, node, *_ = (each for each in network.alive() if partition in each.replicator.membership.filled)
    author.set(b"key", b"late")
    network.run(1.0)
    node.halt()
    node.store = node.make_store(9)
    fences = Fences(node.store)
    fences.configure({b"key": [Guard((b"key", 1), author.store_id, {}, b"ended", author.store.last_timestamp, True)]})
    node.boot()
    network.run(5.0)
    fences.configure({})
    assert (partition in node.replicator.membership.filled) == (factor == 2)
    if factor == 3:
        network.settle()
        assert b"key" in node.store

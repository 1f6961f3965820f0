"""A survey brings the system entries of the retired stores whose positions it claims."""

from __future__ import annotations

from dataclasses import replace

import pytest

from everwrite.crdt.clock import covers
from everwrite.reconcile import STATES_BYTES
from everwrite.server.replication.protocol.features import Feature
from everwrite.server.replication.protocol.settings import ReplicationSettings
from tests.support.bootstrap import FillingNetwork
from tests.support.replication import RingMemory


class NetworkWithFeatures(FillingNetwork):
    def _setup(self, node):
        return replace(super()._setup(node), features=RingMemory())


@pytest.mark.parametrize(("factor", "is_upgraded"), [(1, True), (2, True), (2, False)])
def test_a_node_that_was_down_gets_the_system_entries_of_a_replaced_disk(factor, is_upgraded) -> None:
    network = NetworkWithFeatures(3, factor, settings=ReplicationSettings(leaving_patience=1.0))
    author, witness, absent = network.alive()
    network.run(1.0)
    absent.halt()
    entries = {b"example/a": b"user", b"example/b": bytes(2 * STATES_BYTES), b"example/c": b""}
    for name, value in entries.items():
        author.store.system_set(name, value)
    author.call("local_write")
    written = {author.store.origin: author.store.last_timestamp}
    network.run_until(lambda: covers(witness.store.applied, written))
    author.halt()
    if not is_upgraded:
        witness.replicator.features.own &= ~int(Feature.SYSTEM_ENTRIES)
    author.store = author.make_store(9)
    author.boot()
    absent.restart(crash=False)
    told = []
    absent.replicator.filling.watch_entries(lambda: told.append(dict(absent.store.system_items(b"example/"))))
    for node in (absent, author):
        network.run_until(lambda node=node: covers(node.store.applied, written))
        assert dict(node.store.system_items(b"example/")) == (entries if is_upgraded else {})
    assert (entries in told) == is_upgraded

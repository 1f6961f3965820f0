"""Regions that were expelled, and whose nodes are replaced before or after: in virtual time, with real stores."""

from __future__ import annotations

from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest

from everwrite.errors import ExpelledError
from everwrite.server.common.placement.plan import Change
from everwrite.server.common.placement.ring import RingNode, initial_ring
from everwrite.server.control.rings.ring_host import LocalRegions
from everwrite.server.replication.protocol.identity.expulsions import (
    expel,
    expelled_stores,
    is_over,
    stores_of,
    stores_over,
)
from everwrite.server.replication.protocol.protocol import Identity
from everwrite.server.replication.protocol.reports import announce_origin
from everwrite.server.replication.protocol.ring.membership import RingSetup
from tests.server.replication.replicator.cleanup.test_garbage_collection import KEYS, delete_all, heads
from tests.support.bootstrap import PARTITIONS, FillingNetwork, StoreNode
from tests.support.stores import exchange, open_store


class TwoRegions(FillingNetwork):
    """Three nodes of us, each with everything, and one of eu."""

    def __init__(self) -> None:
        super().__init__(3, 3)
        far = initial_ring("eu", [RingNode("eu-a-0", "eu-a:1")], PARTITIONS, 1)
        near = self.ring_setup
        assert near is not None
        self.ring_setup = lambda node: (
            RingSetup(far, PARTITIONS, node.ring_memory, node.votes, node.store)
            if isinstance(node, StoreNode) and node.name == "eu-a"
            else near(node)
        )
        self.region_of["eu-a"] = "eu"
        self.eu = self.nodes["eu-a"] = StoreNode(self, "eu-a", 9, self.members, "test", "eu")
        self.run(10.0)

    def expel(self) -> None:
        """Have eu expel us, all of whose nodes are out of its reach."""
        expel(self.eu.store, "us", stores_of(self.eu.store, "us"))
        self.eu.call("local_write")
        self.run(1.0)

    def begin_anew(self, name: str, store_id: int) -> StoreNode:
        """Start a node of us with an empty folder."""
        others = [other for other in self.members if other != name]
        node = self.nodes[name] = StoreNode(self, name, store_id, [*others, "eu-a"], "test", "us")
        return node


@pytest.mark.slow
def test_a_node_that_was_replaced_in_an_expelled_region_is_expelled_too() -> None:
    network = TwoRegions()
    eu, old = network.eu, network.nodes["us-a"]
    old.set(b"deleted", b"value")
    network.run(5.0)
    assert eu.store[b"deleted"] == b"value"
    for name in ("us-a", "us-b", "us-c", "us-d"):
        network.cut("eu-a", name)
    network.run(10.0)
    network.expel()
    del eu.store[b"deleted"]
    eu.call("local_write")
    network.run(25.0)
    assert heads(eu) == 0, "nobody else is waited for"

    # Cut off, the others go on, and one of them is replaced by a node of which nobody in eu has heard.
    network.nodes["us-b"].halt()
    new = network.join("us-d")
    network.cut("eu-a", "us-d")
    network.change(Change(replace=(("us-b-0", RingNode("us-d-0", "us-d:1")),)))
    network.run(40.0)
    new.set(b"late", b"words")
    network.run(3.0)
    assert new.store[b"deleted"] == b"value"
    for name in ("us-a", "us-c", "us-d"):
        network.heal("eu-a", name)
    network.run(15.0)
    for name in ("us-a", "us-c", "us-d"):
        assert isinstance(network.nodes[name].failure, ExpelledError), name
    assert "was filled by that of us-" in str(new.failure)
    assert eu.keys() == {}


@pytest.mark.slow
def test_a_region_comes_back_though_one_of_its_nodes_is_another_one() -> None:
    network = TwoRegions()
    eu = network.eu
    eu.set(b"kept", b"value")
    for name in network.members:
        network.nodes[name].halt()
    network.run(5.0)
    network.expel()
    assert set(expelled_stores(eu.store)) == {1, 2, 3}
    for number, name in enumerate(("us-a", "us-c")):
        network.begin_anew(name, 20 + number)
    network.run(5.0)
    network.join("us-d")
    network.change(Change(replace=(("us-b-0", RingNode("us-d-0", "us-d:1")),)))
    network.run(20.0)
    there = [node for node in network.alive() if node.failure is None]
    assert [node.name for node in there] == ["us-a", "us-c", "eu-a", "us-d"]
    assert {node.store.get(b"kept") for node in there} == {b"value"}
    # Nobody waits for the node that is gone, here or elsewhere.
    delete_all(network, "eu-a", KEYS[:3])
    network.run(25.0)
    assert {heads(node) for node in there} == {1}


def test_a_node_that_goes_on_in_another_region_is_not_expelled_with_its_old_one() -> None:
    network = TwoRegions()
    eu, renamed = network.eu, network.nodes["us-a"]
    for name in network.members:
        network.nodes[name].halt()
    network.run(5.0)
    renamed.store.close()
    store = renamed.open_store()
    announce_origin(store, Identity("test", "asia", "us-a-0"))
    exchange(eu.store, store)
    assert stores_of(eu.store, "asia") == {1: "us-a-0"}
    transport: Any = SimpleNamespace(prove=None, local_write=lambda: eu.call("local_write"))
    others: Any = SimpleNamespace(start=None, status=None, drop_drain=str, drained=dict, shown=list, by_name=None)
    regions = LocalRegions(eu.store, eu.replicator, transport, others, others, others, lambda _change: "")
    assert regions.expel("us", force=True, dry_run=True) is None
    assert not expelled_stores(eu.store)
    assert regions.expel("us", force=True) is None
    assert set(expelled_stores(eu.store)) == {2, 3}
    network.run(5.0)
    assert eu.replicator.membership.left_out == {"us"}


@pytest.mark.parametrize("left", [True, False])
def test_of_a_replaced_node_nothing_more_comes(left: bool) -> None:
    """Whether another one has its name or its place."""
    here, gone, new = open_store(1), open_store(2), open_store(3)
    announce_origin(gone, Identity("test", "us", "us-a"))
    exchange(here, gone)
    rings = {"us": initial_ring("us", [RingNode("us-a")], PARTITIONS, 1)}
    assert not is_over(here, gone.origin, rings)
    assert not is_over(here, gone.origin, {})
    if left:
        rings = {"us": initial_ring("us", [RingNode("us-b")], PARTITIONS, 1)}
    else:
        exchange(here, new)
        announce_origin(new, Identity("test", "us", "us-a"))
        exchange(here, new)
        assert stores_of(here, "us") == {2: "us-a", 3: "us-a"}
        assert not is_over(here, new.origin, rings)
    assert is_over(here, gone.origin, rings)
    places = stores_of(here, "us")
    over = partial(stores_over, {store: ("us", node) for store, node in places.items()})
    assert over((), here.applied, rings) == {2}
    # One that is connected isn't over, whatever the log says.
    assert over((2,), here.applied, rings) == (set() if left else {3})

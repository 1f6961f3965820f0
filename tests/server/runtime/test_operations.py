"""Ring changes and pins in the list of long operations."""

from unittest.mock import Mock

import pytest

from everwrite.server.common.placement.plan import Change, advance, changed_nodes, retarget
from everwrite.server.common.placement.ring import Ring, RingNode, initial_ring
from everwrite.server.control.rings.former_nodes import former_nodes, record_change
from everwrite.server.control.rings.pinning import Pinning
from everwrite.server.control.rings.ring_keeper import RingKeeper
from tests.support.stores import open_store

NODES = tuple(RingNode(name, f"{name}:1") for name in "abcde")
RING = initial_ring("eu", NODES[:3], 16, 3)


def change(store, ring, **fields):
    record_change(store, ring, Change(**fields))
    return retarget(ring, changed_nodes(ring, Change(**fields)))


def listed(store, ring, heard="abcde"):
    host = Mock(ring=ring, states=lambda: ({}, {*heard}))
    return [*RingKeeper(store, Mock(), host, "a", list).operations()]


def step(ring):
    adopted = dict.fromkeys(ring.nodes, ring.epoch)
    return advance(ring, {name: ring.holdings(name) for name in ring.nodes}, adopted, 4)


def test_a_rebalance_waits_for_the_new_node():
    with open_store(1) as store:
        assert not listed(store, RING)
        for heard, doing in ("abcd", "copying partitions"), ("abc", "unreachable"):
            [each] = listed(store, change(store, RING, add=NODES[3:4]), heard)
            assert (each.id, each.waiting_for, each.final) == ("ring:eu", {"eu/d": doing}, None)
            assert each.done < each.total == 16


@pytest.mark.parametrize(
    "fields",
    [
        {"add": NODES[4:]},
        {"add": (*NODES[4:], RingNode("f", "f:1")), "regroup": True},
        {"remove": ("d",)},
        {"replace": (("d", NODES[4]),)},
        {"weights": (("a", 0.1),)},
    ],
)
def test_a_cancelled_ring_change_ends_as_the_ring_was(fields):
    with open_store(1) as store:
        ring = change(store, before := initial_ring("eu", NODES[:4], 16, 3), **fields)
        while ring.target is not None:
            back = Change(revert_to=former_nodes(store, ring))
            cancelled = Ring.decode(retarget(ring, changed_nodes(ring, back)).encode())
            while cancelled.target is not None:
                cancelled = step(cancelled)
            assert cancelled.nodes == before.nodes
            assert [{*each.current} for each in cancelled.assignments] == [
                {*each.current} for each in before.assignments
            ]
            ring = step(ring)
        with pytest.raises(ValueError, match="already ended"):
            changed_nodes(ring, back)


def test_a_ring_change_says_why_it_cannot_be_cancelled():
    with open_store(1) as store:
        assert "were not recorded" in listed(store, retarget(RING, NODES))[0].final
        ring = change(store, RING, replace=(("c", NODES[3]),))
        assert listed(store, ring, "abd")[0].final is None
        assert "return to c, which is unreachable" in listed(store, step(step(ring)), "abd")[0].final
        ring = change(store, ring, add=NODES[4:])
        assert [each.name for each in former_nodes(store, ring)] == [*"abc"]
        assert "already returning" in listed(store, change(store, ring, revert_to=former_nodes(store, ring)))[0].final
        ring = step(change(store, initial_ring("eu", NODES[:1], 16, 3), add=NODES[1:3]))
        assert listed(store, ring)[0].final == "1 data node would be left for the 3 replicas of each partition"


def test_pins_wait_for_the_nodes_that_have_not_confirmed():
    replicator = Mock(pins=Mock(awaited=lambda: ["eu/c"]), membership=Mock(rings=lambda: {"eu": RING}))
    [each] = Pinning(replicator, Mock(), Mock(topics={}), Mock()).operations()
    assert (each.done, each.total, [*each.waiting_for]) == (2, 3, ["eu/c"])

"""A region stays on one replica set until it is spread."""

import pytest

from everwrite.server.common.placement.plan import Change, changed_nodes, moves_in_lockstep, plan, retarget
from everwrite.server.common.placement.ring import Ring, RingNode, initial_ring
from everwrite.server.common.placement.spares import whole_ring


def ring_of(names):
    return initial_ring("eu", map(RingNode, names), 16)


def roles(nodes):
    return ["".join(node.name for node in nodes if node.spare == spare and node.roles) for spare in (False, True)]


def test_a_first_ring_stores_all_keys_on_three_racks():
    racks = [RingNode(name, rack=rack) for name, rack in zip("abcde", "xxyyz", strict=True)]
    ring = whole_ring(initial_ring("eu", [*racks, RingNode("f", roles=("api",))], 16))
    assert (ring.data_nodes(), ring.sharded) == (("a", "c", "e"), False)
    assert [name for name, node in ring.nodes.items() if node.spare] == ["b", "d"]
    assert Ring.decode(ring.encode()) == ring
    assert whole_ring(ring_of("abc")) is None


@pytest.mark.parametrize(
    ("ring", "change", "wanted"),
    [
        (ring_of("a"), {"add": "bcd"}, ["abc", "d"]),
        (ring_of("bcd"), {"add": "a"}, ["bcd", "a"]),
        (ring_of("abc"), {"add": "d", "remove": "a"}, ["bcd", ""]),
        (whole_ring(ring_of("abcde")), {"remove": "a"}, ["bcd", "e"]),
        (whole_ring(ring_of("abcde")), {"remove": "d", "add": "fg"}, ["abc", "efg"]),
        (whole_ring(ring_of("abcd")), {"remove": "a", "add": "e"}, ["bce", "d"]),
    ],
)
def test_a_change_keeps_a_region_whole(ring, change, wanted):
    added, removed = tuple(map(RingNode, change.get("add", ""))), tuple(change.get("remove", ""))
    nodes = changed_nodes(ring, change := Change(added, removed, spread=False))
    assert roles(nodes) == wanted
    assert moves_in_lockstep(ring, nodes)
    assert changed_nodes(retarget(ring, nodes), change) == nodes, "a retry changes nothing"


def test_a_spare_replaces_a_node_whose_slot_it_then_has():
    ring = whole_ring(ring_of("abcd"))
    nodes = changed_nodes(ring, Change(replace=(("a", RingNode("d")),), spread=False))
    assert (roles(nodes), nodes[-1].slot) == (["bcd", ""], "a")


def test_spreading_gives_the_spares_their_share():
    ring = whole_ring(ring_of("abcde"))
    nodes = changed_nodes(ring, Change(spread=True))
    assert nodes == tuple(ring_of("abcde").nodes.values())
    assert plan(ring, nodes).gained().keys() == {"d", "e"}


def test_a_sharded_region_stays_so():
    assert roles(changed_nodes(ring_of("abcd"), Change((RingNode("e"),), spread=False))) == ["abcde", ""]

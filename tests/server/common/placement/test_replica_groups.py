"""Replica groups: how they form, which partitions they get, and what a change moves."""

from collections import Counter
from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from everwrite.server.common.placement.plan import Change, changed_nodes, plan, retarget
from everwrite.server.common.placement.replica_groups import grouped_ring
from everwrite.server.common.placement.ring import Ring, RingNode, initial_ring
from everwrite.server.replication.leadership.replica_sets import ReplicaSets


def numbered(count, start=0):
    return tuple(RingNode(f"n{number:02}") for number in range(start, start + count))


def on_hosts(count):
    return [RingNode(f"{host}-{number}", rack=host) for host in "abc" for number in range(count)]


def new_ring(nodes, partitions=256):
    return grouped_ring(initial_ring("eu", nodes, partitions))


def after(ring, change):
    return initial_ring("eu", changed_nodes(ring, change), ring.partitions)


def shares(ring):
    return Counter(frozenset(each.current) for each in ring.assignments)


@pytest.mark.parametrize(("count", "sizes"), [(6, [128, 128]), (9, [85, 85, 86]), (12, [64] * 4)])
def test_groups_are_disjoint_and_even(count, sizes):
    ring = new_ring(numbered(count))
    assert sorted(shares(ring).values()) == sizes
    assert sorted(name for group in shares(ring) for name in group) == sorted(ring.nodes)
    assert Ring.decode(ring.encode()) == ring == new_ring(numbered(count)[::-1])


def test_nodes_that_are_left_over_enlarge_groups():
    ring = new_ring(numbered(8))
    assert Counter(node.group for node in ring.nodes.values()) == {1: 4, 2: 4}
    assert all(len({ring.nodes[name].group for name in replicas}) == 1 for replicas in shares(ring))
    assert all(80 < len(ring.holdings(name)) < 112 for name in ring.nodes)


@pytest.mark.parametrize(
    "nodes",
    [
        numbered(5),
        (*numbered(5), RingNode("large", weight=2.0)),
        (*numbered(5), RingNode("cache", roles=("api",))),
        [RingNode(f"n{number}", rack=rack) for number, rack in enumerate("aaaabc")],
    ],
    ids=["too few", "weights", "too few with data", "racks"],
)
def test_some_regions_do_not_suit_groups(nodes):
    assert new_ring(nodes) is None


def test_groups_on_the_same_hosts_are_led_by_different_ones():
    ring = new_ring(on_hosts(3))
    assert all({ring.nodes[name].rack for name in group} == set("abc") for group in shares(ring))
    assert sorted(ring.nodes[group.candidates[0]].rack for group in ReplicaSets(ring).groups) == ["a", "b", "c"]


def test_a_host_cannot_leave_if_replicas_would_share_another():
    ring = new_ring(on_hosts(2))
    with pytest.raises(ValueError, match="2 racks would be left for the 3 replicas"):
        retarget(ring, changed_nodes(ring, Change(remove=("c-0", "c-1"))))


def test_a_host_cannot_leave_a_ring_without_groups_either():
    ring = initial_ring("eu", [RingNode(name, rack=host) for host in "abc" for name in (host, f"{host}-2")], 16)
    with pytest.raises(ValueError, match="2 racks would be left for the 3 replicas"):
        retarget(ring, changed_nodes(ring, Change(remove=("c", "c-2"))))


def test_a_group_that_comes_or_goes_moves_only_its_share():
    six, nine = new_ring(numbered(6)), new_ring(numbered(9))
    added = plan(six, changed_nodes(six, Change(add=numbered(3, 6))))
    assert (added.gained(), added.replicas) == (dict.fromkeys(("n06", "n07", "n08"), 85), 255)
    for group in shares(nine):
        removed = plan(nine, changed_nodes(nine, Change(remove=tuple(group))))
        assert len(removed.moves) <= shares(nine)[group] + 1
        assert sorted(shares(after(nine, Change(remove=tuple(group)))).values()) == [128, 128]


@pytest.mark.parametrize(("per_host", "displaced", "copied"), [(2, 0, 1.6), (3, 2, 1.6), (4, 2, 2.2), (6, 4, 1.6)])
def test_a_fourth_host_displaces_only_the_nodes_that_the_new_groups_need(per_host, displaced, copied):
    ring = new_ring(on_hosts(per_host))
    change = Change(add=tuple(RingNode(f"d-{number}", rack="d") for number in range(per_host)))
    grown = after(ring, change)
    assert len({node.group for node in grown.nodes.values()}) == 4 * per_host // 3
    assert all(len({grown.nodes[name].rack for name in replicas}) == 3 for replicas in shares(grown))
    assert sum(grown.nodes[name].group != node.group for name, node in ring.nodes.items()) == displaced
    host_share = 3 * ring.partitions / 4
    assert plan(ring, changed_nodes(ring, change)).replicas <= copied * host_share


def test_a_replacement_takes_the_place_of_its_predecessor():
    ring = new_ring(numbered(6))
    for change in (Change(replace=(("n02", RingNode("new")),)), Change(add=(RingNode("new"),), remove=("n02",))):
        moves = plan(ring, changed_nodes(ring, change))
        assert (moves.gained(), moves.lost()) == ({"new": 128}, {"n02": 128})


def test_only_regrouping_changes_the_layout_of_a_ring():
    ring = initial_ring("eu", numbered(5))
    assert not after(ring, Change(add=numbered(1, 5))).grouped
    assert len(shares(after(ring, Change(add=numbered(1, 5), regroup=True)))) == 2
    three = initial_ring("eu", numbered(3))
    assert not plan(three, changed_nodes(three, Change(regroup=True))).moves
    ring = after(three, Change(regroup=True))
    for node in numbered(3, 3):
        ring = after(ring, Change(add=(node,)))
    assert shares(ring) == {frozenset(node.name for node in numbered(3, start)): 128 for start in (0, 3)}


@settings(max_examples=30)
@given(st.lists(st.sampled_from(["", "a", "b", "c", "d", "remove"]), max_size=10), st.randoms())
def test_replicas_stay_in_different_racks_through_changes(steps, rng):
    ring = new_ring(on_hosts(2), 16)
    for node, step in zip(numbered(10), steps, strict=False):
        if step != "remove":
            ring = after(ring, Change(add=(replace(node, rack=step),)))
        elif len(ring.nodes) > 3:
            ring = after(ring, Change(remove=(rng.choice(sorted(ring.nodes)),)))
        racks = {name: node.rack or name for name, node in ring.nodes.items()}
        assert all(node.group for node in ring.nodes.values())
        for replicas in shares(ring):
            assert len({racks[name] for name in replicas}) == min(3, len(set(racks.values())))

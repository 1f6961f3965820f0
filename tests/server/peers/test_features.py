"""When a region's optional features become active and inactive, in a simulated region of three nodes."""

from __future__ import annotations

from tests.simulation.lease_region import Region
from tests.simulation.leases import LeaseNode


def leased(region: Region) -> list[bool]:
    return [node.clerk.leaders.leased for node in region.nodes if node.up]


def restart(region: Region, node: LeaseNode, *, upgraded: bool) -> None:
    node.stop()
    node.upgraded = upgraded
    node.start()
    region.wait(0.5)


def test_a_feature_becomes_active_when_the_last_node_has_it() -> None:
    region = Region(3, old=2)
    restart(region, region.nodes[0], upgraded=True)
    assert leased(region) == [False] * 3
    assert region.incr(region.nodes[0]) == 1
    restart(region, region.nodes[1], upgraded=True)
    assert leased(region) == [True] * 3
    assert region.incr(region.nodes[1]) == 2


def test_a_feature_stays_active_across_a_restart_while_other_nodes_are_down() -> None:
    region = Region(3)
    for node in region.nodes:
        node.crash()
    region.nodes[0].start()
    assert leased(region) == [True]


def test_a_node_that_has_lost_its_file_learns_the_active_features_from_any_peer() -> None:
    region = Region(3)
    region.nodes[0].crash()
    region.nodes[1].features.data = None
    restart(region, region.nodes[1], upgraded=True)
    assert leased(region) == [True, True]


def test_a_downgrade_and_an_upgrade_reach_a_node_that_is_cut_off_from_the_restarted_one() -> None:
    region = Region(3)
    changed, near, far = region.nodes
    restart(region, changed, upgraded=False)
    assert leased(region) == [False] * 3
    region.network.cut(changed, far)
    restart(region, changed, upgraded=True)
    assert leased(region) == [True] * 3
    restart(region, changed, upgraded=False)
    assert leased(region) == [False] * 3
    assert region.incr(near) == 1

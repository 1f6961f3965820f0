"""Topologies by themselves: which region passes on what to which."""

from __future__ import annotations

from collections.abc import Mapping

import pytest
from hypothesis import given
from hypothesis import strategies as st

from everwrite.server.common.placement.region_paths import MESH, Paths, Topology

REGIONS = ("a", "b", "c", "d", "e")
Reach = Mapping[str, frozenset[str]]

TOPOLOGIES = [
    "mesh",
    "hub: a",
    "hub: c, a",
    "hierarchical: a, b; c, d, e",
    "hierarchical: a, b, c; d",
    "hierarchical: a, b",
]


def whole(regions: tuple[str, ...] = REGIONS) -> Reach:
    """Everybody reaches everybody."""
    return {region: frozenset(regions) - {region} for region in regions}


@st.composite
def reaches(draw: st.DrawFn) -> Reach:
    """Some links between regions are cut, and some regions can't pass anything on."""
    pairs = [(one, other) for one in REGIONS for other in REGIONS if one < other]
    cut = draw(st.sets(st.sampled_from(pairs)))
    linked = {*pairs} - cut
    mute = draw(st.sets(st.sampled_from(REGIONS)))
    return {
        one: frozenset(other for other in REGIONS if (min(one, other), max(one, other)) in linked)
        for one in REGIONS
        if one not in mute
    }


@pytest.mark.parametrize("text", TOPOLOGIES)
def test_a_topology_is_what_its_text_says(text: str) -> None:
    topology = Topology.parse(text)
    assert topology.passes_on == (text != "mesh")
    assert set(topology.regions) == set(text.partition(":")[2].replace(" ", "").replace(";", ",").split(",")) - {""}


@pytest.mark.parametrize(
    "text",
    [
        "",
        "star",
        "mesh: a",
        "hub",
        "hub:",
        "hub: a,",
        "hub: a, a",
        "hub: a; b",
        "hierarchical: a, b; ",
        "hierarchical: a; a",
    ],
)
def test_other_texts_are_refused(text: str) -> None:
    with pytest.raises(ValueError, match="is no topology"):
        Topology.parse(text)


def test_ways() -> None:
    assert Paths(MESH, whole()).way("a", "b") == ("a", "b")
    hub = Paths(Topology.parse("hub: a, b"), whole())
    assert hub.way("c", "d") == ("c", "a", "d")
    assert hub.way("a", "d") == ("a", "d")
    assert hub.way("d", "a") == ("d", "a")
    assert hub.way("b", "d") == ("b", "a", "d")
    areas = Paths(Topology.parse("hierarchical: a, b; c, d"), whole())
    assert areas.way("b", "d") == ("b", "a", "c", "d")
    assert areas.way("a", "d") == ("a", "c", "d")
    assert areas.way("b", "c") == ("b", "a", "c")
    assert areas.way("c", "d") == ("c", "d")
    # In no area: one by itself.
    assert areas.way("e", "d") == ("e", "c", "d")
    assert areas.way("b", "e") == ("b", "a", "e")


def test_the_next_hub_takes_over_and_without_any_regions_are_a_mesh() -> None:
    topology = Topology.parse("hub: a, b")
    without_a = {region: there - {"a"} for region, there in whole().items() if region != "a"}
    assert Paths(topology, without_a).way("c", "d") == ("c", "b", "d")
    # The first hub is there, but doesn't get to d.
    reach = {**whole(), "a": frozenset("bce"), "d": frozenset("bce")}
    assert Paths(topology, reach).way("c", "d") == ("c", "b", "d")
    assert Paths(topology, reach).way("c", "e") == ("c", "a", "e")
    assert Paths(topology, reach).way("a", "d") == ("a", "b", "d")
    mute = {region: there for region, there in whole().items() if region not in "ab"}
    assert Paths(topology, mute).way("c", "d") == ("c", "d")


@given(reaches(), st.sampled_from(TOPOLOGIES))
def test_where_views_agree_each_region_gets_everything_once_from_one_that_has_it(reach: Reach, text: str) -> None:
    paths = Paths(Topology.parse(text), reach)
    for source in REGIONS:
        brings = {target: [own for own in REGIONS if paths.passes(own, source, target)] for target in REGIONS}
        assert brings.pop(source) == []
        assert all(len(regions) == 1 for regions in brings.values())
        for target in brings:
            at, steps = target, 0
            while at != source:
                at, steps = brings[at][0], steps + 1
                assert steps < len(REGIONS), "nobody in this circle has it"


@given(reaches(), st.sampled_from(TOPOLOGIES[1:]))
def test_what_a_hub_can_get_round_it_does(reach: Reach, text: str) -> None:
    topology = Topology.parse(text)
    paths = Paths(topology, reach)
    for source in REGIONS:
        for target in set(REGIONS) - {source}:
            way = paths.way(source, target)
            shared = topology.hubs_of(source) == topology.hubs_of(target)
            helpers = [hub for hub in topology.hubs_of(source) if {source, target} <= reach.get(hub, frozenset())]
            if shared and helpers:
                assert all(hub in reach for hub in way[1:-1])
                assert len(way) == 3 or target in reach.get(source, ()) or source in reach.get(target, ())

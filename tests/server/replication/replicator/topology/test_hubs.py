"""Regions that pass on what others have written, in virtual time."""

from __future__ import annotations

import random

import pytest

from everwrite.server.common.placement.region_paths import Topology
from tests.server.replication.replicator.topology.test_gateways import (
    complaints,
    cut_regions,
    members,
    passages,
    settled,
    storm,
)
from tests.support.replication import Network, Node, errors, regions_of
from tests.support.sampling import seeds

pytestmark = pytest.mark.slow

FIVE = ("us", "eu", "ap", "sa", "af")


def crossings(network: Network, origin: Node) -> dict[tuple[str, str], int]:
    """How often the changes of a node went from region to region."""
    found = {(one, other): passages(network, origin, one, other) for one in FIVE for other in FIVE if one != other}
    return {pair: count for pair, count in found.items() if count}


def write_everywhere(network: Network, count: int, name: str = "k") -> None:
    for number in range(count):
        for node in network.nodes.values():
            node.set(b"%s-%s-%d" % (name.encode(), node.name.encode(), number), b"x")
        network.run(0.05)


@pytest.mark.parametrize("count", [1, 2])
def test_a_change_leaves_its_region_once_and_the_hub_passes_it_on(count: int) -> None:
    network = regions_of(count, FIVE, topology="hub: eu, us")
    write_everywhere(network, 10)
    network.run_until(lambda: settled(network))
    for node in network.nodes.values():
        own = node.identity.region
        wanted = {("eu", other): 10 for other in FIVE if other not in (own, "eu")}
        assert crossings(network, node) == (wanted if own == "eu" else {(own, "eu"): 10, **wanted})
    assert complaints(network) == []


def test_in_areas_a_change_crosses_between_them_once() -> None:
    network = regions_of(1, FIVE, topology="hierarchical: us, sa; eu, af")
    write_everywhere(network, 10)
    network.run_until(lambda: settled(network))
    assert crossings(network, network.nodes["sa-a"]) == dict.fromkeys(
        [("sa", "us"), ("us", "eu"), ("eu", "af"), ("us", "ap")], 10
    )
    assert crossings(network, network.nodes["ap-a"]) == dict.fromkeys(
        [("ap", "us"), ("ap", "eu"), ("us", "sa"), ("eu", "af")], 10
    )


def test_others_tell_how_far_they_are_although_a_hub_has_brought_it() -> None:
    network = regions_of(1, FIVE, topology="hub: eu")
    node = network.nodes["us-a"]
    token = node.wait(node.set(b"k", b"v"), 4, 5.0)
    # To the hub, from there to the others, and their answers straight back.
    assert network.run_until(lambda: token in node.resolved) < 0.2
    assert node.resolved[token] == 4
    vias = {status["region"]: status["via"] for status in node.replicator.statuses(network.now)}
    assert vias == {"eu": None, "ap": "eu", "sa": "eu", "af": "eu"}


def test_the_lag_of_a_region_that_a_hub_serves_is_that_of_its_acknowledgements() -> None:
    network = regions_of(1, FIVE, topology="hub: eu")
    node = network.nodes["us-a"]
    network.nodes["ap-a"].halt()
    network.run(20.0)
    for number in range(10):
        node.set(b"%d" % number, b"x")
        network.run(1.0)
    status = {each["region"]: each for each in node.replicator.statuses(network.now)}
    assert status["sa"]["lag_seconds"] == 0.0
    assert status["ap"]["lag_seconds"] > 9.0
    assert status["ap"]["lag_changes"] >= 10


def test_another_hub_takes_over_from_one_that_dies_and_without_any_regions_are_a_mesh() -> None:
    network = regions_of(1, FIVE, topology="hub: eu, us")
    author = network.nodes["sa-a"]
    network.nodes["eu-a"].halt()
    author.set(b"one", b"x")
    others = [node for node in network.nodes.values() if node.name != "eu-a"]
    assert network.run_until(lambda: all(node.store.get(b"one") == b"x" for node in others)) < 7.0
    assert passages(network, author, "us", "ap") == 1
    network.nodes["us-a"].halt()
    author.set(b"two", b"x")
    left = [network.nodes["ap-a"], network.nodes["af-a"]]
    assert network.run_until(lambda: all(node.store.get(b"two") == b"x" for node in left)) < 7.0
    assert passages(network, author, "sa", "ap") >= 1
    for name in ("eu-a", "us-a"):
        network.nodes[name].boot()
    network.run_until(lambda: settled(network))
    network.run(3.0)
    author.sent.clear()
    author.set(b"three", b"x")
    network.run_until(lambda: settled(network))
    assert passages(network, author, "sa", "eu") == 1
    assert passages(network, author, "sa", "ap") == 0


def test_a_hub_gets_round_a_cut_between_others_and_another_one_round_its_own() -> None:
    network = regions_of(1, FIVE, topology="hub: eu, us")
    cut_regions(network, "sa", "ap")
    cut_regions(network, "eu", "af")
    network.run(10.0)
    network.nodes["sa-a"].set(b"k", b"v")
    assert network.run_until(lambda: settled(network)) < 0.3
    assert passages(network, network.nodes["sa-a"], "us", "af") == 1
    assert passages(network, network.nodes["sa-a"], "eu", "ap") == 1


@pytest.mark.parametrize("count", [1, 2])
def test_the_topology_changes_while_all_run(count: int) -> None:
    network = regions_of(count, FIVE)
    author = network.nodes["us-a"]
    for topology, wanted in (
        ("hub: eu", {("us", "eu"): 10, ("eu", "ap"): 10, ("eu", "sa"): 10, ("eu", "af"): 10}),
        ("hub: af", {("us", "af"): 10, ("af", "ap"): 10, ("af", "sa"): 10, ("af", "eu"): 10}),
        (None, {("us", "eu"): 10, ("us", "ap"): 10, ("us", "sa"): 10, ("us", "af"): 10}),
    ):
        for node in network.nodes.values():
            node.replicator.membership.topology = None if topology is None else Topology.parse(topology)
            write_everywhere(network, 1, str(topology))  # one after the other, and while all write
        network.run_until(lambda: settled(network))
        network.run(1.0)
        for node in network.nodes.values():
            node.sent.clear()
        for number in range(10):
            author.set(b"%d" % number, str(topology).encode())
            network.run(0.05)
        network.run_until(lambda: settled(network))
        assert crossings(network, author) == wanted
    assert complaints(network) == []


def test_regions_whose_configurations_differ_still_get_everything() -> None:
    network = regions_of(1, FIVE)
    # As while nodes are restarted with another topology, one after the other.
    network.topology = type(network.topology).parse("hub: eu")
    for name in ("us-a", "ap-a", "af-a"):
        network.nodes[name].halt()
        network.nodes[name].boot()
    network.run(5.0)
    write_everywhere(network, 3)
    network.run_until(lambda: settled(network), seconds=20.0)


@pytest.mark.parametrize("seed", seeds(16, 3))
def test_after_any_storm_all_regions_hold_the_same(seed: int) -> None:
    rng = random.Random(seed)
    topology = rng.choice(["hub: eu", "hub: us, ap", "hierarchical: us, eu; ap, sa"])
    network = regions_of(rng.choice((1, 2)), FIVE[:4], seed=seed, fragment=True, topology=topology)
    storm(network, rng, 30, FIVE[:4], cut_regions)
    network.run_until(lambda: settled(network), seconds=60.0)
    for node in network.nodes.values():
        assert node.failure is None
        assert {"gap", "illegal_message", "bad_batch"}.isdisjoint(errors(node))
        assert members(network, node.identity.region)

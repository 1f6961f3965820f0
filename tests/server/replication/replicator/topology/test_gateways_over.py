"""What is left of a store that lost its disk: whoever has more of its log passes that on, in virtual time."""

from __future__ import annotations

import pytest

from tests.server.replication.replicator.topology.test_gateways import cut_regions, members
from tests.support.replication import Network, Node, converged, errors


def begin_anew(network: Network, old: Node, store_id: int) -> Node:
    """Start a node that is down with an empty folder."""
    node = Node(network, old.name, store_id, old.peers, "test", network.region_of.get(old.name))
    network.nodes[old.name] = node
    return node


@pytest.mark.slow
@pytest.mark.parametrize("counts", [(1, 1, 1), (3, 3, 3), (1, 1, 3), (3, 3, 1)])
def test_the_last_updates_of_a_region_that_lost_its_disks_get_to_all(counts: tuple[int, int, int]) -> None:
    network = Network()
    regions = zip(("us", "eu", "ap"), counts, strict=True)
    names = [f"{region}-{letter}" for region, count in regions for letter in "abc"[:count]]
    network.region_of = {name: name[:2] for name in names}
    for name in names:
        network.add(name, [other for other in names if other != name])
    network.run(8.0)
    cut_regions(network, "ap", "eu")
    network.nodes["ap-a"].set(b"last", b"words")
    network.run(5.0)
    gone = members(network, "ap")
    for node in gone:
        node.halt()
    assert network.nodes["us-a"].store.get(b"last") == b"words"
    assert network.nodes["eu-a"].store.get(b"last") is None
    cut_regions(network, "ap", "eu", heal=True)
    network.run(10.0)
    for number, node in enumerate(gone):
        begin_anew(network, node, 20 + number)
    network.run(20.0)
    assert {node.name: node.store.get(b"last") for node in network.nodes.values()} == dict.fromkeys(names, b"words")
    assert converged(network)
    assert all(errors(node).get("gap", 0) == 0 for node in network.nodes.values())

"""A node's first ring, from its configuration."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from everwrite.errors import ConfigError
from everwrite.server.common.placement.ring import RingNode
from everwrite.server.common.settings.config import NodeConfig, Peer
from everwrite.server.replication.protocol.ring.ring_setup import own_address, ring_setup


def config(node: str, folder: Path, **settings: Any) -> NodeConfig:
    """A node of a region of four, and of a cluster with one more region."""
    weights = {"eu-3": 2.0}
    peers = [
        Peer("eu", f"{name}.example:7381", name, weights.get(name, 1.0), "r1")
        for name in ("eu-0", "eu-1", "eu-2", "eu-3")
        if name != node
    ]
    own = {"peer_address": f"{node}.example:7381", "rack": "r1", "weight": weights.get(node, 1.0)}
    return NodeConfig(
        region="eu", node=node, data=folder, peers=(*peers, Peer("us", "us.example:7381", "us-0")), **own | settings
    )


def test_all_nodes_of_a_region_make_the_same_ring(tmp_path: Path) -> None:
    rings = [ring_setup(config(node, tmp_path), None).initial for node in ("eu-0", "eu-3")]
    assert rings[0] == rings[1]
    assert rings[0] is not None
    assert rings[0].data_nodes() == ("eu-0", "eu-1", "eu-2", "eu-3")
    assert rings[0].nodes["eu-3"] == RingNode("eu-3", "eu-3.example:7381", 2.0, "r1")
    assert (rings[0].partitions, rings[0].replication_factor, rings[0].sharded) == (256, 3, True)


def test_a_node_that_joins_has_no_ring_of_its_own(tmp_path: Path) -> None:
    setup = ring_setup(config("eu-4", tmp_path, join=True, partitions=64), None)
    assert setup.initial is None
    assert setup.partitions == 64
    assert setup.storage is not None


def test_nodes_that_make_no_ring_are_named(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="nodes of region eu make no ring: a ring needs at least one node"):
        ring_setup(NodeConfig(region="eu", data=tmp_path, roles=("api",)), None)


@pytest.mark.parametrize(
    ("settings", "address"),
    [
        ({}, "127.0.0.1:7381"),
        ({"peer_host": "::1", "peer_port": 5}, "[::1]:5"),
        ({"peer_host": "0.0.0.0"}, ""),
        ({"peer_port": 0}, ""),
        ({"peer_host": "0.0.0.0", "peer_address": "h:1"}, "h:1"),
    ],
)
def test_a_node_says_where_it_is_reached_if_it_knows(settings: dict[str, Any], address: str) -> None:
    assert own_address(NodeConfig(**settings)) == address

"""Simulated clusters of real stores, for tests of the placement rule."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from everwrite.crdt.placement import PlacementRule
from everwrite.replica.identity import PlacementState
from everwrite.replica.sharding.placement_switch import set_placement
from everwrite.server.common.placement.file import RingFile
from everwrite.server.common.placement.ring import RingNode, initial_ring
from everwrite.server.replication.protocol.ring.membership import RingSetup
from tests.support.bootstrap import PARTITIONS, StoreNode
from tests.support.replication import Network, Node

Start = tuple[PlacementRule, PlacementState]


class PlacedNode(StoreNode):
    """A node whose new store gets the rule that the network names for it."""

    network: PlacedNetwork

    def make_store(self, store_id: int) -> Any:
        store = super().make_store(store_id)
        set_placement(store, *self.network.starts[self.name])
        return store

    def errors(self) -> set[str]:
        return {log.event for log in self.logs} & {"placement_mismatch", "region_mismatch"}


class PlacedNetwork(Network):
    """`starts` has the nodes, named like `us-a` for region `us`. Rings have three replicas and are kept in files."""

    nodes: dict[str, PlacedNode]  # type: ignore[assignment]

    def __init__(self, starts: Mapping[str, Start], *, late: str = "") -> None:
        """The nodes whose names begin with `late` wait for `start`."""
        super().__init__()
        self.starts = dict(starts)
        self.region_of = {name: name[:2] for name in starts}
        self.ring_setup = self._setup
        for name in starts:
            if not (late and name.startswith(late)):
                self.start(name)

    def start(self, name: str) -> PlacedNode:
        peers = [other for other in self.starts if other != name]
        self.nodes[name] = PlacedNode(self, name, len(self.nodes) + 1, peers, "test", self.region_of[name])
        return self.nodes[name]

    def _setup(self, node: Node) -> RingSetup:
        assert isinstance(node, PlacedNode)
        region = node.identity.region
        members = [RingNode(f"{name}-0") for name in self.starts if name[:2] == region]
        file = RingFile(Path("/data"), "ring", node.files)
        return RingSetup(initial_ring(region, members, PARTITIONS, 3), PARTITIONS, file, node.votes, node.store)

    def wait_filled(self) -> None:
        self.run(1.0)
        self.run_until(lambda: all(node.figures()["filled"] == node.figures()["held"] for node in self.nodes.values()))

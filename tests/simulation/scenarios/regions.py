"""Regions of one to three nodes each, in any topology: what hubs pass on, and which node of a region it is that does.

All that holds in `scenario.py` must hold.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

from everwrite.server.common.placement.region_paths import Topology
from tests.simulation.harness.node import Node
from tests.simulation.harness.scenario import Plan, Scenario, make_plan

if TYPE_CHECKING:
    from tests.simulation.harness.disks import Disk

SIZES = ((1, 1, 1), (1, 1, 1, 1), (1, 1, 1, 1, 1), (2, 1, 1), (2, 2, 1), (3, 1, 2), (2, 2, 2, 1))
# This part of the runs has regions of any sizes: with up to 15 nodes they take as long as ten others.
ANY_SIZES = 0.03


class RegionsScenario(Scenario):
    """One run, made from a seed."""

    def make_plan(self) -> Plan:
        choice = self.random
        self.sizes = choice.choice(SIZES)
        if choice.random() < ANY_SIZES:
            self.sizes = tuple(choice.randint(1, 3) for _ in range(choice.randint(3, 5)))
        names = [f"r{number}" for number in range(len(self.sizes))]
        self.region_of = [name for name, size in zip(names, self.sizes, strict=True) for _ in range(size)]
        hubs, half = choice.sample(names, 2), len(names) // 2
        self.topology = choice.choice(
            ["mesh", f"hub: {hubs[0]}", f"hub: {', '.join(hubs)}"]
            + [f"hierarchical: {', '.join(names[:half])}; {', '.join(names[half:])}"] * 2
        )
        self.world.tell(f"{self.sizes} {self.topology}")
        plan = make_plan(choice)
        count = len(self.region_of)
        return replace(
            plan,
            regions=len(names),
            durability=tuple(choice.choice(plan.durability) for _ in range(count)),
            skew_ms=tuple(choice.choice(plan.skew_ms) for _ in range(count)),
        )

    def make_node(self, disk: Disk) -> Node:
        node = Node(self.world, self.network, self.history, disk, self.region_of[disk.number - 1])
        node.topology = Topology.parse(self.topology)
        return node

    def cut(self) -> None:
        """Everything between two regions, or single nodes."""
        if self.random.random() < 0.5:
            super().cut()
            return
        one, other = self.random.sample(sorted(set(self.region_of)), 2)
        self.world.count("regions cut")
        delay = self.random.choice((1.0, 8.0))
        for near in self.of_region(one):
            for far in self.of_region(other):
                self.network.cut(near, far)
                self.world.after(delay, self.network.heal, near, far)

    def pause(self) -> None:
        """For a moment, or until the others have given it up."""
        node = self.random.choice(self.nodes)
        if node.awake:
            self.world.count("pauses")
            node.pause(self.random.choice((0.3, 1.5, 8.0)))

    def of_region(self, name: str) -> list[Node]:
        return [node for node in self.nodes if node.identity.region == name]

    def faults(self) -> tuple[Any, ...]:
        return (*super().faults(), *(RegionsScenario.cut,) * 3, RegionsScenario.pause, Scenario.slow_down)

"""A simulated region with leaders for scripted tests."""

from __future__ import annotations

from typing import Any

from tests.simulation.harness.disks import EngineDisk
from tests.simulation.scenarios.leases import LeaseNode, LeasePlan, LeaseScenario

KEY = b"count-0"
# By then a new region has activated leases, and its first leaders have caught up.
WARM_SECONDS = 2.6
# By then the nodes that were ready first have handed partitions back to the preferred ones.
SPREAD_SECONDS = 5.5


class Region:
    """A healthy region without random faults, and with `spares` idle nodes. `old` nodes have no leases."""

    def __init__(
        self,
        members: int,
        factor: int = 3,
        *,
        seed: int = 0,
        spares: int = 0,
        scenario_type: type[LeaseScenario] = LeaseScenario,
    ) -> None:
        nodes = members + spares
        plan = LeasePlan(
            nodes, ("always",) * nodes, WARM_SECONDS, 0, 0, (0,) * nodes, 0.0, 0, (0.001,), members, factor
        )
        self.scenario = scenario = scenario_type(seed, EngineDisk, plan=plan)
        self.world, self.network, self.judge = scenario.world, scenario.network, scenario.judge
        self.nodes = scenario.members
        scenario.begin()
        self.wait((WARM_SECONDS if members == factor else SPREAD_SECONDS) + scenario.random.random() * 0.2)
        self.judge.leader_changes.clear()

    @property
    def leader(self) -> LeaseNode:
        leader = self.scenario.leader_of(KEY)
        assert leader is not None
        return leader

    @property
    def followers(self) -> list[LeaseNode]:
        return [node for node in self.nodes if node is not self.leader]

    def wait(self, seconds: float) -> None:
        self.world.run_until(self.world.now + seconds)

    def load(self, seconds: float, per_second: int = 20) -> None:
        """Have clients send commands to all nodes for the next `seconds`."""
        for _ in range(int(seconds * per_second)):
            self.world.after(self.world.random.random() * seconds, self.scenario.operate)

    def incr(self, node: LeaseNode) -> Any:
        """The reply to an INCR of `KEY`; None for an error."""
        command = self.scenario.send(KEY, node, (b"INCR",))
        assert command is not None
        while command.run is None and self.world.now < command.start + 2.5:
            self.wait(0.01)
        return command.run and int(command.run.found or 0) + 1

    def assert_no_errors(self) -> None:
        self.wait(0.3)
        assert self.judge.commands
        assert [command for command in self.judge.commands if command.run is None] == []
        assert self.judge.violations() == []

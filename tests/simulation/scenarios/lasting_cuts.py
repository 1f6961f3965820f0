"""The modes that span regions, with links that stay cut amid their usual faults and during their final checks."""

from __future__ import annotations

from tests.simulation.harness.cluster import ClusterScenario
from tests.simulation.harness.cuts import draw_cut
from tests.simulation.scenarios.homes import HomeScenario
from tests.simulation.scenarios.levels import GlobalScenario, SerialScenario


class LastingCut(ClusterScenario):
    """Requests that take a detour must still run once and in order, and all replicas must converge."""

    sizes = ((3, 1), (1, 3), (3, 3), (3, 1, 2), (4, 1))

    def begin(self) -> None:
        super().begin()
        cut = draw_cut(self, self.nodes)
        self.world.tell(f"lasting cut: {cut}")
        cut.apply(self.network)
        cut.keep(self.network)


class CutHomeScenario(LastingCut, HomeScenario):
    pass


class CutGlobalScenario(LastingCut, GlobalScenario):
    pass


class CutSerialScenario(LastingCut, SerialScenario):
    pass

"""The checks of the mode `links` accept a sound cluster, and find a stalled one."""

import pytest

from tests.simulation.checkers.progress import Stalled
from tests.simulation.harness.cuts import Cut
from tests.simulation.harness.disks import EngineDisk
from tests.simulation.scenarios.links import LinkScenario
from tests.support.link_history import CUTS


def started(*sizes):
    cluster = type("Sized", (LinkScenario,), {"sizes": (sizes,)})(0, EngineDisk)
    cluster.begin()
    return cluster


@pytest.mark.soak
@pytest.mark.parametrize("sizes", sorted(set(LinkScenario.sizes)), ids=str)
def test_the_checks_pass_without_a_cut(sizes):
    cluster = started(*sizes)
    cluster.suffer(Cut([], [], CUTS[0]))
    cluster.check()


@pytest.mark.slow
@pytest.mark.parametrize("how", ["dropped", "dropped-in", "refused"])
def test_the_checks_find_a_cut_that_leaves_no_path(how):
    cluster = started(1, 1)
    home, away = cluster.nodes
    with pytest.raises(Stalled, match=f"no homed writes at {away} for .* no replication from "):
        cluster.suffer(Cut([away], [home, cluster.witness], how))

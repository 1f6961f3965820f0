"""Damaged tables heal in the simulator, amid crashes, partitions, elections and ring changes."""

import pytest

from tests.simulation.lease_region import KEY, Region
from tests.simulation.runner import run_seeds
from tests.simulation.storage_faults import FAULTS
from tests.simulation.table_faults import TableScenario
from tests.support.sampling import seed_range

MODES = pytest.mark.parametrize("mode", ["tables", "tables-transactions"])


@pytest.mark.slow
@MODES
def test_histories_are_correct_with_damaged_tables(mode):
    counts = run_seeds(mode, "engine", [1])
    assert any(count for what, count in counts.items() if "repaired from" in what)


@pytest.mark.soak
@MODES
def test_histories_are_correct_with_damaged_tables_in_many_runs(mode):
    counts = run_seeds(mode, "engine", seed_range(100))
    for what in (
        "open stores repaired from peers",
        "closed stores repaired from peers",
        *map("table: {}".format, FAULTS),
    ):
        assert counts[what], f"no run had any {what}"


@pytest.mark.soak
def test_a_closed_store_is_repaired_while_the_surveys_of_its_peers_wait_for_it():
    region = Region(4, scenario_type=TableScenario)
    assert region.incr(region.leader) == 1
    region.wait(1.0)
    node = region.leader
    node.store.compact(keep_log=False)
    node.crash()
    node.damage_table("missing file")
    for peer in node.peers:
        peer.replicator.membership.unverified = peer.replicator.membership.filled
    away = next(each for each in region.scenario.holders(KEY) if each is not node)
    region.network.cut(node, away)
    assert not node.repair()
    region.network.heal(node, away)
    assert any(node.repair() for _ in range(5))  # connections break at random
    node.start()
    assert node.store.get_many([KEY]) == [b"1"]

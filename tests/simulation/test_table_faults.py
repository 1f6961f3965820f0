"""Damaged tables heal in the simulator, amid crashes, partitions, elections and ring changes."""

import pytest

from tests.simulation.runner import run_seeds
from tests.simulation.storage_faults import FAULTS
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
    assert run_seeds("tables", "engine", [12])["closed stores repaired from peers"]

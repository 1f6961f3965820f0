"""Clocks that jump by hours, in the simulator; and proof that it notices each missing defence."""

from __future__ import annotations

import pytest

from everwrite.server.replication.protocol.clock_watch import ClockWatch
from tests.simulation.harness.runner import SeedFailed, run_covering, run_seeds
from tests.support.sampling import seed_range, sized


@pytest.mark.slow
def test_acknowledged_writes_replicate_after_a_clock_was_wrong() -> None:
    events = ("corrections", "refused", "repairs", "written while held")
    run_covering("clocks", seed_range(sized(20, 500)), events)


@pytest.mark.slow
@pytest.mark.parametrize(("follows", "finding"), [(True, "followed a jump|lost the sessions"), (False, "still differ")])
def test_the_simulator_finds_a_node_that_follows_every_step_or_none(
    follows: bool, finding: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ClockWatch, "_confirmed", lambda *_: follows)
    with pytest.raises(SeedFailed, match=finding):
        run_seeds("clocks", "engine", range(50))


@pytest.mark.slow
def test_the_simulator_finds_a_store_that_stays_ahead(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tests.simulation.scenarios.clocks.ClockNode.repair", lambda _: None)
    with pytest.raises(SeedFailed, match="still differ"):
        run_seeds("clocks", "engine", range(50))

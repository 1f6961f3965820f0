"""A region's return on real processes, with few changes. `.ci/soak combination` runs it with 1 GB."""

import pytest

from tests.combination.findings import summary
from tests.combination.returns import ROUNDS, ReturnPlan, Returns, Round

pytestmark = pytest.mark.xdist_group("cluster")


@pytest.mark.parametrize(
    "rounds",
    [
        pytest.param((Round("resync", "leader", kill=False),), id="resync at the leader", marks=pytest.mark.slow),
        pytest.param(ROUNDS, id="all", marks=pytest.mark.soak),
    ],
)
def test_no_client_gets_an_error_while_a_region_returns(rounds, tmp_path):
    run = Returns(ReturnPlan(2, rounds), tmp_path).execute()
    assert not run.findings, summary(run.findings)
    assert run.rounds_finished == len(rounds)

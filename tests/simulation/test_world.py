"""A seed alone decides a run."""

import pytest

from everwrite.server.requests.routing.batches import set_batch_number
from tests.simulation.scenarios.lease_region import Region


@pytest.mark.slow
def test_a_run_does_not_depend_on_earlier_runs_in_its_process():
    def last_draw(forwarded_before):
        set_batch_number(forwarded_before)
        region = Region(3)
        region.load(0.5, per_second=200)
        region.wait(0.6)
        return region.world.random.random()

    assert last_draw(0) == last_draw(1 << 32)

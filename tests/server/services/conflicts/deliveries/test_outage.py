"""A region that is the only writer of a key behaves as one Redis, however many lifetimes an outage spans."""

from itertools import islice
from random import Random

import pytest

from everwrite.bindings import siblings
from tests.server.services.conflicts.deliveries.histories import STEP_MS, TYPES, History, Step, contended_operation
from tests.server.services.conflicts.deliveries.world import encoded_step
from tests.server.services.conflicts.interleavings.wire import NOW_MS, case_names, encoded, run_cases
from tests.support.regions import regions
from tests.support.sampling import seed_range, sized

STEPS = 30


def differences(directory, seed, is_home):
    """The histories, up to the step whose replies differ from those of a cluster with one region."""
    draw = Random(seed)
    kinds = dict(zip(islice(case_names(), 20 * len(TYPES)), [*TYPES] * 20, strict=True))
    histories, found = {name: [] for name in kinds}, {}
    with regions(directory, 2, shared=True) as (cut_off, alone):
        siblings.set_peers(alone.store, other_regions=False, region_count=1)
        for region in (cut_off, alone):
            region.store.enable_lifetime_records()
        if is_home:
            cut_off.host.frontend.set_homes({}, {b"": 1})
        for number in range(STEPS):
            cases = []
            for name, kind in kinds.items():
                operation = contended_operation(draw, TYPES[kind])
                if draw.random() < 0.5:
                    operation = f"{draw.choice((TYPES[kind].fill, *TYPES[kind].updates))} / pexpire k 15000"
                histories[name].append(operation)
                cases.append((name, encoded_step(Step(0, operation)) + encoded(History(kind, "", ()).reads)))
            now_ms, reaps = NOW_MS + (2 * number + draw.randrange(2)) * STEP_MS, draw.random() < 0.3
            replies = []
            for region in (cut_off, alone):
                region.store.set_time(now_ms)
                if reaps:
                    region.store.reap_expired()
                replies.append(run_cases(region, cases))
            for name, got, expected in zip(kinds, *replies, strict=True):
                if got != expected:
                    found.setdefault(name, (histories[name][:], got, expected))
        assert cut_off.store.verify().ok
    return list(found.values())


@pytest.mark.slow
@pytest.mark.parametrize("is_home", [False, True], ids=["local", "ordered"])
def test_a_lone_writer_gets_the_replies_of_one_region(tmp_path, is_home):
    for seed in seed_range(sized(1, 20)):
        assert differences(tmp_path / str(seed), seed, is_home) == []

"""Short drawn plans on real processes. They are saved as files, so that new rows in the tables do not change them."""

from pathlib import Path

import msgspec
import pytest

from tests.combination.checks import FINAL
from tests.combination.findings import summary
from tests.combination.plan import Plan
from tests.combination.run import Run
from tests.support.sampling import sized

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("cluster")]
SCHEDULES = Path(__file__).parent / "schedules"


@pytest.mark.parametrize(
    ("seed", "final"),
    [
        pytest.param(1643, [], marks=pytest.mark.soak),  # undoing a flush beside another region's regional database
        (4769, ["restart", "final backup"]),  # a leader's crash
        pytest.param(7001, [], marks=pytest.mark.soak),  # regional prefixes through a takeover, a flush and a drain
        pytest.param(634, [], marks=pytest.mark.soak),  # strong reads at a deposed home
        pytest.param(2551, [], marks=pytest.mark.soak),  # a homed and a global key together; a replaced region's vote
        pytest.param(7101, [], marks=pytest.mark.soak),  # residency, erasure and a limited user amid leader kills
        pytest.param(7102, [], marks=pytest.mark.soak),  # the same in a sharded region
        pytest.param(7105, [], marks=pytest.mark.soak),  # live exports amid kills, and their cut-overs
        pytest.param(7106, [], marks=pytest.mark.soak),  # a nearly full disk at a leader, and during a backup
        pytest.param(7107, [], marks=pytest.mark.soak),  # moved and rolled-back volumes, also during an erasure
        pytest.param(7108, [], marks=pytest.mark.soak),  # live imports amid faults, their cut-overs and late repeats
        pytest.param(7109, [], marks=pytest.mark.soak),  # two regions and a witness lose each site and link
        pytest.param(7140, [], marks=pytest.mark.soak),  # a gateway and a home's leader lose single links
        pytest.param(7142, [], marks=pytest.mark.soak),  # the only gateway for a region of one node loses its uplink
        pytest.param(7150, [], marks=pytest.mark.soak),  # a spare takes a node's place; a resync and lost changes
        pytest.param(7151, [], marks=pytest.mark.soak),  # a stop amid a WATCH, a lost stand-in, messages in a backlog
        pytest.param(7152, [], marks=pytest.mark.soak),  # a flood of messages, a webhook's secret, and new disks
        pytest.param(7153, [], marks=pytest.mark.soak),  # writes and a revocation race across a partition
        pytest.param(7154, [], marks=pytest.mark.soak),  # the Python client, undeclared keys, and an import's guard
        pytest.param(7155, [], marks=pytest.mark.soak),  # rights after a rollback, and a password at an empty node
        pytest.param(7156, [], marks=pytest.mark.soak),  # the listings of a sharded region in a resync
        pytest.param(7111, [], marks=pytest.mark.soak),  # a leader stays without its uplink, amid a move and a kill
        pytest.param(6000639, [], marks=pytest.mark.soak),  # a flush at a home that then fails over
        pytest.param(6000908, [], marks=pytest.mark.soak),  # a region is added while its only peer is down
    ],
)
def test_the_guarantees_hold(seed, final, tmp_path):
    plan = msgspec.json.decode((SCHEDULES / f"seed-{seed}.json").read_bytes(), type=Plan)
    run = Run(plan, tmp_path).execute({name: FINAL[name] for name in sized(final, FINAL)})
    assert not run.findings, f"{plan}\n{summary(run.findings)}"
    assert run.steps_finished == len(plan.steps)
    assert all(run.written[lane] for lane in plan.lanes)
    assert run.heard

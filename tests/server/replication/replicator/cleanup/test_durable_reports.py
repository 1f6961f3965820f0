import pytest

from everwrite.crdt.stability import InStreamReport
from everwrite.server.replication.replicator.cleanup.durable_reports import DurableReports

MEMBER, ORIGIN = 2, 2 << 16 | 1


def report(at):
    return InStreamReport(ORIGIN, at, {ORIGIN: at - 1})


@pytest.mark.parametrize("lag", [0, 1, 4])
def test_the_chosen_report_is_durable_and_keeps_advancing(lag):
    reports = DurableReports()
    for now in range(10, 40):
        chosen = reports.choose({MEMBER: report(now)}, {ORIGIN: now}, {ORIGIN: now - lag})
        if now < 10 + lag:
            assert chosen == {}
        else:
            assert now - 2 * lag <= chosen[MEMBER].timestamp <= now - lag


@pytest.mark.parametrize(
    "newest",
    [report(21), report(20)._replace(origin=ORIGIN + 1), report(20)._replace(applied={ORIGIN: 5})],
    ids=["ahead of its log", "after a restart", "after a loss"],
)
def test_the_newest_report_can_invalidate_earlier_ones(newest):
    reports = DurableReports()
    assert reports.choose({MEMBER: report(10)}, {ORIGIN: 10}, {ORIGIN: 10}) == {MEMBER: report(10)}
    assert reports.choose({MEMBER: newest}, {ORIGIN: 20, ORIGIN + 1: 20}, {ORIGIN: 10}) == {}

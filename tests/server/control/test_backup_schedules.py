"""Whose turn it is to run a backup schedule, and what operators see of it."""

from types import SimpleNamespace

import pytest
import trio

from everwrite.errors import ConfigError
from everwrite.server.control.operations.backup_schedules import BackupSchedules, Turn
from everwrite.server.control.operations.registry import Operations
from everwrite.server.control.operations.transfer_records import SILENCE_MS_MAX


@pytest.fixture
def cluster():
    entries = {}
    store = SimpleNamespace(system_get=entries.get, system_set=entries.__setitem__, at_ms=1)
    store.system_items, store.now_ms = lambda _: entries.items(), lambda: store.at_ms
    schedules = BackupSchedules(store, "eu/eu-0", tuple)

    def report(runner, region="eu", **fields):
        turn = Turn(destination="/b", region=region, runner=runner, is_standby=runner != "own", **fields)
        return schedules.report(turn)

    return SimpleNamespace(store=store, report=report, operations=Operations(schedules))


def phases(cluster):
    return [each.phase for each in cluster.operations.listed()]


@pytest.mark.parametrize(
    ("last", "phase"),
    [
        ({}, "silent at eu/eu-0"),
        ({"has_stopped": True}, "stopped at eu/eu-0"),
        ({"failure": "full"}, "failing at eu/eu-0: full"),
    ],
)
def test_one_standby_takes_over_until_the_regions_own_command_works_again(cluster, last, phase):
    assert (cluster.report("own"), cluster.report("a"), phases(cluster)) == (True, False, ["scheduled"])
    cluster.report("own", **last)
    cluster.store.at_ms += 0 if last else SILENCE_MS_MAX + 1
    assert phases(cluster) == [phase]
    assert [cluster.report("a"), cluster.report("b"), cluster.report("own", failure="full")] == [True, False, False]
    assert [cluster.report("own"), cluster.report("a"), cluster.report("a", has_stopped=True)] == [True, False, False]
    assert phases(cluster) == ["scheduled"]


def test_each_region_has_its_own_schedule_which_is_cancelled_once_it_has_stopped(cluster):
    assert cluster.report("own") == cluster.report("a", region="us") is True
    first = cluster.operations.listed()[0].id
    with pytest.raises(ConfigError, match="stop its `everwrite backup` commands first"):
        trio.run(cluster.operations.cancel, first)
    cluster.report("own", has_stopped=True)
    trio.run(cluster.operations.cancel, first)
    assert [each.subject for each in cluster.operations.listed()] == ["us to /b"]

"""A schedule that several commands share: takeovers, and what the cluster hears of failures."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from everwrite.errors import BackupError
from everwrite.server.services.backup import schedule
from everwrite.server.services.backup.archiving import LogCopier
from everwrite.server.services.backup.nodes import Nodes
from everwrite.server.tools.cmdline.data import shared_schedule
from everwrite.server.tools.cmdline.support.node_api import node_session
from tests.server.services.backup.conftest import moment
from tests.server.services.backup.test_restore import Archiving
from tests.support import eventually

pytestmark = pytest.mark.slow

PLAN = schedule.BackupPlan(every_seconds=3600, archive_seconds=0.01)


class Stopped(BaseException):
    pass


@contextmanager
def standby(ew, server, monkeypatch, cluster):
    """`cluster(turn)` stands for the cluster's answer to a report."""

    def report(self):
        if stop.is_set() and not self._turn.has_stopped:
            if threading.current_thread().name != "backup-turn":
                raise Stopped
            return False
        return cluster(self._turn)

    stop, observer = threading.Event(), Archiving(ew, None)
    monkeypatch.setattr(shared_schedule.SharedSchedule, "_report", report)
    monkeypatch.setattr(shared_schedule, "REPORT_SECONDS", 0.02)
    monkeypatch.setattr(shared_schedule, "SILENCE_MS_MAX", 0)
    with node_session(server.address) as fetch, ThreadPoolExecutor(1) as pool:
        nodes = Nodes(fetch)
        command = shared_schedule.SharedSchedule(
            nodes, lambda: observer.repository, observer, server.address, nodes.layout().region
        )
        running = pool.submit(command.run, PLAN)
        try:
            yield observer
        finally:
            stop.set()
            assert isinstance(running.exception(), Stopped)


def test_the_time_before_a_takeover_is_restorable_and_a_lost_turn_ends_the_lock(ew, server, monkeypatch):
    reports, has_turn = [], False
    with standby(ew, server, monkeypatch, lambda turn: reports.append(turn.failure) or has_turn) as observer:
        eventually(lambda: reports)
        server.redis.set("order", 1)
        at_ms = moment()
        server.redis.set("order", 2)
        has_turn = True
        eventually(lambda: observer.backups)
        observer.reach(at_ms)
        has_turn = False
        eventually(lambda: not ew.objects("locks"))
    ew.restore(server, f"--at={at_ms}", "--existing=overwrite")
    assert server.redis.get("order") == b"1"


def test_a_standby_reports_a_destination_that_it_cannot_use_and_does_not_exit(ew, server, monkeypatch):
    def refuse(*_):
        raise BackupError("the disk is read-only")

    monkeypatch.setattr(schedule.Repository, "prepare", refuse)
    reports = []
    with standby(ew, server, monkeypatch, lambda turn: reports.append(turn.failure) or True):
        eventually(lambda: reports[-5:] == ["the disk is read-only"] * 5)


def test_a_hung_archive_is_a_failure(ew, server, monkeypatch):
    reports, released = [], threading.Event()
    monkeypatch.setattr(schedule, "ROUND_SECONDS_MAX", 0.1)
    with standby(ew, server, monkeypatch, lambda turn: reports.append(turn.failure) or True) as observer:
        eventually(lambda: observer.backups)
        monkeypatch.setattr(LogCopier, "advance", lambda _self, _backup, archive: released.wait() and archive)
        try:
            eventually(lambda: reports[-1:] == ["the log archive makes no progress"])
        finally:
            released.set()
        eventually(lambda: reports[-1] == "")

"""A write that finds no space waits while maintenance can free some."""

import pytest

from everwrite.replica.space.disk_budget import DiskBudget, Footprint

MB = 1 << 20


class Host:
    """A store on a volume of 64 MB without free space, of which old log takes `log_bytes`."""

    def __init__(self, log_bytes):
        self.is_lacking, self._log_bytes, self._free = True, log_bytes, 0

    def release_log(self):
        self._free, self._log_bytes = self._log_bytes, 0

    def space(self):
        return 64 * MB, self._free, 0

    def footprint(self, _keep_bytes):
        return Footprint(64 * MB - self._log_bytes - self._free, 0, 0, 0, self._log_bytes, self._log_bytes)

    def lacks_space(self):
        return self.is_lacking

    def hurry(self):
        pass


@pytest.fixture
def now(monkeypatch):
    now = [100.0]
    monkeypatch.setattr("everwrite.replica.space.disk_budget.time", type("Clock", (), {"monotonic": lambda: now[0]}))
    return now


def budget_of(host):
    budget = DiskBudget(host)
    budget.attach(host, "data")
    budget.delay()
    return budget


@pytest.mark.parametrize("log_bytes", [12 * MB, 50 * MB], ids=["paced", "with ample headroom"])
def test_a_refused_write_is_repeated_also_if_space_has_just_been_found(log_bytes, now):
    budget = budget_of(host := Host(log_bytes))
    assert budget.take_postponed(False)
    host.is_lacking = False
    assert budget.take_postponed(False)
    now[0] += 1
    assert not budget.take_postponed(False)


def test_a_write_waits_for_the_retry_of_a_flush_after_the_log_was_released(now):
    budget = budget_of(host := Host(50 * MB))
    host.release_log()
    for _ in range(10):
        assert budget.take_postponed(False)
        now[0] += 0.2
    host.is_lacking = False
    assert budget.take_postponed(False)


def test_a_lack_of_space_that_the_volume_does_not_show_refuses_at_once(now):
    budget = budget_of(host := Host(50 * MB))
    host.release_log()
    now[0] += 1
    assert not budget.take_postponed(False)

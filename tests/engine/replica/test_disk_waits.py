"""A write that finds no space waits while maintenance can free some."""

import pytest

from everwrite.replica.space.disk_budget import DiskBudget, Footprint

MB = 1 << 20


class Host:
    """A store on a volume of 64 MB without free space, of which old log takes `log_bytes`."""

    def __init__(self, log_bytes):
        self.is_lacking, self._log_bytes = True, log_bytes

    def space(self):
        return 64 * MB, 0, 0

    def footprint(self, _keep_bytes):
        return Footprint(64 * MB - self._log_bytes, 0, 0, 0, self._log_bytes, self._log_bytes)

    def lacks_space(self):
        return self.is_lacking

    def hurry(self):
        pass


@pytest.mark.parametrize("log_bytes", [12 * MB, 50 * MB], ids=["paced", "with ample headroom"])
def test_a_refused_write_is_repeated_also_if_space_has_just_been_found(log_bytes, monkeypatch):
    now = [100.0]
    monkeypatch.setattr("everwrite.replica.space.disk_budget.time", type("Clock", (), {"monotonic": lambda: now[0]}))
    host = Host(log_bytes)
    budget = DiskBudget(host)
    budget.attach(host, "data")
    budget.delay()
    assert budget.take_postponed(False)
    host.is_lacking = False
    assert budget.take_postponed(False)
    now[0] += 1
    assert not budget.take_postponed(False)

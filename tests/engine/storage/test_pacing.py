"""Flushes and compactions give way to readers, unless they are behind. Only a job with time to rest syncs often."""

import time
from random import Random

import pytest

from everwrite.storage.compactor import Compactor
from everwrite.storage.lsm import Lsm
from tests.support.native import MemoryFiles, WatchedFiles

VALUES = {b"%04d" % number: Random(number).randbytes(4000) for number in range(2000)}


class Job:
    """A map with one table and a frozen memtable. `beside` runs whenever a job writes to a table."""

    def __init__(self):
        self.syncs, self.beside = 0, None
        self.lsm = Lsm(WatchedFiles(MemoryFiles(), self.watch), "lsm", mapped_reads=False)
        self.lsm[b"0000"] = self.lsm[b"old"] = b"old"
        self.lsm.freeze(b"")
        self.lsm.flush_frozen()
        for key, value in VALUES.items():
            self.lsm[key] = value
        self.lsm.freeze(b"")

    def watch(self, call, path, _size):
        if self.beside and path.endswith(b".table"):
            self.syncs += call == "sync"
            if call == "write":
                self.beside(self)
                time.sleep(0.002)  # counts as work, and so earns a rest also on a busy machine

    def idle(self):
        pass

    def read(self):
        assert self.lsm[b"old"] == b"old"

    def write_fast(self):
        self.lsm[b"new"] = bytes(1 << 20)


@pytest.mark.slow
@pytest.mark.parametrize("compacts", [False, True])
@pytest.mark.parametrize(("beside", "rests"), [(Job.idle, False), (Job.read, True), (Job.write_fast, False)])
def test_a_job_rests_while_the_map_is_in_use_and_it_keeps_up(compacts, beside, rests):
    job = Job()
    if compacts:
        job.lsm.flush_frozen()
    job.beside = beside
    if compacts:
        Compactor(job.lsm).compact_all()
    else:
        job.lsm.flush_frozen()
    assert job.syncs > 1 if rests else job.syncs == 1
    assert {key: job.lsm[key] for key in VALUES} == VALUES


@pytest.mark.slow
def test_a_job_syncs_often_between_the_batches_of_a_follower():
    job, uses = Job(), [Job.read]
    job.beside = lambda _: uses and uses.pop()(job)
    job.lsm.flush_frozen()
    assert job.syncs > 1


@pytest.mark.slow
def test_a_flush_does_not_rest_while_another_memtable_waits():
    job = Job()
    job.lsm[b"next"] = b""
    job.lsm.freeze(b"")
    job.beside = Job.read
    job.lsm.flush_frozen()
    assert job.syncs == 1


@pytest.mark.slow
def test_a_compaction_does_not_rest_on_a_low_disk():
    job = Job()
    job.lsm.flush_frozen()
    job.beside = Job.read
    Compactor(job.lsm, lacks_space=lambda: True).compact_all()
    assert job.syncs == 1

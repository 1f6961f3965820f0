"""Steps of expiry and of freeing read little, and do not wait for the device."""

import errno
from random import Random

import pytest

from everwrite.api.database import Database
from everwrite.bindings import access
from everwrite.bindings.expired_keys import count_expired, reap_some
from everwrite.bindings.freeing_steps import FreeingSteps
from everwrite.crdt.key_filter import ALL_KEYS
from everwrite.crdt.ttl.expiry_bound import ExpiryBound
from everwrite.keys.ttl.expiry import ReapScan
from everwrite.replica.repair.leaf_scan import rebuild
from tests.support import native
from tests.support.cold_disk import ColdDisk
from tests.support.native import FaultyFiles

START_MS = 1_800_000_000_000


class Disk:
    """A read in the background misses with the probability `miss_rate`."""

    def __init__(self):
        self.rng, self.miss_rate, self.reads, self.blocking_reads = Random(0), 0.0, 0, 0

    def decide(self, call, _size):
        self.reads += call.startswith("pread")
        self.blocking_reads += call == "pread"
        return errno.EAGAIN if call == "preadv2" and self.rng.random() < self.miss_rate else None

    def turn_cold(self, store, miss_rate):
        store.compact()
        store.set_time(START_MS + 2000)
        self.miss_rate, self.reads, self.blocking_reads = miss_rate, 0, 0


@pytest.fixture
def disk():
    return Disk()


@pytest.fixture
def store(tmp_path, disk):
    files = FaultyFiles(disk.decide, durable=False)
    with Database(tmp_path, "os", files=files, background=False, mapped_reads=False, now_ms=START_MS) as opened:
        yield opened


def fill(store, key, count):
    fields = {b"%04d" % number: Random(number).randbytes(200) for number in range(count)}
    store.map(key).set(fields)
    return list(fields)


@pytest.mark.parametrize("miss_rate", [0.5, 1.0])
def test_freeing_waits_only_for_a_device_that_never_answers(store, disk, miss_rate):
    store.defer_freeing()
    fill(store, b"k", 1000)
    store.delete(b"k")
    disk.turn_cold(store, miss_rate)
    steps = FreeingSteps(store)
    assert any(not steps.step(300) for _ in range(2000))
    assert disk.reads > 0
    assert bool(disk.blocking_reads) == (miss_rate == 1)
    assert store.free_deleted() == 0
    store.map(b"k").set({b"new": b"1"})
    assert (dict(store.map(b"k")), store.digest_leaves()) == ({b"new": b"1"}, rebuild(store))
    assert store.verify().entries < 10


@pytest.mark.parametrize("miss_rate", [0.5, 1.0])
def test_removing_fields_waits_only_for_a_device_that_never_answers(store, disk, miss_rate):
    for field in fill(store, b"k", 400)[::20]:
        native.field_expire_at(store, b"k", field, START_MS + 1000)
    disk.turn_cold(store, miss_rate)
    scan = ReapScan()
    assert sum(store.reap_expired(100, scan=scan) for _ in range(200)) == 20
    assert bool(disk.blocking_reads) == (miss_rate == 1)
    assert (len(store.map(b"k")), access.has_field_ttls(store, b"k")) == (380, False)


def test_a_step_reads_only_the_collections_that_it_removes(store, disk):
    for number in range(20):
        fill(store, b"%d" % number, 100)
        store.expire(b"%d" % number, 1)
    disk.turn_cold(store, 0)
    assert store.reap_expired(50, scan=ReapScan()) == 101
    assert 0 < disk.reads < 40, "a collection has about 6 blocks"


@pytest.mark.parametrize("is_chosen", [False, True])
def test_expiry_beside_an_absent_node_does_not_wait_for_the_device(tmp_path, is_chosen):
    disk = ColdDisk()
    options = {"background": False, "mapped_reads": False, "block_cache_bytes": 0, "now_ms": START_MS}
    with Database(tmp_path, "os", files=disk.files, **options) as store:
        for number in range(60):
            store.put(b"k%d" % number, Random(number).randbytes(2000), ttl=1)
        store.compact()
        store.set_time(START_MS + 2000)
        disk.evict()
        scan, cursor, bound = ReapScan(), b"", ExpiryBound(START_MS + 2000, None)
        assert any(not count_expired(store, 50, scan)[2] for _ in range(200))
        assert count_expired(store)[0][0] == 60
        disk.evict()
        for _ in range(30):
            if is_chosen:
                _, cursor = reap_some(store, 50, bound, ALL_KEYS, 0, cursor, scan)
            else:
                _, cursor = reap_some(store, 50, bound, None, 0, cursor, scan)
        assert (disk.stalls, scan.unfinished, count_expired(store)[0][0]) == ([], False, 0)

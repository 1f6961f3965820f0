"""Short-lived keys while a replica is away take bounded memory, and their space returns afterwards."""

import threading
from contextlib import contextmanager

import pytest

import everwrite
from everwrite.api.database import open_database
from tests.engine.replica.test_whole_key_memory import MIB, heap_bytes
from tests.engine.replica.ttl.test_lifetime_records import NOW_MS, at
from tests.support import eventually
from tests.support.sampling import brief
from tests.support.stores import exchange

KEYS = brief(500_000, 10_000_000)
KEYS_PER_SECOND = 10_000
LOG_KEEP_BYTES = 32 * MIB
OPTIONS = {
    "now_ms": NOW_MS,
    "memtable_bytes": 32 * MIB,
    "block_cache_bytes": 64 * MIB,
    "log_keep_bytes": LOG_KEEP_BYTES,
}


@contextmanager
def sampled_heap():
    """Yields a list that grows by the size of the heap, twice a second."""
    samples, done = [heap_bytes()], threading.Event()

    def sample():
        while not done.wait(0.5):
            samples.append(heap_bytes())

    thread = threading.Thread(target=sample)
    thread.start()
    try:
        yield samples
    finally:
        done.set()
        thread.join()


def disk_bytes(db):
    return db.stats()["table_bytes"], db.stats()["log_bytes"]


def write_short_lived_keys(db, second):
    with db.batch():
        for number in range(KEYS_PER_SECOND):
            key = b"%d:%d" % (second, number)
            if number % 3 == 0:
                db.put(key, b"value", ttl=1)
            else:
                db.counter(key).increment() if number % 3 == 1 else db.set(key).add(b"member")
                db.expire(key, 1)


@pytest.mark.soak
def test_memory_is_bounded_and_the_space_returns(tmp_path):
    with open_database(tmp_path / "a", "os", **OPTIONS) as a, open_database(tmp_path / "b", "os", **OPTIONS) as away:
        members = [a.store_id, away.store_id]
        for db in (a, away):
            db[b"hello"] = b""
        exchange(a, away)
        with sampled_heap() as heap:
            for second in range(KEYS // KEYS_PER_SECOND):
                at(second, a, away)
                write_short_lived_keys(a, second)
                a.collect(members)
            assert a.key_count() == KEYS + 1
            assert max(heap) - heap[0] < 200 * MIB
            held_bytes, _ = disk_bytes(a)

            at(KEYS, a, away)
            for _ in range(4):
                everwrite.sync(a, away)
                for db in (a, away)[: 1 + (a.key_count() == 1)]:
                    db.collect(members)
            assert [db.key_count() for db in (a, away)] == [1, 1]
            # Nothing asks for a compaction.
            eventually(lambda: max(disk_bytes(db)[0] for db in (a, away)) < held_bytes / 100, seconds=300)
        assert max(disk_bytes(db)[1] for db in (a, away)) < 4 * LOG_KEEP_BYTES
        assert max(heap) - heap[0] < 400 * MIB

"""Small steps of expiry get past the keys that another store has to remove."""

from __future__ import annotations

import errno
from collections.abc import Iterator
from itertools import cycle
from pathlib import Path
from random import Random

import pytest

from everwrite.api.database import Database, open_database
from everwrite.keys.ttl.expiry import ReapScan
from tests.support.native import FaultyFiles, MemoryFiles

START_MS = 1_800_000_000_000


def open_store() -> Database:
    return open_database("/data", "os", files=MemoryFiles(), background=False, now_ms=START_MS)


@pytest.fixture
def store() -> Iterator[Database]:
    with open_store() as opened:
        yield opened


def add_foreign(store: Database, keys: list[bytes]) -> None:
    with open_store() as other:
        for key in keys:
            other.put(key, b"v", ttl=1)
        store.join_states(other.answer(store.question(keys)))


def count_steps(store: Database, scan: ReapScan, limit: int) -> int:
    for steps in range(1, 10_000):
        store.reap_expired(limit, scan=scan)
        if not scan.unfinished:
            return steps
    raise AssertionError("the scan does not end")


@pytest.mark.parametrize("limit", [1, 10])
def test_each_key_is_looked_at_once(store: Database, limit: int) -> None:
    add_foreign(store, [b"%04d" % number for number in range(1000) if number % 10])
    for number in range(0, 1000, 10):
        store.put(b"%04d" % number, b"v", ttl=1)
    store.set_time(START_MS + 2000)
    assert 1000 // (limit + 1) <= count_steps(store, ReapScan(), limit) <= 1000 // limit + 2
    assert (store.key_count(), store.reap_due) == (900, False)
    store.set_time(START_MS + 62_000)
    count_steps(store, ReapScan(), limit)
    assert store.key_count() == 0


def test_a_key_that_arrives_behind_the_cursor_is_removed_too(store: Database) -> None:
    add_foreign(store, [b"b%d" % number for number in range(50)])
    store.set_time(START_MS + 2000)
    store.reap_expired(10, scan=(scan := ReapScan()))
    add_foreign(store, [b"a"])
    for seconds in (62, 63):
        store.set_time(START_MS + 1000 * seconds)
        count_steps(store, scan, 10)
    assert store.key_count() == 0


@pytest.mark.slow
def test_a_scan_of_only_foreign_keys_gives_up(store: Database) -> None:
    add_foreign(store, [b"%d" % number for number in range(18_000)])
    store.set_time(START_MS + 2000)
    assert (count_steps(store, ReapScan(), 1000), store.reap_due) == (16, False)


@pytest.mark.parametrize("answers", [True, False])
def test_steps_do_not_wait_for_the_device_unless_it_never_answers(tmp_path: Path, answers: bool) -> None:
    rng, blocking_reads, misses = Random(0), [], cycle([True, not answers])

    def decide(call: str, size: int) -> int | None:
        if call == "pread":
            blocking_reads.append(size)
        return errno.EAGAIN if call == "preadv2" and next(misses) else None

    options = {"files": FaultyFiles(decide, durable=False), "background": False, "mapped_reads": False, "pack_bytes": 0}
    with Database(tmp_path, "os", now_ms=START_MS, **options) as store:
        for number in range(100):
            store.put(b"%d" % number, rng.randbytes(3000), ttl=1 + number % 2 * 100)
        store.compact()
        store.set_time(START_MS + 2000)
        blocking_reads.clear()
        assert count_steps(store, ReapScan(), 1000) > 1
        assert bool(blocking_reads) != answers
        assert store.key_count() == 50

"""Disk space returns after deletes, and a store without garbage is left alone."""

from __future__ import annotations

import itertools
import random
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from everwrite.api.database import Database
from everwrite.crdt.clock import covers
from tests.support import eventually

KEYS = [b"key:%d" % number for number in range(600)]
VALUE_BYTES = 10_000
ALL_BYTES = len(KEYS) * VALUE_BYTES


@pytest.fixture
def db(tmp_path: Path) -> Iterator[Database]:
    with Database(tmp_path / "store", "os", background=False, log_keep_bytes=1 << 20, segment_bytes=1 << 20) as store:
        yield store


def values(seed: int = 0, size: int = VALUE_BYTES) -> dict[bytes, bytes]:
    source = random.Random(seed)
    return {key: source.randbytes(size) for key in KEYS}


def settle(db: Database) -> None:
    for check in range(3):
        while db.maintenance.reclaim(1e6 * check):
            pass


def delete(db: Database) -> None:
    for key in KEYS:
        del db[key]


def shrink(db: Database) -> None:
    db.put_many(dict.fromkeys(KEYS, b"small"))


@pytest.mark.sample(default=1)
@pytest.mark.parametrize(("change", "flushed"), list(itertools.product([delete, shrink], [False, True])))
def test_space_returns(db: Database, change: Callable[[Database], None], flushed: bool) -> None:
    db.put_many(values())
    db[b"kept"] = b"value"
    db.compact(keep_log=True)
    change(db)
    if flushed:
        # As after a restart: only the files tell of the garbage.
        db.put_many({b"filler": b""})
        flush(db)
    assert db.maintenance.estimate_garbage() > 0.9 * ALL_BYTES
    settle(db)
    assert db.stats()["table_bytes"] < ALL_BYTES / 20
    assert db[b"kept"] == b"value"
    assert len(db) == 1 + flushed + (len(KEYS) if change is shrink else 0)


def flush(db: Database) -> None:
    """Snapshots set memtables aside, and maintenance flushes them when there are many."""
    before = db.stats()["flushes"]
    for number in range(10):
        db[b"filler"] = b"%d" % number
        db.snapshot().close()
    db.maintain()
    assert db.stats()["flushes"] > before


def test_overwrites_in_memory_and_few_deletes_start_no_compaction(db: Database) -> None:
    db.put_many(values())
    db.compact(keep_log=True)
    assert db.maintenance.estimate_garbage() == 0
    db.put_many(values(seed=1))
    for key in KEYS[:30]:
        del db[key]
    before = db.stats()["compactions"]
    settle(db)
    assert db.stats()["compactions"] == before


@pytest.mark.slow
def test_only_the_tables_with_garbage_are_rewritten(tmp_path):
    with Database(tmp_path, "os", background=False, table_bytes=1 << 20) as db:
        db.put_many(values(size=40_000))
        db.compact()
        for key in sorted(KEYS)[:130]:
            del db[key]
        before = db.stats()
        settle(db)
        assert before["table_bytes"] - db.stats()["table_bytes"] > 120 * 40_000
        assert db.stats()["bytes_compacted"] - before["bytes_compacted"] < 2 << 20


def test_tombstones_count_once_they_are_stable(db: Database) -> None:
    db.put_many(values(size=1))
    delete(db)
    db.compact(keep_log=True)
    assert db.maintenance.estimate_garbage() == 0
    db.collect()
    assert db.maintenance.estimate_garbage() > 0.8 * db.stats()["table_bytes"] > 0


def test_a_quiet_store_flushes_to_cut_its_log(db: Database) -> None:
    for _ in range(20):
        db[b"key"] = bytes(1 << 20)
    del db[b"key"]
    assert db.stats()["log_bytes"] > 20 << 20
    settle(db)
    assert 1 << 20 <= db.stats()["log_bytes"] < 4 << 20


@pytest.mark.slow
def test_an_idle_store_without_fsync_makes_its_deletes_stable(tmp_path: Path) -> None:
    with Database(tmp_path / "store", "os") as db:
        db[b"key"] = b"value"
        del db[b"key"]
        deleted = db.applied_dict()
        eventually(lambda: db.collect(wait=False).horizon == deleted)


def test_deletes_become_stable_although_a_later_write_is_not_synced(tmp_path):
    with Database(tmp_path / "store", "always") as db:
        db[b"key"] = b"value"
        del db[b"key"]
        deleted = db.applied_dict()
        db.set_time(db.wall_ms() + 6000)
        db.sync_when_due()
        db.system_set(b"later", b"", wait=False)
        eventually(lambda: covers(db.collect(wait=False).horizon, deleted))


@pytest.mark.slow
def test_a_sample_reads_a_few_blocks_of_each_run(db: Database) -> None:
    source, runs, samples = random.Random(0), 5, 32
    for run in range(runs):
        db.put_many({b"%d:%d" % (number, run): source.randbytes(3_000) for number in range(400 if run else 2_000)})
        if run:
            flush(db)
        else:
            db.compact(keep_log=True)
    oldest = db.maintenance.compactor.tables()[-1]
    assert db.stats()["sorted_runs"] >= runs

    def bytes_read() -> int:
        return int(Path("/proc/thread-self/io").read_text(encoding="ascii").split()[1])

    before = bytes_read()
    assert db.maintenance.sample_garbage({oldest.number}, samples, flushed=True) == {oldest: 0}
    assert 0 < bytes_read() - before < samples * runs * (16 << 10)

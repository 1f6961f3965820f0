"""Writers that outrun the flush of memory tables."""

from __future__ import annotations

import errno
import threading
from pathlib import Path

import pytest

import everwrite
from everwrite.api.database import open_database
from tests.support import eventually
from tests.support.native import MemoryFiles, WatchedFiles

VALUE = b"x" * 1000


@pytest.mark.slow
def test_a_writer_that_looks_is_told_before_its_commits_wait(tmp_path: Path) -> None:
    flushed, done = threading.Event(), threading.Event()
    with open_database(tmp_path, "os", memtable_bytes=1 << 17) as store:
        store.maintenance.writers_look = True
        store.maintenance.before_flush = flushed.wait
        written = 0
        while not store.crowded:
            store[b"%08d" % written] = VALUE
            written += 1
        assert written * len(VALUE) > 1 << 17

        # Commits don't wait yet, though nothing is flushed; they do when there is twice as much.
        def write_on() -> None:
            for number in range(written * 3 // 2, written * 4):
                store[b"%08d" % number] = VALUE
            done.set()

        for number in range(written, written * 3 // 2):
            store[b"%08d" % number] = VALUE
        writer = threading.Thread(target=write_on)
        writer.start()
        assert not done.wait(0.2)
        flushed.set()
        writer.join()
        eventually(lambda: not store.crowded, what="the tables are flushed")
        assert len(store) == written * 4


def test_on_a_full_disk_nobody_waits_for_a_flush() -> None:
    """Writes are refused there, and everything else goes on."""
    full = threading.Event()

    def fault(operation: str, _path: bytes, _size: int) -> int | None:
        return errno.ENOSPC if full.is_set() and operation in {"create", "write", "allocate"} else None

    stands = threading.Event()
    files = WatchedFiles(MemoryFiles(), fault)
    with open_database("/db", "os", memtable_bytes=1 << 17, segment_bytes=1 << 20, files=files) as store:
        store.maintenance.writers_look = True
        store.maintenance.before_flush = stands.wait
        written = 0
        while not store.crowded:
            store[b"%08d" % written] = VALUE
            written += 1
        full.set()
        stands.set()

        def write_on() -> None:
            for number in range(written, written + 1000):
                store[b"%08d" % number] = VALUE * 100

        with pytest.raises(everwrite.ReadOnlyError):
            write_on()
        assert not store.crowded
        assert store[b"%08d" % 0] == VALUE


@pytest.mark.slow
def test_stores_with_the_same_writes_flush_at_different_fills() -> None:
    def first_flush() -> int:
        files, written = MemoryFiles(), 0
        with open_database("/data", "os", files=files, memtable_bytes=1 << 20) as store:
            while not store.stats()["flushes"] + store.stats()["frozen"]:
                store[b"%08d" % written] = VALUE
                written += 1
                if written % 10 == 0:
                    store.maintain()
            return written

    fills = {first_flush() for _ in range(8)}
    assert len(fills) > 1
    assert min(fills) > 0.7 * max(fills)

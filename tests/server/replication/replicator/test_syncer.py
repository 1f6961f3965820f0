"""`Syncer`: commits on a thread, with a device whose syncs the test holds or fails."""

from __future__ import annotations

import errno
import select
import threading
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path

import pytest

from everwrite.api.database import Database
from everwrite.errors import ClosedError, StorageError
from everwrite.server.replication.replicator.syncer import Syncer
from tests.support.native import FaultyFiles

TIMEOUT = 20.0


class Device:
    """Counts the log syncs of syncer threads, which wait for `open` and fail with `error`."""

    def __init__(self) -> None:
        self.syncs = 0
        self.error: int | None = None
        self.entered, self.open = threading.Event(), threading.Event()
        self.open.set()

    def decide(self, call: str, size: int) -> int | None:
        if call != "fdatasync" or threading.current_thread().name != "everwrite-sync":
            return None
        self.syncs += 1
        self.entered.set()
        self.open.wait(TIMEOUT)
        return self.error


@pytest.fixture
def device() -> Device:
    return Device()


@pytest.fixture
def store(tmp_path: Path, device: Device) -> Iterator[Database]:
    opened = Database(tmp_path / "store", "always", files=FaultyFiles(device.decide, durable=False))
    yield opened
    device.open.set()
    with suppress(StorageError):
        opened.close()


@pytest.fixture
def batches(tmp_path: Path) -> list[bytes]:
    """Changes of another store: applying one appends to the log without a commit."""
    with Database(tmp_path / "source", "interval") as source:
        for number in range(3):
            source[b"key %d" % number] = b"value"
        stream = source.open_stream({})
        return list(iter(lambda: stream.next_batch(1, empty=False), None))


def readable(syncer: Syncer, timeout: float = TIMEOUT) -> bool:
    return bool(select.select([syncer.descriptor], [], [], timeout)[0])


def is_durable(store: Database) -> bool:
    numbers = store.statistics()
    return numbers["log_durable"] == numbers["log_end"]


def test_a_commit_makes_the_log_durable_and_reports_the_own_timestamp(store: Database, batches: list[bytes]) -> None:
    with closing(Syncer(store)) as syncer:
        store[b"own"] = b"value"
        store.apply_batch(batches[0])
        assert (syncer.collect(), readable(syncer, 0), is_durable(store)) == (0, False, False)
        syncer.submit()
        assert readable(syncer)
        assert (syncer.collect(), readable(syncer, 0), is_durable(store)) == (store.last_timestamp, False, True)


def test_a_commit_is_owed_from_its_request_until_it_is_collected(store: Database, device: Device) -> None:
    with closing(Syncer(store)) as syncer:
        store.system_set(b"entry", b"", wait=False)
        written = store.last_timestamp
        assert not syncer.owes(written)
        device.open.clear()
        syncer.submit()
        assert device.entered.wait(TIMEOUT)
        assert (syncer.collect(), syncer.owes(written)) == (0, True)
        device.open.set()
        assert readable(syncer)
        assert syncer.owes(written)
        assert (syncer.collect(), syncer.owes(written), syncer.owes(written + 1)) == (written, False, False)


def test_requests_during_a_commit_coalesce_and_reads_go_on(
    store: Database, device: Device, batches: list[bytes]
) -> None:
    with closing(Syncer(store)) as syncer:
        device.open.clear()
        store.apply_batch(batches[0])
        syncer.submit()
        assert device.entered.wait(TIMEOUT)
        for batch in batches[1:]:
            store.apply_batch(batch)
            syncer.submit()
        assert store[b"key 2"] == b"value"
        assert not readable(syncer, 0)
        device.open.set()
        while not is_durable(store):
            assert readable(syncer)
            syncer.collect()
    assert device.syncs == 2


def test_a_failed_sync_is_raised(store: Database, device: Device, batches: list[bytes]) -> None:
    with closing(Syncer(store)) as syncer:
        device.error = errno.EIO
        store.apply_batch(batches[0])
        syncer.submit()
        assert readable(syncer)
        with pytest.raises(StorageError, match="Input/output error"):
            syncer.collect()


def test_the_store_may_be_closed_first(store: Database) -> None:
    syncer = Syncer(store)
    store.close()
    syncer.submit()
    assert readable(syncer)
    with pytest.raises(ClosedError):
        syncer.collect()
    syncer.close()
    syncer.close()
    assert syncer.descriptor == -1


def test_the_thread_of_a_dropped_syncer_ends(store: Database) -> None:
    before = set(threading.enumerate())
    syncer = Syncer(store)
    [thread] = set(threading.enumerate()) - before
    del syncer
    thread.join(TIMEOUT)
    assert not thread.is_alive()

"""Writers that wait for the device together: those who come while one of them syncs share the next write and sync."""

from __future__ import annotations

import errno
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import everwrite
from everwrite.api.database import Database, open_database
from tests.support import eventually
from tests.support.native import MemoryFiles, WatchedFiles

FOLLOWERS = 8


class Device:
    """Holds up the first sync of the log once armed, and answers the calls after it with `answers`."""

    def __init__(self, *, maps: bool = True) -> None:
        self.maps = maps
        self.armed = False
        self.held = threading.Event()
        self.go_on = threading.Event()
        self.answers: dict[str, int] = {}

    def __call__(self, operation: str, path: bytes, _size: int) -> int | None:
        if operation == "map" and not self.maps:
            return errno.ENODEV
        if not self.armed or b"wal" not in path:
            return None
        if self.held.is_set():
            return self.answers.get(operation) if self.go_on.is_set() else None
        if operation == "sync":
            self.held.set()
            assert self.go_on.wait(60)
        return None


def write_together(
    memory: MemoryFiles, device: Device, answers: dict[str, int], check: Callable[[Database], None]
) -> list[str]:
    """What became of one write that the device holds up, and of those of others who come meanwhile."""
    db = open_database("db", files=WatchedFiles(memory, device), durability="always")

    def write(number: int) -> str:
        try:
            db[b"%d" % number] = b"value"
        except everwrite.StorageError as error:
            return str(error)
        return "written"

    db[b"before"] = b"value"
    device.armed = True
    with ThreadPoolExecutor(FOLLOWERS + 1) as threads:
        outcomes = [threads.submit(write, 0)]
        assert device.held.wait(60)
        outcomes += [threads.submit(write, number + 1) for number in range(FOLLOWERS)]
        eventually(lambda: len(db) == FOLLOWERS + 2)
        device.answers = answers
        device.go_on.set()
        results = [outcome.result(60) for outcome in outcomes]
    device.armed = False
    check(db)
    db.close()
    return results


def test_those_who_come_during_a_sync_share_the_next() -> None:
    memory, device = MemoryFiles(), Device()
    syncs = []
    assert write_together(memory, device, {}, lambda db: syncs.append(db.stats()["syncs"])) == ["written"] * 9
    # The write before, the one that was held up, and all others.
    assert syncs == [3]


def test_what_was_acknowledged_together_outlives_a_power_loss() -> None:
    memory, device = MemoryFiles(), Device()
    lost: list[MemoryFiles] = []

    def take_power(_db: Database) -> None:
        lost.append(memory.copy())
        lost[0].crash()

    assert write_together(memory, device, {}, take_power) == ["written"] * 9
    with open_database("db", files=lost[0]) as db:
        assert set(db) == {b"before", *(b"%d" % number for number in range(FOLLOWERS + 1))}


@pytest.mark.parametrize("operation", ["write", "sync"])
def test_all_hear_of_a_failure_that_one_meets(operation: str) -> None:
    memory, device = MemoryFiles(), Device()
    failed = []
    results = write_together(memory, device, {operation: errno.EIO}, lambda db: failed.append(db.failed_with))
    assert results[0] == "written"
    assert "written" not in results[1:]
    assert failed != [None]
    with open_database("db", files=memory) as db:
        assert db[b"0"] == b"value"


def test_without_space_everybody_tries_and_nobody_waits_for_ever() -> None:
    # Where files can't be mapped, blocks are promised only when they are written.
    memory, device = MemoryFiles(), Device(maps=False)

    def space_is_back(db: Database) -> None:
        db[b"after"] = b"value"

    results = write_together(memory, device, {"write": errno.ENOSPC}, space_is_back)
    assert results[0] == "written"
    assert "written" not in results[1:]
    with open_database("db", files=memory) as db:
        assert len(db) == FOLLOWERS + 3


@pytest.mark.parametrize("on_disk", [False, True])
def test_threads_that_come_back_and_threads_that_do_not_are_all_answered(tmp_path: Path, on_disk: bool) -> None:
    # Who leads waits for those who wrote lately. Here some write once only, others on and on.
    writes = [1, 2, 4, 8, 16, 32, 64, 128]
    db = open_database(tmp_path / "db", files=None if on_disk else MemoryFiles(), durability="always")

    def write(number: int) -> None:
        for count in range(writes[number]):
            db[b"%d %d" % (number, count)] = b"value"

    with ThreadPoolExecutor(len(writes)) as threads:
        for outcome in [threads.submit(write, number) for number in range(len(writes))]:
            outcome.result(60)
    assert len(db) == sum(writes)
    assert db.stats()["log_durable"] == db.stats()["log_end"]
    db.close()

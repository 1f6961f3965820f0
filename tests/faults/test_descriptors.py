"""A store in a process that really runs out of file descriptors."""

from __future__ import annotations

import errno
import subprocess
import sys
from pathlib import Path

import pytest

from everwrite.api.database import open_database
from tests.support.native import FaultyFiles, MemoryFiles, WatchedFiles

WRITER = """
import errno, os, resource, sys, time
import everwrite
from everwrite.api.database import open_database

def put():
    db[b"%d" % len(written)] = b"v" * 2000
    written.append(1)

written, hoard = [], []
db = open_database(sys.argv[1], sys.argv[2], memtable_bytes=1 << 14, segment_bytes=1 << 14)
resource.setrlimit(resource.RLIMIT_NOFILE, (64, 64))
try:
    while True:
        try:
            while True:
                hoard.append(os.dup(0))
        except OSError:
            put()
except everwrite.ReadOnlyError as error:
    assert error.errno == errno.EMFILE and "too many open files" in str(error), error
assert len(db) == len(written) and db[b"0"] == b"v" * 2000
for descriptor in hoard:
    os.close(descriptor)
wanted = len(written) + 50
while len(written) < wanted:
    try:
        put()
    except everwrite.ReadOnlyError:
        time.sleep(0.02)
assert db.failed_with is None, db.failed_with
print(len(written), flush=True)
os._exit(0)
"""


@pytest.mark.slow
@pytest.mark.parametrize("durability", ["always", "os"])
def test_background_threads_outlive_the_shortage(tmp_path: Path, durability: str) -> None:
    command = [sys.executable, "-c", WRITER, str(tmp_path / "db"), durability]
    result = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=60, check=False)
    assert result.returncode == 0, result.stderr
    with open_database(tmp_path / "db") as db:
        assert set(db) == {b"%d" % number for number in range(int(result.stdout))}
        assert db.verify().ok


def test_a_directory_is_synced_without_a_descriptor(tmp_path: Path) -> None:
    calls: list[str] = []

    def decide(call: str, _size: int) -> int | None:
        calls.append(call)
        return errno.EMFILE if call == "open" else None

    FaultyFiles(decide, durable=False).sync_folder(tmp_path)
    assert calls == ["open", "fsync"]


def test_retried_flushes_leave_no_table_files_behind() -> None:
    disk, refusals = MemoryFiles(), []
    short = False

    def watch(operation: str, path: bytes, _size: int) -> int | None:
        if short and operation == "create" and path.endswith(b"manifest.tmp"):
            refusals.append(path)
            return errno.EMFILE
        return None

    with open_database("/db", files=WatchedFiles(disk, watch), background=False, memtable_bytes=1 << 12) as db:
        short = True
        db[b"k"] = bytes(1 << 13)
        for _ in range(3):
            db.maintain()
        assert len(refusals) >= 3
        assert not [name for name in disk.listdir("/db/tables") if name.endswith(".table")]
        short = False
        db.maintain()
        db[b"other"] = b"v"
        assert db[b"k"] == bytes(1 << 13)

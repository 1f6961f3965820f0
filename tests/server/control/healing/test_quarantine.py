"""A store that cannot be opened is set aside whole, also across a crash."""

import os
from contextlib import suppress
from types import SimpleNamespace

import pytest

from everwrite.api.database import open_database
from everwrite.errors import CorruptionError, LockedError, StorageError
from everwrite.fs.files import PosixFiles
from everwrite.server.common.placement.file import RingFile
from everwrite.server.control.healing import quarantine
from everwrite.server.control.healing.closed_store import ClosedStoreRepair
from everwrite.server.control.healing.quarantine import Quarantine, needs_new_store


@pytest.mark.sample(default=1)
@pytest.mark.parametrize("renames", [0, 1, 4, 5, 6])
def test_an_interrupted_move_is_resumed(tmp_path, monkeypatch, renames):
    left = iter(range(renames))

    class Crashing(PosixFiles):
        def rename_file(self, source, target):
            if "damaged" in str(target):
                next(left)
            super().rename_file(source, target)

    with open_database(tmp_path) as db:
        db[b"key"] = b"value"
    for name in ("ring-votes", "config-votes"):
        RingFile(tmp_path, name).save(b"vote")
    with monkeypatch.context() as patch, suppress(StopIteration):
        patch.setattr(quarantine, "PosixFiles", Crashing)
        Quarantine(tmp_path).set_aside()
    aside = Quarantine(tmp_path)
    aside.resume()
    assert aside.rebuilding
    assert "earlier damaged store" in aside.obstacle()
    assert [RingFile(tmp_path, name).load() for name in ("ring-votes", "config-votes")] == [b"vote", None]
    with open_database(tmp_path) as new, open_database(aside.path) as old:
        assert (dict(new), dict(old)) == ({}, {b"key": b"value"})


def test_an_open_store_stays(tmp_path):
    with open_database(tmp_path), pytest.raises(LockedError):
        Quarantine(tmp_path).set_aside()
    assert not list(tmp_path.glob("damaged*"))


@pytest.mark.trio
async def test_log_damage_restarts_a_running_node_once(tmp_path):
    repair, stopped = ClosedStoreRepair(SimpleNamespace(data=tmp_path)), StorageError("the store has failed")
    log, error = str(tmp_path / "wal" / "0.log"), ExceptionGroup("", [stopped])
    stopped.__cause__ = StorageError(5, "syncing a file", log)
    assert not await repair.recover(error, opened=True)
    stopped.__cause__ = CorruptionError("no frame begins here", path=log)
    assert [await repair.recover(error, opened=True) for _ in range(2)] == [True, False]


@pytest.mark.sample(default=1)
@pytest.mark.parametrize("is_manifest_damaged", [False, True])
def test_retained_log_gives_way_to_the_new_store(tmp_path, monkeypatch, is_manifest_damaged):
    def size(pattern):
        return sum(path.stat().st_size for path in tmp_path.glob(pattern))

    with open_database(tmp_path, "os", segment_bytes=4096) as db:
        for number in range(200):
            db[b"%d" % (number % 20)] = os.urandom(1000)
        db.compact(keep_log=True)
    if is_manifest_damaged:
        (tmp_path / "tables" / "manifest").write_bytes(b"damaged")
    logged = size("wal/*.log")
    monkeypatch.setattr("shutil.disk_usage", lambda _: SimpleNamespace(free=logged - size("wal/*.log")))
    aside = Quarantine(tmp_path)
    assert "no space" in aside.obstacle()
    monkeypatch.setattr("everwrite.replica.log.log_retention.LOG_KEEP_BYTES_MIN", 10_000)
    assert not aside.obstacle()
    aside.set_aside()
    assert 0 <= logged - size("damaged/wal/*.log") - 2 * size("damaged/tables/*") < 10_000
    if not is_manifest_damaged:
        with open_database(aside.path) as old:
            assert len(old) == 20


def failed_read(number, path):
    error = StorageError(number, "reading a file", path)
    error._failed_read = True
    return error


def test_only_lost_data_calls_for_a_new_store(tmp_path):
    log = str(tmp_path / "wal" / "0.log")
    assert needs_new_store(tmp_path, failed_read(5, log))
    assert not needs_new_store(tmp_path, StorageError(5, "syncing a file", log))
    assert not needs_new_store(tmp_path, failed_read(12, log))
    assert not needs_new_store(tmp_path, CorruptionError("", path=str(tmp_path / "tables" / "1.table")))

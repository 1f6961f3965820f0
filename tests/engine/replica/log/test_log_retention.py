"""Without `log_keep_bytes`, a store retains the log that members lack, at a cost that does not grow with it."""

from itertools import pairwise

import pytest

from everwrite.api.database import open_database
from everwrite.errors import LogCutError
from everwrite.replica.log import log_retention
from everwrite.replica.space.shredding import Shredder
from tests.support.native import MemoryFiles, WatchedFiles
from tests.support.stores import open_store, send_changes

KEPT_ANYWAY = 20_000
SMALL = {"memtable_bytes": 4096, "segment_bytes": 4096}


@pytest.fixture(autouse=True)
def small_minimum(monkeypatch):
    monkeypatch.setattr(log_retention, "LOG_KEEP_BYTES_MIN", KEPT_ANYWAY)


def overwrite(db, count):
    for number in range(count):
        db[b"hot"] = b"%01000d" % number
        db.maintain()


def stabilize(db, peer):
    send_changes(db, peer)
    db.raise_horizon(peer.applied_dict())
    db.maintenance.trim_log(flush=False)


def test_the_log_is_retained_until_every_member_has_it():
    db, peer = open_store(1, log_keep_bytes=None, **SMALL), open_store(2)
    overwrite(db, 100)
    stabilize(db, peer)
    assert KEPT_ANYWAY <= db.stats()["log_bytes"] < 2 * KEPT_ANYWAY
    overwrite(db, 300)
    assert db.stats()["log_end"] - db.maintenance.stable_position() > 300_000
    stabilize(db, peer)
    assert (peer.stats()["resyncs"], peer.stats()["applied_changes"]) == (0, 400)
    assert db.stats()["log_bytes"] < 2 * KEPT_ANYWAY


def test_a_restart_keeps_the_log_of_an_absent_member():
    files, peer = MemoryFiles(), open_store(2)
    with open_store(1, files=files, log_keep_bytes=None, **SMALL) as db:
        overwrite(db, 50)
        stabilize(db, peer)
        overwrite(db, 100)
    with open_store(1, files=files, log_keep_bytes=None, **SMALL) as db:
        overwrite(db, 100)
        stabilize(db, peer)
    assert (peer.stats()["resyncs"], peer.stats()["applied_changes"]) == (0, 250)


@pytest.mark.parametrize("limit", [{"log_keep_bytes": 50_000}, {"log_keep_bytes": None, "log_keep_seconds": 10}])
def test_an_explicit_limit_cuts_past_a_member(limit):
    db = open_store(1, now_ms=1_800_000_000_000, **limit, **SMALL)
    overwrite(db, 100)
    db.set_time(1_800_000_060_000)
    overwrite(db, 40)
    assert 40_000 < db.stats()["log_bytes"] < 70_000
    assert db.maintenance.stable_position() is None
    with pytest.raises(LogCutError):
        db.open_stream({})


def test_an_erasure_removes_the_log_that_a_member_lacks():
    files = MemoryFiles()
    db = open_store(1, files=files, log_keep_bytes=None, **SMALL)
    db[b"hot"] = b"secret"
    overwrite(db, 100)

    def is_logged():
        names = [name for name in files.listdir("/data/wal") if name.endswith(".log")]
        return any(b"secret" in files.read_file(f"/data/wal/{name}") for name in names)

    assert is_logged()
    shredder = Shredder(db)
    assert shredder.flush()
    assert not shredder.delete_files()
    assert not is_logged()


def test_a_thinned_index_keeps_its_ends_and_has_no_large_gap():
    index = [(0, {})]
    for number in range(1, 50_000):
        index.append((number << 20, {1: number}))
        if len(index) > log_retention.INDEX_ENTRIES_MAX:
            index = log_retention.thinned(index)
            assert len(index) <= 0.8 * log_retention.INDEX_ENTRIES_MAX
    positions = [position >> 20 for position, _ in index]
    assert (positions[0], positions[-100:]) == (0, [*range(49_900, 50_000)])
    assert max(after - before for before, after in pairwise(positions)) < 50_000 / 128


@pytest.mark.slow
def test_streams_start_anywhere_in_a_log_whose_index_is_thinned(monkeypatch):
    monkeypatch.setattr(log_retention, "INDEX_ENTRIES_MAX", 8)
    thinned, sizes = log_retention.thinned, []
    monkeypatch.setattr(log_retention, "thinned", lambda index: sizes.append(len(index)) or thinned(index))
    db, peers = open_store(1, log_keep_bytes=None, **SMALL), [open_store(number) for number in range(2, 6)]
    for peer in peers:
        send_changes(db, peer)
        overwrite(db, 70)
    for peer in peers:
        send_changes(db, peer)
        assert (peer.stats()["resyncs"], peer.stats()["applied_changes"]) == (0, 280)
    assert 0 < max(sizes) <= 10


@pytest.mark.slow
def test_an_open_does_not_visit_every_segment():
    def opened_files(count):
        files, calls = MemoryFiles(), []
        options = {"log_keep_bytes": None, "segment_bytes": 512}
        with open_store(1, files=files, **options) as db:
            overwrite(db, count)
            db.compact(keep_log=True)
        watched = WatchedFiles(files, lambda call, *_: calls.append(call))
        with open_database("/data", "os", files=watched, background=False, **options) as db:
            opened, peer = calls.count("open"), open_store(2)
            send_changes(db, peer)
            assert peer.stats()["applied_changes"] == count
        return opened

    assert 0 < opened_files(1200) < opened_files(400) + 20

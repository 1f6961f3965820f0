"""By default, a log that no peer, watcher or backup reads stays short."""

import shutil
from functools import partial
from pathlib import Path

import pytest

import everwrite
from everwrite.api.database import open_database
from everwrite.replica.log import log_retention
from tests.support.native import MemoryFiles
from tests.support.stores import open_store, send_changes

SHORT = 10_000


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    for name in ("EMBEDDED_UNREAD_BYTES", "EMBEDDED_SEGMENT_BYTES_MIN", "NODE_UNREAD_BYTES_MIN"):
        monkeypatch.setattr(log_retention, name, SHORT)


@pytest.fixture
def reopen():
    return partial(open_store, 1, files=MemoryFiles(), log_keep_bytes="auto")


def log_after_overwrites(db):
    for number in range(1000):
        db[b"hot"] = b"%01000d" % number
    return db.stats()["log_bytes"]


def test_an_unread_log_follows_the_data_also_after_a_restart(reopen):
    with reopen() as db:
        assert log_after_overwrites(db) < 300_000
    with reopen() as db:
        assert log_after_overwrites(db) < 300_000


@pytest.mark.parametrize("meet", [send_changes, everwrite.sync])
def test_a_new_peer_gets_states_and_then_the_log(reopen, meet):
    with reopen() as db, open_store(2) as peer:
        db.set(b"set").add(b"element")
        log_after_overwrites(db)
        meet(db, peer)
        assert (peer.digest(), peer.applied[db.origin]) == (db.digest(), db.applied[db.origin])
        applied = peer.stats()["applied_changes"]
        db.close()
        with reopen() as again:
            assert log_after_overwrites(again) > 1_000_000
            send_changes(again, peer)
        assert peer.stats()["applied_changes"] == applied + 1000


@pytest.mark.slow
@pytest.mark.parametrize("seed", ["restore", "copy"])
def test_a_copy_keeps_a_short_log_until_it_syncs_and_then_catches_up(tmp_path, seed):
    options = {"background": False, "log_keep_bytes": "auto"}
    with open_database(tmp_path / "first", "os", **options) as first:
        first[b"key"] = b"value"
        first.backup(tmp_path / "backup")
    if seed == "restore":
        everwrite.restore(tmp_path / "backup", tmp_path / "second")
    else:
        shutil.copytree(tmp_path / "first", tmp_path / "second")
    everwrite.open(tmp_path / "second").close()
    with (
        open_database(tmp_path / "first", "os", **options) as first,
        open_database(tmp_path / "second", "os", **options) as second,
    ):
        assert max(map(log_after_overwrites, (first, second))) < 300_000
        everwrite.sync(first, second)
        assert (first.digest(), first.applied) == (second.digest(), second.applied)


def test_a_watcher_finds_its_log_after_a_restart(tmp_path):
    with everwrite.open(tmp_path, "os") as db:
        cursor = db.watch().cursor
    with open_database(tmp_path, "os", background=False, log_keep_bytes="auto") as db:
        assert log_after_overwrites(db) > 1_000_000
        assert db.watch(cursor=cursor).poll()[0].value == b"%01000d" % 0


def test_a_store_without_the_marker_may_have_watchers(reopen):
    with reopen(log_keep_bytes=256 << 20) as db:  # as an earlier release
        db[b"key"] = b"value"
    with reopen() as db:
        assert log_after_overwrites(db) > 1_000_000


@pytest.mark.slow
def test_a_reader_of_one_node_makes_all_keep_their_log():
    nodes = [open_store(number, log_keep_bytes=None, memtable_bytes=4096, segment_bytes=4096) for number in (1, 2)]

    def retained(node):
        log_after_overwrites(node)
        node.raise_horizon(node.applied_dict())
        node.maintenance.trim_log(flush=False)
        return node.stats()["log_bytes"]

    assert retained(nodes[1]) < 5 * SHORT
    nodes[0].announce_log_reader()
    nodes[0].commit()
    nodes[1].apply_batch(nodes[0].open_stream({}).next_batch(100))
    nodes[1].reclaim()
    assert min(map(retained, nodes)) > 1_000_000


@pytest.mark.slow
def test_overwrites_take_little_disk_with_the_real_limits(tmp_path, monkeypatch):
    monkeypatch.undo()
    with everwrite.open(tmp_path, "os") as db:
        for number in range(30):
            db.put_many((b"%d" % key, b"%01000d" % number) for key in range(5000))
    assert sum(path.stat().st_size for path in Path(tmp_path).rglob("*")) < 50e6

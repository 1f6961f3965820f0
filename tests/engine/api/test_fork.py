"""A forked child neither holds nor disturbs the stores of its parent."""

import ctypes
import gc
import os
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

import everwrite
from everwrite.api.database import open_database
from tests.support import eventually
from tests.support.forking import forked, open_files


def filled(path, **options):
    db = open_database(path, "os", **options)
    db.put_many({b"%05d" % number: b"v" * 100 for number in range(2000)})
    db.set(b"set").add(b"a")
    db.compact(keep_log=True)
    assert db[b"00007"]
    return db


def held_below(path):
    names = [*open_files().values(), *Path("/proc/self/maps").read_text().splitlines()]
    return [name for name in names if str(path) in name]


def test_a_child_holds_no_descriptor_or_mapping_of_the_store(tmp_path):
    with filled(tmp_path / "db") as db, db.snapshot():
        changes = db.changes({})
        next(changes)
        assert any("LOCK" in name for name in held_below(tmp_path))
        with forked(lambda: held_below(tmp_path)) as result:
            assert result() == []
        changes.close()


@pytest.mark.parametrize("fork", [os.fork, ctypes.PyDLL(None).fork], ids=["python", "without hooks"])
def test_the_parent_reopens_the_store_while_a_child_lives(tmp_path, fork):
    db = filled(tmp_path / "db", background=False)
    with forked(lambda: None, fork):
        db.close()
        with open_database(tmp_path / "db") as again:
            assert len(again) == 2000


def test_every_object_is_closed_in_the_child(tmp_path):
    with filled(tmp_path / "db") as db, db.snapshot() as snapshot:
        scan, old_scan, members, batch = db.scan(), snapshot.scan(), db.set(b"set"), db.batch()
        next(scan), next(old_scan)

        def write_batch():
            with batch:
                batch[b"k"] = b"child"

        calls = [
            *(lambda: db[b"00007"], lambda: db.put(b"k", b"child"), lambda: members.add(b"b"), write_batch),
            *(lambda: list(scan), lambda: list(old_scan), lambda: snapshot[b"00007"], lambda: list(db.changes({}))),
            *(db.snapshot, db.compact, db.verify, db.collect, db.commit, lambda: db.backup(tmp_path / "backup")),
        ]

        def child():
            for call in calls:
                with pytest.raises(everwrite.ClosedError):
                    call()
            with pytest.raises(everwrite.ClosedError, match=r"opened before fork\(\)"):
                db.get(b"k")
            with open_database(tmp_path / "own") as own:
                own[b"k"] = b"child"
                snapshot.close()
                db.close()
                return own[b"k"]

        with forked(child) as result:
            assert result() == b"child"
        assert len(list(scan)) == len(list(old_scan)) == 1999
        assert b"k" not in db
        assert db.verify().ok


@pytest.mark.slow
def test_garbage_collection_in_the_child_deletes_nothing(tmp_path):
    held = {"db": filled(tmp_path / "db", background=False)}
    held["snapshot"] = held["db"].snapshot()
    held["db"][b"k"] = b"new"
    held["db"].compact()  # only the snapshot still needs the first table
    before = {path: path.stat().st_size for path in tmp_path.rglob("*")}
    with forked(lambda: (held.clear(), gc.collect())) as result:
        result()
    assert {path: path.stat().st_size for path in tmp_path.rglob("*")} == before
    assert len(held["snapshot"]) == 2000
    held["db"].close()


PROGRAM = """
import os, signal, sys, everwrite

db = everwrite.open(sys.argv[1])
db[b"k"] = b"parent"
if os.fork() == 0:
    sys.exit()  # through the interpreter's shutdown
assert os.wait()[1] == 0
db[b"l"] = b"later"
if os.fork() == 0:
    print(os.getpid(), flush=True)
    sys.stdin.read()
else:
    os.kill(os.getpid(), signal.SIGKILL)
"""


@pytest.mark.slow
def test_a_child_that_exits_or_outlives_its_parent_leaves_the_store_usable(tmp_path):
    command = [sys.executable, "-c", PROGRAM, str(tmp_path)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as parent:
        orphan = psutil.Process(int(parent.stdout.readline()))
        assert parent.wait(60) == -9
        with open_database(tmp_path) as db:
            assert dict(db) == {b"k": b"parent", b"l": b"later"}

    def has_exited():
        try:
            return orphan.status() == psutil.STATUS_ZOMBIE
        except psutil.NoSuchProcess:
            return True

    eventually(has_exited)

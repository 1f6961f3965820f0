"""JSON documents in the embedded API. tests/client/test_json.py checks the result of each method."""

from __future__ import annotations

from pathlib import Path

import pytest

import everwrite
from everwrite import JsonError, ReadOnlyError, WrongTypeError
from everwrite.api.database import open_database
from everwrite.bindings.late_writes import written_after
from tests.support.stores import exchange, open_store


def test_concurrent_edits_merge() -> None:
    one, two = open_store(1), open_store(2)
    one.json(b"k").set("$", {"n": 0, "log": ["a"]})
    exchange(one, two)
    for db, name in ((one, "one"), (two, "two")):
        db.json(b"k").set(name, True)
        db.json(b"k").increment("n", 2)
    one.json(b"k").append("log", "z")
    two.json(b"k").insert("log", 0, "0")
    exchange(one, two)
    assert one.json(b"k").get() == two.json(b"k").get() == {"n": 4, "log": ["0", "a", "z"], "one": True, "two": True}


def test_a_batch_is_atomic_and_a_snapshot_is_frozen() -> None:
    db = open_store(1)
    with db.batch() as batch:
        batch.json(b"k").set("$", {"items": []})
        batch.json(b"k").append("$.items", 1)

    def fail() -> None:
        with db.batch() as batch:
            batch.json(b"k").append("$.items", 2)
            batch.json(b"k").insert("$.items", 9, 3)

    with pytest.raises(JsonError, match="out of bounds"):
        fail()
    with db.snapshot() as snapshot:
        assert db.json(b"k").append("$.items", 4) == [2]
        assert snapshot.json(b"k").get() == {"items": [1]}
        with pytest.raises(ReadOnlyError):
            snapshot.json(b"k").delete("$.items")


def test_edits_keep_the_ttl_and_an_expired_document_starts_anew() -> None:
    db = open_store(1, now_ms=1000)
    document = db.json(b"k")
    document.set("$", {"old": 1})
    db.expire(b"k", 5)
    document.set("$", {"old": 2})
    document.increment("$.old")
    assert db.ttl(b"k") == 5
    with pytest.raises(WrongTypeError):
        db.get(b"k")
    db.set_time(7000)
    assert document.get(default="gone") == "gone"
    document.merge("$", {"new": 1})
    assert (document.get(), db.ttl(b"k"), db.verify().ok) == ({"new": 1}, None, True)


def test_the_writes_after_a_seal_are_listed_by_path() -> None:
    db = open_store(1)
    document = db.json(b"k")
    document.set("$", {"kept": 1, "gone": 1, "a": {"n": 1, "list": [0]}})
    sealed = db.applied
    document.delete("$.gone")
    assert written_after(db, b"k", sealed) == ()
    document.increment("$.a.n")
    document.append("$.a.list", {"b": [1]})
    document.set("$['\"']", None)
    late = written_after(db, b"k", sealed)
    assert late == ((b'$["a"]["n"]', b"2"), (b'$["a"]["list"][1]', b'{"b":[1]}'), (b'$["\\""]', b"null"))
    assert [document.find(path.decode()) for path, _ in late] == [[2], [{"b": [1]}], [None]]
    assert [path for path, _ in written_after(db, b"k", {})] == [b"$"]


def test_a_document_survives_an_offline_backup(tmp_path: Path) -> None:
    with open_database(tmp_path / "data", "os") as db:
        db.json(b"k").set("$", {"n": 1, "items": list(range(100))})
        db.compact()
        db.json(b"k").increment("n")
        db.json(b"k").pop("items", 50)
        expected = db.json(b"k").get()
        db.backup(tmp_path / "backup")
    everwrite.restore(tmp_path / "backup", tmp_path / "restored")
    with open_database(tmp_path / "restored", "os") as db:
        assert (db.json(b"k").get(), db.json(b"k").get("items[50]"), db.verify().ok) == (expected, 51, True)

"""When collections are packed, and which stores may have packs."""

import shutil
from random import Random

import pytest

from everwrite.api.database import open_database
from everwrite.errors import ConfigError
from everwrite.storage import manifest
from everwrite.tools.doctor import salvage
from everwrite.types.json.json_access import Documents
from tests.support.documents import shown, write_text
from tests.support.kinds import SAMPLES
from tests.support.stores import collect_garbage, exchange, join_state, open_store


def entries(db):
    return db.statistics()["memtable_keys"]


def names(count):
    return [b"%d" % number for number in range(count)]


def version(path):
    return manifest.decode((path / "tables" / "manifest").read_bytes(), "manifest").version


@pytest.mark.parametrize("kind", ["set", "map", "sorted set", "sequence", "json", "flag", "max", "min"])
def test_a_small_collection_is_one_entry_also_after_a_state_transfer(kind):
    with open_store(1) as db, open_store(2, pack_bytes=0) as plain, open_store(3) as copy:
        SAMPLES[kind].write(db, b"k", 1)
        join_state(db, plain, b"k")
        join_state(plain, copy, b"k")
        assert entries(db) == entries(copy) == 1 < entries(plain)
        assert db.key_state(b"\x02k") == plain.key_state(b"\x02k") == copy.key_state(b"\x02k")


@pytest.mark.parametrize(
    ("fitting", "extra"), [(names(128), b"more"), ([bytes(3000)], bytes(100))], ids=["count", "size"]
)
def test_a_set_spills_at_its_limit_and_is_packed_again_once_empty(fitting, extra):
    with open_store(1) as db:
        db.set(b"k").add(*fitting)
        assert entries(db) == 1
        db.set(b"k").add(extra)
        assert entries(db) == len(fitting) + 2
        assert set(db.set(b"k")) == {*fitting, extra}
        del db[b"k"]
        db.set(b"k").add(extra)
        assert entries(db) == 1


@pytest.mark.sample(default=15)
@pytest.mark.parametrize("count", [1, 2, 128, 129, 200])
@pytest.mark.parametrize("value_bytes", [0, 20, 127, 3100])
@pytest.mark.parametrize("order", [sorted, list, lambda each: [*sorted(each), each[0]]], ids=["up", "mixed", "twice"])
def test_a_hash_that_one_change_creates_has_the_state_of_an_unpacked_one(count, value_bytes, order):
    fields = dict.fromkeys(names(count), bytes(value_bytes))
    with open_store(1) as db, open_store(2, pack_bytes=0) as plain, open_store(3) as packed:
        db.set(b"set").add(*order(names(count)))
        db.map(b"hash").set({name: fields[name] for name in order(names(count))})
        exchange(db, plain, packed)
        assert db.digest() == plain.digest() == packed.digest()
        for key in b"\x02set", b"\x02hash":
            assert db.key_state(key) == plain.key_state(key) == packed.key_state(key)
        assert (dict(db.map(b"hash")), len(db.set(b"set"))) == (fields, count)


def test_a_spilled_hash_keeps_its_floors_and_is_packed_again_after_garbage_collection():
    with open_store(1) as db, open_store(2) as other:
        db.map(b"k").set(dict.fromkeys(names(129), b"v"))
        other.map(b"k").increment(b"n", 5)
        exchange(db, other)
        del db[b"k"]
        db.map(b"k")[b"new"] = b"v"
        other.map(b"k").increment(b"n", 1)
        exchange(db, other)
        assert dict(db.map(b"k")) == dict(other.map(b"k")) == {b"n": b"1", b"new": b"v"}
        del db[b"k"]
        collect_garbage(db, other)
        before = entries(db)
        db.map(b"k").set(dict.fromkeys(names(10), b"v"))
        assert entries(db) == before + 1


def test_a_rollback_undoes_a_spill():
    with open_store(1) as db:
        write_text(db, b"k", b"[1]")
        digest = db.digest()
        with pytest.raises(TypeError), Documents(db, writable=True) as documents:  # noqa: PT012
            documents.open(b"k").set(None, [*range(200)])
            documents.open(b"k").set(None, object())
        assert (shown(db, b"k"), db.digest(), entries(db)) == ([1], digest, 1)


def test_compaction_collects_the_floors_in_a_pack():
    with open_store(1) as db:
        db.map(b"k").increment(b"kept", 2)
        db.map(b"k").increment(b"gone", 1)
        del db.map(b"k")[b"gone"]
        assert b"gone" in db.key_state(b"\x02k")
        collect_garbage(db)
        assert b"gone" not in db.key_state(b"\x02k")
        assert dict(db.map(b"k")) == {b"kept": b"2"}


def test_a_store_keeps_the_released_format_until_it_is_opened_with_packing(tmp_path):
    open_database(path := tmp_path / "store", "os", pack_bytes=0).close()
    salvage(path, tmp_path / "salvaged")
    assert version(tmp_path / "salvaged") == 1
    with open_database(path, "os", pack_bytes=0) as db:
        db.set(b"old").add(b"a")
        assert entries(db) == 2
        db.compact()
        assert version(path) == 1
    with open_database(path, "os", table_bytes=0) as db:
        db.set(b"new").add(b"a")
        db.backup(tmp_path / "backup")
        db.compact()
    assert version(path) == version(tmp_path / "backup") == 2
    with open_database(path, "os", pack_bytes=0) as db:
        db.set(b"new").add(b"b")
        assert (entries(db), set(db.set(b"new")), set(db.set(b"old"))) == (3, {b"a", b"b"}, {b"a"})
        db.compact()
    assert version(path) == 2


def test_an_embedded_store_migrates_when_it_is_opened(tmp_path):
    with open_database(tmp_path, "os", pack_bytes=0) as db:
        db.set(b"old").add(b"a")
    with open_database(tmp_path, "os") as db:
        db.set(b"new").add(b"a")
        assert entries(db) == 2, "the replay packs too"
        db.compact()
        assert (set(db.set(b"old")), version(tmp_path)) == ({b"a"}, 5)


def test_a_negative_limit_is_refused():
    with pytest.raises(ConfigError, match="pack_bytes"):
        open_store(1, pack_bytes=-1)


def test_salvage_finds_spilled_elements_behind_an_older_packed_head(tmp_path):
    with open_database(path := tmp_path / "store", "os", background=False) as db:
        db.set(b"k").add(b"first")
        db[b"ballast"] = Random(1).randbytes(100_000)
        db.compact()
        db.set(b"k").add(*names(2000))
        db._checkpoint()
    newest = max((path / "tables").glob("*.table"))
    data = bytearray(newest.read_bytes())
    data[100] ^= 1
    newest.write_bytes(data)
    shutil.rmtree(path / "wal")
    salvage(path, tmp_path / "new")
    with open_database(tmp_path / "new") as db:
        assert {b"first", b"999"} < set(db.set(b"k")) < {b"first", *names(2000)}

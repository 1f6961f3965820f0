"""Stores whose keys and collections span many tables."""

from contextlib import nullcontext
from random import Random

import pytest

from everwrite.api.database import open_database
from everwrite.replica.space.shredding import Shredder, drop_keys
from everwrite.storage import manifest
from everwrite.tools.doctor import salvage

LIMIT = 16 << 10
SECRET = b"0500-secret"


def opened(path, table_bytes=LIMIT):
    return open_database(path, "os", background=False, table_bytes=table_bytes)


def stored_manifest(path):
    return manifest.decode((path / "tables/manifest").read_bytes(), "manifest")


def fill(db, numbers=range(1000)):
    random = Random(db.stats()["flushes"])
    db.put_many({b"%04d" % number: random.randbytes(1000) for number in numbers})
    db.maintenance.flush_now()


@pytest.mark.slow
@pytest.mark.parametrize("steps", [0, 20, 32, 33, 34, 50])
def test_erasing_a_key_rewrites_only_the_tables_that_have_it(tmp_path, steps):
    with opened(tmp_path) as db:
        for first in range(3):
            db.map(SECRET)[b"%d" % first] = Random(first).randbytes(5000)
            db.put(SECRET + b"ttl", SECRET, ttl=1000 + first)
            fill(db, range(first, 1000, 3))
        for _ in range(steps):
            assert db.maintenance.compactor.step()
        drop_keys(db, [SECRET, SECRET + b"ttl"])
        before, shredder = db.stats()["bytes_compacted"], Shredder(db)
        assert shredder.flush()
        shredder.rewrite_tables(lambda key: key.startswith(SECRET))
        assert not shredder.delete_files()
        assert not [path for path in tmp_path.rglob("*") if path.is_file() and SECRET in path.read_bytes()]
        assert db.stats()["bytes_compacted"] - before < 8 * LIMIT < db.stats()["table_bytes"] / 6
        before = db.stats()["compactions"]
        shredder.rewrite_tables(lambda key: key.startswith(SECRET))
        assert db.stats()["compactions"] == before
        assert len(list(db)) == 1000


def test_a_head_outlives_its_elements_in_any_order_of_steps(tmp_path):
    with opened(tmp_path, 1) as db:
        for number in range(10):
            db.map(b"totals").increment(b"%d" % number * 1000, 5)
        del db[b"totals"]
        db.collect()
        db.maintenance.flush_now()
        compactor, random = db.maintenance.compactor, Random(1)
        for _ in range(500):
            spaces = {table.smallest[0] for table in compactor.tables()}
            if 2 not in spaces:
                break
            compactor.rewrite(random.choice(compactor.tables()).number, 0)
            assert b"totals" not in db
        assert spaces <= {1}
        assert db.stats()["compactions"] > 10


def test_a_store_is_migrated_once_and_for_all(tmp_path):
    with opened(tmp_path, 0) as db:
        fill(db)
        db.compact()
        assert (stored_manifest(tmp_path).version, db.stats()["tables"]) == (2, 1)
    with opened(tmp_path) as db:
        db.maintain()
        assert stored_manifest(tmp_path).version == 3
    with opened(tmp_path, 0) as db:
        db.compact()
        assert (stored_manifest(tmp_path).version, len(list(db))) == (3, 1000)


@pytest.mark.slow
def test_an_embedded_store_migrates_when_opened(tmp_path):
    with opened(tmp_path, 0) as db:
        fill(db)
    with opened(tmp_path) as db:
        db.compact()
    assert max(table.size for table in stored_manifest(tmp_path).tables) < 1.2 * LIMIT


@pytest.mark.sample(default=1)
@pytest.mark.parametrize("copy", ["backup", "salvage", "salvage without a manifest"])
def test_a_copy_amid_a_merge_has_no_deleted_key(tmp_path, copy):
    with opened(tmp_path / "db", 0) as db:
        fill(db)
        drop_keys(db, [b"%04d" % number for number in range(0, 1000, 3)])
        fill(db, [number for number in range(2000) if number % 3])
    with opened(tmp_path / "db") as db:
        for _ in range(20):
            assert db.maintenance.compactor.step()
        assert stored_manifest(tmp_path / "db").tables[-1].start
        content = dict(db)
        if copy == "backup":
            db.backup(tmp_path / "copy")
    if "manifest" in copy:
        (tmp_path / "db/tables/manifest").unlink()
    if "salvage" in copy:
        salvage(tmp_path / "db", tmp_path / "copy")
    with opened(tmp_path / "copy") as db:
        assert dict(db) == content


@pytest.mark.slow
def test_a_salvage_without_the_manifest_and_the_old_log_does_not_claim_to_be_exact(tmp_path):
    with opened(tmp_path / "db") as db:
        fill(db)
        db.compact()
    (tmp_path / "db/tables/manifest").unlink()
    _, result = salvage(tmp_path / "db", tmp_path / "copy")
    assert (result.keys, result.complete) == (1000, False)
    assert "deleted keys may have returned" in str(result)


def test_a_mostly_deleted_oversized_table_is_compacted_in_little_space(tmp_path):
    with opened(tmp_path, 0) as db:
        fill(db)
        drop_keys(db, [b"%04d" % number for number in range(1000) if number % 50])
    with opened(tmp_path) as db:
        db.maintenance.compactor._reserve = lambda size, *_: nullcontext(size < 300_000)
        db.compact()
        assert db.stats()["table_entries"] == 20

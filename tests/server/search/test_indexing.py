"""Indexes follow the store: builds, gaps in the changes, expiry, scopes, and the memory budget."""

import itertools

import pytest

from everwrite.bindings import access
from everwrite.crdt.database_keys import database_prefix, instance_id
from everwrite.crdt.key_map import KeyMap
from everwrite.errors import CorruptionError
from everwrite.server.commands.resp.arguments import CommandError
from everwrite.server.search.indexing import index, indexer, indexes, source
from tests.support import native
from tests.support.documents import write_text
from tests.support.search import Searcher, finish


def fill(searcher, count, prefix="k"):
    for number in range(count):
        searcher.hset(f"{prefix}{number:04}", g=f"tag{number}", n=number)


def test_an_index_that_is_rebuilt_after_a_restart_gives_no_partial_answer(searcher):
    fill(searcher, 600)
    searcher.create("SCHEMA g TAG")
    query, info = searcher.steps("FT.SEARCH", "i", "*"), searcher.steps("FT.INFO", "i")
    assert len([*itertools.islice(query, 100), *itertools.islice(info, 100)]) == 200
    searcher.now += 1
    with pytest.raises(CommandError, match="LOADING the index 'i' is being built"):
        finish(query)
    progress = finish(info)
    assert (progress["indexing"], round(progress["percent_indexed"], 1)) == (1, 0.3)
    # Behind and ahead of the scan.
    for key in (b"k0001", b"k0250", b"k0599"):
        access.delete(searcher.store, key)
    searcher.hset("a", g="new")
    assert len(searcher.keys()) == searcher.run("FT.INFO", "i", sharded=True)["num_docs"] == 598


@pytest.mark.slow
@pytest.mark.parametrize("gap", ["stream", "queue"])
def test_a_scan_closes_a_gap_in_the_changes(searcher, monkeypatch, gap):
    searcher.create("PREFIX 1 k SCHEMA g TAG")
    fill(searcher, 3)
    assert len(searcher.keys()) == 3
    access.delete(searcher.store, b"k0000")
    searcher.hset("k0001", g="new")
    if gap == "queue":
        monkeypatch.setattr(indexer, "QUEUE_BYTES_MAX", 1)
    for _ in range(1200 if gap == "stream" else 0):
        native.put(searcher.store, b"x" * 60_000, b"")
    searcher.indexes.read_changes()
    assert searcher.indexes.find(0, b"i").indexer.is_scanning
    assert (searcher.keys(), searcher.keys("@g:{new}")) == (["k0001", "k0002"], ["k0001"])


def test_fields_expire_one_after_the_other(searcher):
    searcher.create("SCHEMA a TAG b TAG")
    searcher.hset("k", a=1, b=1, c=1)
    now = searcher.store.wall_ms()
    for field, after_ms in ((b"a", 10), (b"b", 20), (b"c", 2000)):
        native.field_expire_at(searcher.store, b"k", field, now + after_ms)
    for after_ms, counts in ((9, [1, 1, 1]), (10, [0, 1, 1]), (20, [0, 0, 1]), (2000, [0, 0, 0])):
        searcher.store.set_time(now + after_ms)
        assert [len(searcher.keys(each)) for each in ("@a:{1}", "@b:{1}", "*")] == counts


def test_a_mass_expiry_is_in_the_next_count(searcher):
    searcher.create("SCHEMA n NUMERIC")
    fill(searcher, 2500)
    for number in range(1, 2500):
        native.expire_at(searcher.store, b"k%04d" % number, searcher.store.wall_ms() + 1 + number % 7)
    assert len(searcher.keys()) == 2500
    searcher.store.set_time(searcher.store.wall_ms() + 7)
    assert searcher.run("FT.SEARCH", "i", "*", "LIMIT", 0, 0)["total_results"] == 1


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ('{"n":"1"}', "field 'n': the value is not a number"), ('{"n":[1,true]}', "not a number"),
        ('{"t":{"a":1}}', "field 't': the value is not a string"), ('{"p":"200,0"}', "longitude,latitude"),
        ('{"v":[1]}', "not an array of 2 numbers"), ('{"v":[1,"2"]}', "not an array"), ('{"v":[1,1e300]}', "too large"),
        (f'{{"t":"{"x" * 200}"}}', "the indexed values exceed"),
    ],
)  # fmt: skip
def test_an_unsuitable_document_is_reported_until_it_is_corrected(searcher, monkeypatch, text, reason):
    monkeypatch.setattr(index, "INDEXED_BYTES_MAX", 100)
    searcher.create(
        "ON JSON SCHEMA $.t AS t TEXT $.n AS n NUMERIC $.p AS p GEO "
        "$.v AS v VECTOR FLAT 6 TYPE FLOAT32 DIM 2 DISTANCE_METRIC IP"
    )
    for written, fails in ((text, True), ('{"t":["big","dog"],"n":[1,7],"v":null}', False)) * 2:
        write_text(searcher.store, b"k", written.encode())
        errors = searcher.run("FT.INFO", "i")["Index Errors"]
        assert (errors["indexing failures"], errors["last indexing error key"]) == ((1, "k") if fails else (0, "N/A"))
        assert (reason in errors["last indexing error"]) == fails
        assert searcher.keys() == searcher.keys('dog @n:[6 8] -"big dog"') == ([] if fails else ["k"])


def test_each_database_has_its_own_indexes_and_keys(searcher):
    for number in (0, 3, 12):
        searcher.create("SCHEMA g TAG", number=number)
        searcher.hset(database_prefix(number) + b"old%d" % number, g=1)
    searcher.keys()
    for number in (0, 3, 12):
        searcher.hset(database_prefix(number) + b"\0new%d" % number, g=1)
    for number in (0, 3, 12):
        assert searcher.keys(database=number) == [f"\0new{number}", f"old{number}"]
    with pytest.raises(CommandError, match="No such index i"):
        searcher.keys(database=4)


def test_a_prefix_that_becomes_regional_shows_this_regions_keys(searcher):
    here, there = (
        KeyMap(own=[instance_id(number, region) for number in range(16)], prefixes={b"d:r:": [0] * 16})
        for region in ("here", "there")
    )
    searcher.create("PREFIX 1 d: SCHEMA g TAG")
    for stored in (b"d:a", b"d:r:global", here.stored(0, b"d:r:here"), there.stored(0, b"d:r:there")):
        searcher.hset(stored, g=1)
    assert searcher.keys() == ["d:a", "d:r:global"]
    searcher.key_map = here
    assert searcher.keys() == ["d:a", "d:r:here"]
    searcher.hset(there.stored(0, b"d:r:here"), g=2)
    assert searcher.keys("@g:{2}") == []


def test_the_largest_index_is_unloaded_beyond_the_budget_and_returns(searcher):
    searcher = Searcher(searcher.store, bytes_max=100_000)
    searcher.create("PREFIX 1 k SCHEMA g TAG")
    searcher.create("PREFIX 1 k000 SCHEMA g TAG", name="small")
    fill(searcher, 600)
    with pytest.raises(CommandError, match=r"OOM the index 'i' is unloaded.*index_bytes"):
        searcher.keys()
    assert searcher.run("FT.INFO", "i")["Index Errors"]["background indexing status"].startswith("OOM")
    assert searcher.run("FT.SEARCH", "small", "*")["total_results"] == 10
    for number in range(100, 600):
        access.delete(searcher.store, b"k%04d" % number)
    searcher.now += 15
    searcher.indexes.review()
    searcher.settle()
    assert (len(searcher.keys()), searcher.indexes.find(0, b"i").error) == (100, "")
    searcher.indexes.follow({})
    assert (searcher.indexes.size_bytes, searcher.indexes.changes) == (0, None)


def test_what_a_query_has_indexed_counts_in_the_budget(searcher):
    searcher.create("SCHEMA g TAG")
    searcher.hset("k", g="x" * 50_000)
    searcher.keys()
    searcher.settle()
    assert searcher.indexes.size_bytes > 50_000


def test_a_dropped_index_is_freed_in_steps_after_its_last_query(searcher):
    searcher.create("SCHEMA g TAG SORTABLE")
    fill(searcher, 5000)
    assert searcher.keys("@g:{tag0|tag4999}") == ["k0000", "k4999"]
    entry = searcher.indexes.find(0, b"i")
    dropped = entry.indexer.index
    snapshot, _ = dropped.open_snapshot()
    searcher.indexes.follow({})
    searcher.now += indexes.REUSE_SECONDS
    searcher.indexes.review()
    searcher.settle()
    assert entry.error.startswith("LOADING "), "a waiting query is retried, as its database may only have moved"
    assert len(dropped.keys) == len(dropped.ids) == 5000
    dropped.close_snapshot(snapshot)
    assert searcher.indexes.update(searcher.now)
    assert 4000 < len(dropped.keys) < 5000
    searcher.settle()
    assert not any([dropped.keys, dropped.ids, *dropped.fields[b"g"].containers()])


def test_an_unreadable_key_fails_queries_until_its_repair(searcher, monkeypatch):
    def damaged(*_):
        raise CorruptionError("a damaged block")

    searcher.create("SCHEMA g TAG")
    assert searcher.keys() == []
    searcher.hset("k", g=1)
    with monkeypatch.context() as patch:
        patch.setattr(source, "read_hash", damaged)
        searcher.settle()
        assert "damaged" in searcher.indexes.find(0, b"i").error
        with pytest.raises(CorruptionError):
            searcher.keys()
    assert searcher.keys() == ["k"]

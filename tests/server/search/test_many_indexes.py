"""No step's work grows with the number of indexes."""

import gc
from itertools import count
from types import SimpleNamespace

import pytest

from everwrite.bindings.access import system_set
from everwrite.server.commands.handlers import index_catalog
from everwrite.server.commands.handlers.index_catalog import (
    alias_record,
    aliases_in,
    index_records,
    put_index,
    record_of,
)
from everwrite.server.commands.resp.arguments import CommandError
from everwrite.server.search.indexing.indexes import FOLLOW_SECONDS
from tests.support.search import keys_in


def test_the_garbage_collector_traverses_no_terms_and_few_objects_of_a_field(searcher):
    searcher.create("SCHEMA " + " ".join(f"f{number} TEXT" for number in range(500)))
    searcher.hset("k", f0=" ".join(f"w{number}" for number in range(5000)))
    gc.collect(0)
    gc.disable()
    try:
        assert searcher.keys("@f0:w4999") == ["k"]
        tracked = [each for each in gc.get_objects(0) if type(each) is not tuple]  # tuples go at the first collection
    finally:
        gc.enable()
    assert 2 * 500 <= len(tracked) < 3 * 500
    assert not any(type(each) is dict and b"w4999" in each for each in tracked)


def test_definitions_are_followed_in_steps(searcher):
    indexes, names = searcher.indexes, [f"i{number}" for number in range(10)]
    searcher.hset("k", g="a", h="b")
    for name in names:
        searcher.create("SCHEMA g TAG", name)
    indexes.clock = count(0, FOLLOW_SECONDS).__next__  # each step takes a slice
    indexes.follow(index_records(searcher.store))
    assert len(indexes.entries) == 1
    assert indexes.update(0)
    assert len(indexes.entries) == 2

    # A query does not wait for its turn, and the turn does not undo what it has found.
    indexes.clock = lambda: searcher.now
    searcher.create("SCHEMA h TAG", "i8")
    searcher.create("", "i9")
    assert keys_in(searcher.run("FT.SEARCH", "i8", "@h:{b}")) == ["k"]
    assert indexes.find(0, b"i9") is None
    searcher.settle()
    assert not indexes.outdated
    assert {index: entry.record for index, entry in indexes.entries.items()} == index_records(searcher.store)

    indexes.clock = count(0, FOLLOW_SECONDS).__next__
    indexes.follow({})
    assert len(indexes.entries) == 8


def test_the_limits_are_exact_without_a_count_for_each_index(searcher, monkeypatch):
    listings, catalog_items = [], index_catalog.catalog_items
    monkeypatch.setattr(index_catalog, "INDEXES_MAX", 20)
    monkeypatch.setattr(index_catalog, "catalog_items", lambda store: listings.append(1) or catalog_items(store))
    index, alias = record_of([b"SCHEMA", b"g", b"TAG"]), alias_record(b"i0")

    def put(name, expected, record):
        put_index(SimpleNamespace(store=searcher.store, args=[b"EW.PUTINDEX", b"0", name, expected, record]))

    for number in range(20):
        put(b"i%d" % number, b"", index)
        put(b"a%d" % number, b"", alias)
    assert len(listings) == 1
    for record, kind in (index, "indexes"), (alias, "aliases"):
        with pytest.raises(CommandError, match=f"may have 20 {kind}"):
            put(b"more", b"", record)
    put(b"i7", index, b"")
    put(b"more", b"", index)


def test_a_drop_takes_its_aliases_without_listing_the_catalog(searcher, monkeypatch):
    store, listings, catalog_items = searcher.store, [], index_catalog.catalog_items
    monkeypatch.setattr(index_catalog, "catalog_items", lambda store: listings.append(1) or catalog_items(store))
    index = record_of([b"SCHEMA", b"g", b"TAG"])

    def put(name, expected, record, number=b"0"):
        put_index(SimpleNamespace(store=store, args=[b"EW.PUTINDEX", number, name, expected, record]))

    for name in b"a", b"b", b"c":
        put(name, b"", index)
        put(name + b"1", b"", alias_record(name))
        put(name + b"2", b"", alias_record(name))
    put(b"other", b"", alias_record(b"a"), b"1")
    put(b"a2", alias_record(b"a"), alias_record(b"b"))
    searcher.hset("k", g="a")
    put(b"a", index, b"")
    assert [*aliases_in(store, 0)] == [b"a2", b"b1", b"b2", b"c1", b"c2"]
    put(b"b", index, b"")
    assert [*aliases_in(store, 0)] == [b"c1", b"c2"]
    assert len(listings) == 1

    # As if from another region.
    system_set(store, b"indexes/0/c3", alias_record(b"c"))
    put(b"c", index, b"")
    assert (aliases_in(store, 0), aliases_in(store, 1)) == ({}, {b"other": b"a"})

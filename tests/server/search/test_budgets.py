"""Indexes and queries keep to their memory, and unrelated work does not depend on them."""

import json

import numpy as np
import pytest

from everwrite.bindings import access
from everwrite.server.commands.handlers.index_catalog import index_records
from everwrite.server.commands.resp.arguments import CommandError
from everwrite.server.search.indexing import source, vectors
from everwrite.server.search.querying.execution import Execution
from everwrite.server.search.querying.plans import plan_of
from everwrite.server.search.steps import Allowance
from tests.server.search.test_indexing import fill
from tests.support.documents import write_text
from tests.support.search import Searcher, encoded, finish, keys_in


@pytest.mark.slow
def test_new_vectors_do_not_unload_an_index_that_fits(searcher, monkeypatch):
    monkeypatch.setattr(vectors, "GRAPH_VECTORS_MIN", 10)
    searcher.create("SCHEMA v VECTOR HNSW 8 TYPE FLOAT32 DIM 256 DISTANCE_METRIC L2 EF_CONSTRUCTION 10")
    random = np.random.default_rng(1)

    def embed(searcher, settles):
        for number, point in enumerate(random.standard_normal((600, 256), np.float32)):
            searcher.hset(number, v=point.tobytes())
            if number % 50 == 49:
                query = "*=>[KNN 1 @v $q HYBRID_POLICY ADHOC_BF]", "PARAMS", 2, "q", point.tobytes()
                assert searcher.keys(*query) == [str(number)]
                if settles:
                    searcher.settle()
        searcher.settle()

    embed(searcher, True)
    searcher = Searcher(searcher.store, bytes_max=int(searcher.indexes.size_bytes / 0.75))
    for settles in (True, False, True):
        embed(searcher, settles)
        assert searcher.run("FT.INFO", "i")["hnsw_backlog"] == 0


def test_the_documents_of_an_unloaded_index_can_be_listed_for_deletion(searcher):
    searcher = Searcher(searcher.store, bytes_max=20_000)
    searcher.create("PREFIX 1 k SCHEMA g TAG n NUMERIC")
    fill(searcher, 300)
    searcher.hset("k-rejected", n="x")
    searcher.hset("other", n=1)
    with pytest.raises(CommandError, match="OOM"):
        searcher.keys()
    for sharded in (False, True):
        assert searcher.keys(user=None, sharded=sharded) == [f"k{number:04}" for number in range(300)]


@pytest.mark.parametrize(
    "steps", ["GROUPBY 1 @n REDUCE COUNT 0 AS {}", "APPLY @n AS {0} GROUPBY 1 @{0}", "APPLY @n AS {}"]
)
def test_long_names_count_before_the_reply_is_built(searcher, steps):
    searcher.create("SCHEMA n NUMERIC")
    fill(searcher, 200)
    with pytest.raises(CommandError, match="needs more than 128 MiB"):
        searcher.run("FT.AGGREGATE", "i", "*", *steps.format("n" * 1_000_000).split())


def test_the_paths_of_a_large_document_take_many_steps(searcher, monkeypatch):
    monkeypatch.setattr(source, "_PATHS_SECONDS_PER_STEP", -1)
    searcher.create("ON JSON SCHEMA $..a AS a TAG $..b AS b TAG $..c AS c TAG")
    assert searcher.keys() == []
    indexer = searcher.indexes.find(0, b"i").indexer
    for text in "xy":
        write_text(searcher.store, b"k", json.dumps(dict.fromkeys("abc", text)).encode())
        searcher.indexes.read_changes()
        assert indexer.step()
        assert not indexer.index.live
    assert (searcher.keys("@a:{y} @b:{y} @c:{y}"), searcher.keys("@a:{x}")) == (["k"], [])


def test_a_scan_repeats_a_read_that_failed_amid_a_replacement(searcher, monkeypatch):
    monkeypatch.setattr(source, "_PATHS_SECONDS_PER_STEP", -1)
    monkeypatch.setattr(source, "_JSON_BYTES_MAX", 1000)
    searcher.create("ON JSON SCHEMA $[*] AS a TAG")
    assert searcher.keys() == []
    indexer = searcher.indexes.find(0, b"i").indexer
    write_text(searcher.store, b"k", json.dumps(["old"] * 50).encode())
    searcher.indexes.read_changes()
    assert indexer.step()
    write_text(searcher.store, b"k", b'["new"]')
    while indexer.step():
        pass
    assert indexer.index.failed
    searcher.indexes.read_changes()
    indexer.rescan()
    assert searcher.keys("@a:{new}") == ["k"]


def test_one_path_is_suspended_between_the_nodes_of_a_document(searcher, monkeypatch):
    monkeypatch.setattr(source, "_PATHS_SECONDS_PER_STEP", -1)
    searcher.create("ON JSON SCHEMA $..a AS a TAG")
    assert searcher.keys() == []
    write_text(searcher.store, b"k", json.dumps([{"b": {"a": f"t{number}"}} for number in range(50)]).encode())
    searcher.indexes.read_changes()
    assert sum(iter(searcher.indexes.find(0, b"i").indexer.step, False)) > 100
    assert searcher.keys("@a:{t0} @a:{t49}") == ["k"]


@pytest.mark.parametrize("query", ["*", "*=>[KNN 100 @v $q]"])
def test_a_query_is_not_charged_for_its_earlier_rankings(searcher, query):
    searcher.create("SCHEMA g TAG v VECTOR FLAT 6 TYPE FLOAT32 DIM 1 DISTANCE_METRIC L2")
    for number in range(200):
        searcher.hset(f"{number:03}", g="x", v=np.float32(number).tobytes())
    assert len(searcher.keys()) == 200
    words = encoded(["FT.SEARCH", "i", query, "LIMIT", 0, 100, "DIALECT", 2, "PARAMS", 2, "q", bytes(4)])
    options, entry = searcher.shard.options_of(words), searcher.indexes.find(0, b"i")

    def charged(deleted):
        plan, memory = plan_of(options, entry.definition, {}), Allowance()
        steps = Execution(searcher.indexes, entry, options, plan, memory).run(None, 0)
        for key in deleted:
            access.delete(searcher.store, key)
        assert len(finish(steps).hits) == 100
        return memory.used

    with_one_round = charged([])
    assert charged([b"000"]) < with_one_round


def test_a_write_concerns_only_the_indexes_of_its_key(searcher):
    prefixes = ["t1", "t1:", "t10:", "t2:", "t2:a:b"]
    for name in prefixes:
        searcher.create(f"PREFIX 1 {name} SCHEMA g TAG", name=name)
    searcher.indexes.follow(index_records(searcher.store))
    searcher.settle()
    keys = ["", "t", "t1", "t1:a", "t10:a", "t11", "t2", "t2:a", "t2:a:b", "t2:b", "t3:"]
    for key in keys:
        searcher.hset(key, g=1)
    searcher.indexes.read_changes()
    for name in prefixes:
        wanted = [key for key in keys if key.startswith(name)]
        assert searcher.indexes.find(0, name.encode()).indexer.queued == len(wanted)
        assert sorted(keys_in(searcher.run("FT.SEARCH", name, "*"))) == sorted(wanted)

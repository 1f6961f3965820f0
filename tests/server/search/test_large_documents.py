"""The paths of a large JSON document are evaluated in bounded steps, for indexing and for queries."""

import json

import pytest

from everwrite.bindings import access
from everwrite.documents.paths import compile_path
from everwrite.documents.resumable_view import ResumableView
from everwrite.documents.walks import values_at
from everwrite.server.search.indexing import source
from everwrite.server.search.indexing.index import TOO_LARGE
from everwrite.server.search.steps import Allowance
from everwrite.types.json.json_access import Documents
from tests.support.documents import write_text
from tests.support.search import finish

NESTED = {"a": {"a": [1, {"a": 2}, None]}, "b": [{"a": 3}, [4, {"a": {"a": 5}}], 6, []], "c": 7, "": {}}
PATHS = [
    "$", "$..a", "$..*", "$..[0,'a']", "$.*.*", "$..a..a", "$..[?(@.a)].a", "$.b[::-1]", "$.b[1::2]",
    "$.x.*", "$.c[0:]", "$.b[-1]", "$.b[-9]", "$.b[9]", "$..[?(@.a > 2 && !@.x)]",
    "$..[?(@ == 7 || @..a == $.b[0].a)]", "$.b[?(@ == $.b[3])]",
]  # fmt: skip
WIDE = {
    "array": [f"t{number}" for number in range(10_000)],
    "object": {f"m{number * 7919 % 10_000}": number for number in range(10_000)},
    "nested": [[{"a": [f"t{number}" for number in range(10_000)]}]],
    "long strings": ["x" * 100_000] * 30,
}


def write(searcher, content, key=b"k"):
    write_text(searcher.store, key, json.dumps(content).encode())


def assert_same_values(store, path, *, hides=False, budget=None):
    """With a `budget`, each step has to keep to it."""
    query, view = compile_path(path).query, ResumableView()
    view.hides_survivors = hides
    with Documents(store) as documents:
        document = documents.open(b"k")
        expected = [document.value(node) for node in query.find(document)]
    with Documents(store) as documents:
        view.attach(documents.open(b"k"))
        view.renew()
        steps = values_at(view, query, lambda value: None)
        with pytest.raises(StopIteration) as end:  # noqa: PT012
            while True:
                if budget:
                    view.limit(*budget)
                next(steps)
    assert json.dumps(end.value.value) == json.dumps(expected)


@pytest.mark.parametrize("hides", [False, True])
@pytest.mark.parametrize("path", PATHS)
def test_a_path_has_the_same_matches_in_steps(searcher, path, hides):
    write(searcher, NESTED)
    assert_same_values(searcher.store, path, hides=hides)


@pytest.mark.parametrize("size", [255, 256, 257, 1000])
@pytest.mark.parametrize("path", ["$[*]", "$[3:900:7]", "$[::-1]", "$[::300]", "$[?(@ > 250)]"])
def test_pages_merge_runs_of_numbers_with_edited_items(searcher, path, size):
    write(searcher, list(range(size)))
    assert_same_values(searcher.store, path)
    document = searcher.store.json(b"k")
    document.increment("$[254]", 5)
    document.insert("$", 255, 0.5)
    document.set("$[255]", "text")
    document.pop("$", 7)
    assert_same_values(searcher.store, path)


@pytest.mark.slow
@pytest.mark.parametrize("path", ["$", "$.w.*", "$..a", "$.w[?(@ == 't7')]", "$[?(@..* == 7)]"])
@pytest.mark.parametrize("shape", WIDE)
def test_no_step_reads_a_wide_container(searcher, shape, path):
    write(searcher, {"w": WIDE[shape]})
    assert_same_values(searcher.store, path, budget=(9000, 400_000))


@pytest.mark.slow
@pytest.mark.parametrize("path", ["$[1:]", "$[::-1]", "$[::9000]"])
def test_no_step_reads_a_wide_slice(searcher, path):
    write(searcher, WIDE["array"])
    assert_same_values(searcher.store, path, budget=(1000, 100_000))


@pytest.mark.slow
def test_indexing_stops_reading_values_that_it_must_reject(searcher, monkeypatch):
    monkeypatch.setattr(source, "_PATHS_SECONDS_PER_STEP", -1)
    searcher.create("ON JSON SCHEMA $.tags AS g TAG")
    assert searcher.keys() == []
    indexer, steps = searcher.indexes.find(0, b"i").indexer, []
    for count in (50, 100):
        write(searcher, {"tags": ["x" * 100_000] * count})
        steps.append(sum(1 for _ in indexer.source.read(b"k")))
        assert searcher.keys() == []
        assert indexer.index.last_failure == (b"k", TOO_LARGE)
    assert steps[0] == steps[1] > 10
    write(searcher, {"tags": ["x" * 100_000] * 41})
    assert searcher.keys() == ["k"]


@pytest.fixture
def large(searcher, monkeypatch):
    """The document `k` takes many steps, unlike its neighbours."""
    monkeypatch.setattr(source, "_PATHS_SECONDS_PER_STEP", -1)
    monkeypatch.setattr(source, "_ONE_STEP_BUDGET", (100, 1 << 20))
    searcher.create("ON JSON SCHEMA $.g AS g TAG $..x AS x TAG")
    write(searcher, {"g": "yes", "x": "z"}, b"a")
    write(searcher, content("m"))
    write(searcher, {"g": "yes", "x": "b"}, b"z")
    assert searcher.keys("@g:{yes}") == ["a", "k", "z"]
    return searcher


def content(text, tag="yes"):
    return {"g": tag, "items": [{"x": text} for _ in range(100)]}


def fields_in(reply):
    return [each["extra_attributes"] for each in reply["results"]]


@pytest.mark.parametrize(
    ("words", "texts"), [("FT.SEARCH i * RETURN 1 x", "zmb"), ("FT.AGGREGATE i * LOAD 1 @x SORTBY 1 @x", "bmz")]
)
def test_a_query_is_suspended_within_a_document(large, words, texts):
    assert sum(1 for _ in large.steps(*words.split())) > 100
    assert fields_in(large.run(*words.split())) == [{"x": each} for each in texts]


def test_a_sort_key_is_loaded_in_steps(large):
    assert sum(1 for _ in large.steps("FT.SEARCH", "i", "*", "NOCONTENT", "SORTBY", "x")) > 100
    assert large.keys("*", "SORTBY", "x") == ["z", "k", "a"]


def test_a_large_value_ends_a_batch_of_results(large):
    found = fields_in(large.run("FT.SEARCH", "i", "*", "RETURN", 2, "g", "$.items"))
    assert [json.loads(each.get("$.items", "0")) for each in found] == [0, content("m")["items"], 0]


def suspended(searcher):
    steps = searcher.steps("FT.SEARCH", "i", "@g:{yes}", "RETURN", 1, "x", "DIALECT", 3)
    for _ in range(60):
        next(steps)
    return steps


@pytest.mark.parametrize(("new", "texts"), [(content("n"), "znb"), (content("n", "no"), "zb"), (None, "zb")])
def test_a_result_is_of_one_version_that_matches(large, new, texts):
    steps = suspended(large)
    if new is None:
        access.delete(large.store, b"k")
    else:
        write(large, new)
    assert [{*json.loads(each["x"])} for each in fields_in(finish(steps))] == [{each} for each in texts]


def test_a_document_that_keeps_changing_is_still_loaded(large):
    entry, memory = large.indexes.find(0, b"i"), Allowance()
    projection = source.Projection(entry.definition, [(b"x", b"x")], whole=False, as_arrays=True)
    steps = entry.indexer.source.load([b"k"], projection, memory, lambda: iter([None]))
    for text in "nop":
        for _ in range(20):
            next(steps)
        assert memory.used > 0
        write(large, content(text))
    with pytest.raises(StopIteration) as end:
        next(steps)
    assert json.loads(end.value.value[0][b"x"]) == ["p"] * 100
    assert memory.used == 0

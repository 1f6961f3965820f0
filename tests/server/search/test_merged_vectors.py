"""An edit that survives the replacement of its embedding in another region does not take the document out."""

import struct

import pytest

from tests.support.search import Searcher, keys_in
from tests.support.stores import exchange, open_store

# Each takes a document and the path of its vector.
EDITS = {
    "set": lambda document, path: document.set(f"{path}[2]", 0.5),
    "increment": lambda document, path: document.increment(f"{path}[0]", 1),
    "multiply": lambda document, path: document.multiply(f"{path}[-1]", 2),
    "set all": lambda document, path: document.set(f"{path}[*]", 3),
    "pop, insert": lambda document, path: (document.pop(path, 1), document.insert(path, 1, 7)),
    "pop, append": lambda document, path: (document.pop(path), document.append(path, 7)),
}
REPLACEMENTS = {
    "array": lambda document, path, vector: document.set(path, vector),
    "root": lambda document, path, vector: document.set("$", content(vector)),
    "patch": lambda document, path, vector: document.merge("$", content(vector)),
}


def content(vector):
    return {"g": "x", "v": vector, "parts": [{"v": vector}]}


@pytest.fixture
def regions():
    with open_store(1) as one, open_store(2) as other:
        yield one, other


def indexed(regions, path, size):
    regions[0].json(b"k").set("$", content([1] * size))
    searchers = [Searcher(each) for each in regions]
    searchers[0].create(
        f"ON JSON SCHEMA $.g AS g TAG {path} AS v VECTOR FLAT 6 TYPE FLOAT32 DIM {size} DISTANCE_METRIC L2"
    )
    exchange(*regions)
    assert [each.keys() for each in searchers] == [["k"], ["k"]]
    return searchers


def has_vector(searcher, vector):
    packed = struct.pack(f"<{len(vector)}f", *vector)
    return keys_in(searcher.run("FT.SEARCH", "i", "@v:[VECTOR_RANGE 0 $q]", "PARAMS", 2, "q", packed)) == ["k"]


@pytest.mark.parametrize("replacement", REPLACEMENTS)
@pytest.mark.parametrize("edit", EDITS)
@pytest.mark.parametrize(("size", "edits_last"), [(4, False), (4, True), (64, False)])
def test_the_new_vector_is_indexed(regions, edit, replacement, size, edits_last):
    searchers, vector = indexed(regions, "$.v", size), list(range(size))
    changes = [
        lambda: EDITS[edit](regions[0].json(b"k"), "$.v"),
        lambda: REPLACEMENTS[replacement](regions[1].json(b"k"), "$.v", vector),
    ]
    for change in changes[:: -1 if edits_last else 1]:
        change()
    exchange(*regions)
    assert len(regions[0].json(b"k").get("v")) > size
    assert all(has_vector(each, vector) for each in searchers)


@pytest.mark.parametrize("path", ["$.parts[0].v", "$.parts[-1].v", "$.parts[*].v", "$.parts[0:1].v[*]", "$.parts..v"])
def test_the_vector_may_lie_in_a_replaced_array(regions, path):
    searchers = indexed(regions, path, 4)
    regions[0].json(b"k").set("$.parts[0].v[1]", 9)
    regions[1].json(b"k").set("$.parts", [{"v": [4, 3, 2, 1]}])
    exchange(*regions)
    assert all(has_vector(each, [4, 3, 2, 1]) for each in searchers)


def test_an_edit_of_the_losing_vector(regions):
    searchers = indexed(regions, "$.v", 4)
    regions[0].json(b"k").set("$.v", [2, 2, 2, 2])
    regions[0].json(b"k").increment("$.v[1]")
    for _ in range(8):  # so that its clock is ahead
        regions[1].json(b"k").set("$.v", [4, 3, 2, 1])
    exchange(*regions)
    assert all(has_vector(each, [4, 3, 2, 1]) for each in searchers)


def test_a_deleted_vector_is_missing(regions):
    searchers = indexed(regions, "$.v", 4)
    regions[0].json(b"k").set("$.v[1]", 9)
    regions[1].json(b"k").delete("$.v")
    exchange(*regions)
    assert regions[1].json(b"k").get("v") == [9]
    assert [each.keys("@g:{x} ismissing(@v)") for each in searchers] == [["k"], ["k"]]


@pytest.mark.parametrize("change", [lambda d: d.append("v", 1), lambda d: d.pop("v"), lambda d: d.set("v", [])])
def test_a_wrong_length_without_a_conflict_is_still_a_failure(regions, change):
    searcher, _ = indexed(regions, "$.v", 4)
    change(regions[0].json(b"k"))
    assert searcher.keys() == []

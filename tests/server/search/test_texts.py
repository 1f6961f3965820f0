"""Proximity against brute force, summaries, and the values of a tag field."""

from itertools import product
from random import Random

import pytest

from everwrite.bindings import access
from tests.support.documents import write_text


@pytest.mark.parametrize("in_order", [False, True])
def test_slop_and_order_agree_with_brute_force(searcher, in_order):
    random = Random(1)
    searcher.create("SCHEMA t TEXT u TEXT")
    texts = {f"k{number:02}": random.choices("pqrs", k=8) for number in range(30)}
    for key, words in texts.items():
        searcher.hset(key, t=" the ".join(words), u="p q r")

    def is_near(words, wanted, slop):
        choices = product(*[[at for at, word in enumerate(words) if word == each] for each in wanted])
        return any(
            len({*chosen}) == len(chosen)
            and max(chosen) - min(chosen) + 1 - len(chosen) <= slop
            and (not in_order or [*chosen] == sorted(chosen))
            for chosen in choices
        )

    for wanted, slop in product(("pq", "pp", "rqs", "sps"), (0, 1, 3)):
        found = searcher.keys(f"@t:({' '.join(wanted)})", "SLOP", slop, *["INORDER"] * in_order)
        assert sorted(found) == [key for key, words in texts.items() if is_near(words, wanted, slop)]


def test_the_values_of_an_array_are_not_near_each_other(searcher):
    searcher.create("ON JSON SCHEMA $.t AS t TEXT")
    write_text(searcher.store, b"k", b'{"t": ["big red", "dog"]}')
    assert [searcher.keys(query, "SLOP", 9) for query in ("red big", "red dog")] == [["k"], []]


@pytest.mark.parametrize(
    ("query", "options", "shown"),
    [
        ("dog", "HIGHLIGHT TAGS [ ]", "One [Dogs], two three four five six seven [dog] [DOG] eight."),
        ("two -(six nine)", "HIGHLIGHT FIELDS 1 t", "One Dogs, <b>two</b> three four five six seven dog DOG eight."),
        ("dog", "HIGHLIGHT FIELDS 1 other", "One Dogs, two three four five six seven dog DOG eight."),
        ("dog", "SUMMARIZE LEN 3", "One Dogs, two... dog DOG eight.... "),
        ("dog", "SUMMARIZE FRAGS 1 LEN 4 SEPARATOR | HIGHLIGHT TAGS [ ]", "seven [dog] [DOG] eight.|"),
        ("@g:{dog}", "SUMMARIZE LEN 2 HIGHLIGHT", "One Dogs... "),
    ],
)
@pytest.mark.parametrize(("returned", "name"), [("", "text"), ("RETURN 4 t AS u g", "u")])
def test_highlights_and_summaries(searcher, query, options, shown, returned, name):
    searcher.create("SCHEMA text AS t TEXT g TAG")
    searcher.hset("k", text="One Dogs, two three four five six seven dog DOG eight.", g="dog")
    reply = searcher.run("FT.SEARCH", "i", query, "DIALECT", 2, *f"{options} {returned}".split(), sharded=True)
    assert reply["results"][0]["extra_attributes"] == {name: shown, "g": "dog"}


def test_tag_values_are_those_of_live_documents_in_all_shards(searcher):
    searcher.create("SCHEMA g TAG")
    for number in range(600):
        searcher.hset(number, g=f"All,{number:03}")
    searcher.keys()
    searcher.indexes.find(0, b"i").indexer.index.open_snapshot()
    access.delete(searcher.store, b"0")
    for sharded in (False, True):
        found = searcher.run("FT.TAGVALS", "i", "g", protocol=2, sharded=sharded)
        assert found == [*(f"{number:03}" for number in range(1, 600)), "all"]

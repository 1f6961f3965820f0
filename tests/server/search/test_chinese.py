"""LANGUAGE chinese, with and without its extra."""

import importlib.util
import sys

import pytest

from everwrite.server.commands.handlers.index_catalog import index_records
from everwrite.server.commands.resp.arguments import CommandError
from everwrite.server.search.schema import chinese
from tests.cluster.processes import lacks

BEIJING, LIBRARY, STUDENT, LIKE = "\u5317\u4eac", "\u56fe\u4e66\u9986", "\u5b66\u751f", "\u559c\u6b22"
COMMA, STOP = "\uff0c", "\u3002"


@pytest.fixture
def indexed(searcher):
    if importlib.util.find_spec("rjieba") is None:
        lacks("rjieba is not installed: pip install 'everwrite[chinese]'")
    searcher.create(f"LANGUAGE chinese STOPWORDS 1 {LIKE} SCHEMA t TEXT g TAG")
    searcher.hset("a", t=f"{STUDENT}{LIKE}{BEIJING}{COMMA}Databases{STOP}", g=STUDENT + LIKE)
    searcher.hset("b", t=f"{BEIJING}{COMMA}{STUDENT} {LIBRARY}".encode() + b"\xff")
    return searcher


@pytest.mark.parametrize(
    ("query", "keys"),
    [
        (BEIJING, "ab"),
        (LIBRARY, "b"),
        (f"{LIBRARY}{COMMA}{STUDENT}", "b"),
        (f"{STUDENT}{LIKE}", "ab"),
        (f'"{STUDENT}{LIKE}{BEIJING}"', "a"),
        (f"{STUDENT} -{LIBRARY}", "a"),
        (f"{LIBRARY[0]}*", "b"),
        ("database", "a"),
        (f"@g:{{{STUDENT}{LIKE}}}", "a"),
        (f"@g:{{{STUDENT}}}", ""),
        (LIKE, ""),
        (STOP, ""),
    ],
)
def test_words_are_found_without_blanks(indexed, query, keys):
    assert sorted(indexed.keys(query)) == sorted(indexed.keys(query, "LANGUAGE", "chinese")) == [*keys]


def test_words_are_highlighted(indexed):
    [hit] = indexed.run("FT.SEARCH", "i", f"{BEIJING}database", "HIGHLIGHT")["results"]
    assert hit["extra_attributes"]["t"] == f"{STUDENT}{LIKE}<b>{BEIJING}</b>{COMMA}<b>Databases</b>{STOP}"


def test_a_node_without_the_extra_names_it(searcher, monkeypatch):
    monkeypatch.setitem(sys.modules, "rjieba", None)
    chinese._library.cache_clear()
    searcher.create("LANGUAGE chinese SCHEMA t TEXT")
    searcher.hset("a", t="text")
    for query in "*", BEIJING:
        with pytest.raises(CommandError, match=r"everwrite\[chinese\]"):
            searcher.keys(query)
    assert "everwrite[chinese]" in searcher.run("FT.INFO", "i")["Index Errors"]["background indexing status"]
    searcher.create("LANGUAGE chinese SCHEMA t TEXT u TEXT")
    assert "everwrite[chinese]" in searcher.indexes.find(0, b"i").error
    searcher.settle()


def test_the_library_is_not_loaded_without_address_space(searcher, monkeypatch):
    monkeypatch.setattr(chinese, "_ADDRESS_BYTES", 1 << 62)
    chinese._library.cache_clear()
    searcher.create("LANGUAGE chinese SCHEMA t TEXT")
    with pytest.raises(CommandError, match="ulimit -v"):
        searcher.keys()


def test_a_broken_library_fails_only_its_indexes(searcher, monkeypatch, tmp_path):
    (tmp_path / "rjieba.py").write_text("raise RuntimeError('no dictionary')")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, "rjieba", raising=False)
    chinese._library.cache_clear()
    searcher.create("LANGUAGE chinese SCHEMA t TEXT")
    searcher.create("SCHEMA t TEXT", name="other")
    searcher.hset("a", t="text")
    searcher.indexes.follow(index_records(searcher.store))
    with pytest.raises(CommandError, match=r"no dictionary.*reinstall rjieba"):
        searcher.keys()
    assert searcher.run("FT.SEARCH", "other", "text")["total_results"] == 1

"""FT.ALTER and aliases."""

import pytest

from everwrite.bindings import access
from everwrite.server.commands.handlers.index_catalog import alias_record, index_records
from everwrite.server.commands.resp.arguments import CommandError
from everwrite.server.search.indexing import indexes
from tests.cluster.processes import running_node
from tests.server.search.test_indexing import fill
from tests.support.differential import decode
from tests.support.serving import Peer


def test_queries_go_on_while_added_fields_are_indexed(searcher):
    fill(searcher, 600)
    searcher.hset("z", t="dog", u="cat", n=1000)
    searcher.create("SCHEMA g TAG t TEXT")
    searcher.keys()
    searcher.settle()
    searcher.create("SCHEMA g TAG t TEXT n NUMERIC u TEXT SORTABLE")
    searcher.hset("y", g="tag599", n=599, u="cow")

    def ask(query, *options):
        reply = searcher.hurried("FT.SEARCH", "i", query, "NOCONTENT", *options, steps=30)
        return [each["id"] for each in reply["results"]], bool(reply["warning"])

    assert ask("@g:{tag599}") == (["k0599", "y"], False)
    assert ask("@t:dog") == (["z"], False)
    for words in (["cat"], ["cow"], ["@n>=599"], ["@t:dog", "SORTBY", "u"]):
        with pytest.raises(CommandError, match="LOADING"):
            ask(*words)
    assert searcher.hurried("FT.INFO", "i")["indexing"] == 1
    assert searcher.keys("@n>=599") == ["k0599", "y", "z"]
    assert ask("cat") == (["z"], False)


def move_alias(searcher, name, definition, dropped=None):
    """As a region gets the steps after a partition: all at once."""
    searcher.create(definition, name)
    access.system_set(searcher.store, b"indexes/0/shop", alias_record(name.encode()))
    if dropped:
        searcher.create("", dropped)


@pytest.fixture
def shop(searcher, monkeypatch):
    monkeypatch.setattr(indexes, "REUSED_DOCUMENTS_MIN", 100)
    fill(searcher, 600)
    move_alias(searcher, "first", "PREFIX 1 k SCHEMA g TAG")
    searcher.indexes.follow(index_records(searcher.store))
    searcher.settle()
    return lambda query, *options: searcher.hurried("FT.SEARCH", "shop", query, *options, protocol=2, steps=5)[0]


@pytest.mark.parametrize("polls", [False, True])
def test_an_alias_uses_its_old_index_until_the_new_one_is_built(searcher, shop, polls):
    for name, dropped in (("second", "first"), ("third", "second")):
        move_alias(searcher, name, f"PREFIX 1 k SCHEMA g TAG n NUMERIC n AS {name} NUMERIC", dropped)
        if polls:
            searcher.indexes.follow(index_records(searcher.store))
        assert shop("*") == 600
    searcher.now += 2 * indexes.REUSE_SECONDS
    searcher.indexes.review()
    searcher.hset("k-new", g="x", n=1000)
    assert shop("*") == 601
    for words in (["@n:[0 +inf]"], ["*", "RETURN", 1, "third"]):
        with pytest.raises(CommandError, match="LOADING"):
            shop(*words)
    with pytest.raises(CommandError, match="LOADING"):
        searcher.hurried("FT.SEARCH", "third", "*", steps=5)
    searcher.indexes.follow(index_records(searcher.store))
    searcher.settle()
    assert shop("@n:[0 +inf]") == 601
    searcher.now += 2 * indexes.REUSE_SECONDS
    searcher.indexes.review()
    assert not searcher.indexes.dropped


def test_an_index_of_other_keys_does_not_stand_in(searcher, shop):
    fill(searcher, 700, "other")
    move_alias(searcher, "second", "PREFIX 1 other SCHEMA g TAG", "first")
    with pytest.raises(CommandError, match="LOADING"):
        shop("*")
    searcher.settle()
    assert shop("*") == 700


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with running_node(tmp_path_factory.mktemp("node")) as node:
        yield node


@pytest.fixture
def ask(node):
    with Peer(node.redis_port) as peer:
        for command in ("FLUSHALL", *(f"FT.CREATE {x} PREFIX 1 {x}: SCHEMA g TAG" for x in "ab"), "HSET a:1 g x n 1"):
            peer.ask(*command.split())
        yield lambda command: decode(peer.ask(*command.split()))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "error"),
    [
        ("FT.ALTER a SCHEMA ADD g TEXT", "Duplicate field"), ("FT.ALTER a SCHEMA ADD n COLOUR", "unsupported type"),
        ("FT.ALTER a SCHEMA DROP g TAG", "'DROP'"), ("FT.ALTER a SCHEMA ADD sortable TAG", "as an option of 'g'"),
        ("FT.ALTER none SCHEMA ADD n TAG", "Unknown index name"), ("FT.ALIASADD b a", "conflicts"),
        ("FT.ALIASUPDATE b a", "conflicts"), ("FT.ALIASDEL b", "does not exist"), ("FT.ALIASADD x b", "already exists"),
        ("FT.ALIASADD y x", "is an alias itself"), ("FT.CREATE x SCHEMA g TAG", "is an alias"),
    ],
)  # fmt: skip
def test_a_refused_change_leaves_everything_as_it_is(ask, command, error):
    ask("FT.ALIASADD x a")
    before = ask("FT.INFO x")[:8], ask("FT.INFO b")[:8]
    assert error.encode() in ask(command)
    assert (ask("FT.INFO x")[:8], ask("FT.INFO b")[:8], ask("FT._LIST")) == (*before, [b"a", b"b"])


@pytest.mark.slow
def test_an_alias_stands_for_its_index_until_that_is_dropped(ask):
    ask("FT.ALIASUPDATE x b")
    assert ask("FT.SEARCH x * NOCONTENT") == [0]
    ask("FT.ALIASUPDATE x a")
    ask("FT.ALTER x SCHEMA ADD n NUMERIC")
    assert ask("FT.SEARCH x @n==1 NOCONTENT") == [1, b"a:1"]
    ask("FT.DROPINDEX x")
    ask("FT.CREATE a SCHEMA g TAG")
    assert b"No such index x" in ask("FT.SEARCH x *")
    ask("FT.ALIASADD y a")
    ask("FLUSHDB")
    assert b"does not exist" in ask("FT.ALIASDEL y")


@pytest.mark.slow
def test_an_alias_needs_the_keys_of_both_indexes(ask):
    for command in ("FT.ALIASADD x a", "ACL SETUSER b on nopass +@all ~b:*", "AUTH b any"):
        ask(command)
    for command in (
        "FT.SEARCH x *",
        "FT.ALIASUPDATE x b",
        "FT.ALIASDEL x",
        "FT.ALIASADD y a",
        "FT.ALTER x SCHEMA ADD n TAG",
    ):
        assert ask(command).startswith(b"NOPERM"), command
    assert ask("FT.ALIASADD y b") == b"OK"


@pytest.mark.slow
def test_a_reader_cannot_change_an_index_or_its_aliases(ask):
    for command in ("FT.ALIASADD x a", "ACL SETUSER reader on nopass +@all %R~*", "AUTH reader any"):
        assert ask(command) == b"OK"
    assert ask("FT.SEARCH x * NOCONTENT") == [1, b"a:1"]
    for command in ("ALTER a SCHEMA ADD n NUMERIC", "ALIASADD y a", "ALIASUPDATE y a", "ALIASUPDATE x b", "ALIASDEL x"):
        assert ask(f"FT.{command}").startswith(b"NOPERM"), command

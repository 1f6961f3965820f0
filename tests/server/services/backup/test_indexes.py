"""Restores bring back the definitions of search indexes."""

import pytest

from everwrite.errors import BackupError
from everwrite.server.commands.handlers import index_catalog
from everwrite.server.services.backup.index_copies import IndexClient
from tests.server.services.backup.conftest import moment
from tests.support.differential import decode


@pytest.fixture
def ask(server, ew):
    """Runs a command in a database of a node that is backed up with three indexes."""

    def ask(database, command):
        with server.connect() as peer:
            peer.ask("SELECT", database)
            return decode(peer.ask(*command.split()))

    for database, name in (0, "a"), (0, "b"), (3, "c"):
        ask(database, f"FT.CREATE {name} PREFIX 1 {name}: SCHEMA t TEXT WEIGHT 2 SORTABLE g TAG")
        ask(database, f"HSET {name}:1 t dogs")
    ew.backup(server)
    moment()
    return ask


def names(result, field="indexes"):
    return "".join(each["name"] for each in result[field])


@pytest.mark.sample(default=1)
@pytest.mark.parametrize(
    ("options", "restored"), [((), "abc"), (("--database=3",), "c"), (("--prefix=b",), "b"), (("--prefix=a:1",), "a")]
)
def test_undoing_a_flush_creates_the_indexes_of_the_scope(server, ew, ask, options, restored):
    ask(0, "FLUSHALL")
    assert names(ew.restore(server, "--before-flush", "--dry-run", *options)) == restored
    assert ask(0, "FT._LIST") == ask(3, "FT._LIST") == []
    assert names(ew.restore(server, "--before-flush", *options)) == restored
    assert b"".join(sorted(ask(0, "FT._LIST") + ask(3, "FT._LIST"))).decode() == restored
    for name in restored:
        assert ask(3 * (name == "c"), f"FT.SEARCH {name} dog NOCONTENT") == [1, f"{name}:1".encode()]


def test_a_different_index_is_kept_and_reported(server, ew, ask):
    ask(0, "FT.DROPINDEX a")
    ask(0, "FT.CREATE a SCHEMA t TAG")
    result = ew.restore(server, "--existing=replace")
    assert (names(result), names(result, "indexes_kept"), names(result, "indexes_refused")) == ("", "a", "")
    assert ask(0, "FT.SEARCH a @t:{dogs} LIMIT 0 0") == [2]


def test_aliases_and_added_fields_come_back(server, ew, ask):
    for command in ("FT.ALTER a SCHEMA ADD n NUMERIC", "FT.ALIASADD first a", "FT.ALIASADD moved a", "HSET a:1 n 1"):
        ask(0, command)
    ew.backup(server)
    moment()
    ask(0, "FT.DROPINDEX a")
    ask(0, "FT.ALIASADD moved b")
    _, _, said = ew.run("restore", "repo", "--node", server.address, "--existing=keep")
    assert "its alias 'moved': Alias already exists" in said
    assert ask(0, "FT.SEARCH first @n==1 NOCONTENT") == [1, b"a:1"]
    assert ask(0, "FT.SEARCH moved * NOCONTENT") == [1, b"b:1"]


def test_another_ef_runtime_is_a_difference(server, ew, ask):
    schema = "SCHEMA v VECTOR HNSW 8 TYPE FLOAT32 DIM 2 DISTANCE_METRIC L2 EF_RUNTIME"
    for name in "vw":
        ask(0, f"FT.CREATE {name} {schema} 64")
    ew.backup(server)
    moment()
    ask(0, "FT.DROPINDEX v")
    ask(0, f"FT.CREATE v {schema} 10")
    assert names(ew.restore(server, "--existing=keep"), "indexes_kept") == "v"


def test_unavailable_indexes_do_not_end_a_restore(server, ew, ask, monkeypatch):
    def give_up(*_):
        raise BackupError("UNAVAILABLE")

    monkeypatch.setattr(IndexClient, "describe", give_up)
    assert ew.run("restore", "repo", "--node", server.address, "--existing=keep")[0] == 1
    assert names(ew.restore(server, "--existing=keep", "--allow-inexact"), "indexes_refused") == "abc"


def test_a_refused_index_is_named(server, ew, ask, monkeypatch):
    ask(3, "FT.DROPINDEX c")
    monkeypatch.setattr(index_catalog, "INDEXES_MAX", 2)
    _, _, said = ew.run("restore", "repo", "--node", server.address, "--existing=keep")
    assert "the search index 'c' of database 3 was not restored: ERR a cluster may have 2 indexes" in said

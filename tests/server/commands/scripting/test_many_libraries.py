"""The work for one library does not grow with the number of libraries."""

from everwrite.server.commands.scripting.catalog import Catalog
from tests.server.commands.scripting.test_replicas import ask, library
from tests.support.serving import ticking


def test_loads_and_calls_do_not_list_the_libraries(tmp_path, monkeypatch):
    listings, libraries = [], Catalog.libraries
    monkeypatch.setattr(Catalog, "libraries", lambda self: listings.append(1) or libraries(self))
    with ticking(tmp_path) as host:
        for name in "abc":
            assert ask(host, "FUNCTION", "LOAD", library(name, f"f{name}", name)) == name.encode()
            assert ask(host, "FCALL", f"f{name}", 0) == name.encode()
        assert ask(host, "FUNCTION", "LOAD", library("d", "FA", "d")) == b"ERR Function FA already exists"
        ask(host, "FUNCTION", "LOAD", "REPLACE", library("a", "other", "a"))
        ask(host, "FUNCTION", "DELETE", "b")
        assert ask(host, "FCALL", "fb", 0) == b"ERR Function not found"
        assert ask(host, "FUNCTION", "LOAD", library("d", "fa", "d")) == b"d"
        assert [ask(host, "FCALL", name, 0) for name in ("fa", "other")] == [b"d", b"a"]
        assert len(listings) == 1

        # As if another node had deleted it.
        Catalog(host.store).remove_library(b"c")
        assert ask(host, "FUNCTION", "LOAD", library("e", "fc", "e")) == b"e"

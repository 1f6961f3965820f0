"""A flush reads the index records of its own databases."""

from types import SimpleNamespace

from everwrite.bindings.access import system_set
from everwrite.server.commands.handlers.index_catalog import flushed_indexes
from tests.support.stores import open_store


def test_a_flush_does_not_read_the_records_of_other_databases():
    key_map = SimpleNamespace(has_instances=lambda database: database == 3)
    with open_store(1) as store:
        for number in 1, 2, 3:
            system_set(store, b"indexes/%x/i" % number, b"record")
        assert flushed_indexes(store, key_map, [1, 2, 3]) == {(1, b"i"): b"record", (2, b"i"): b"record"}
        system_set(store, b"indexes/malformed", b"record")
        assert flushed_indexes(store, key_map, [1]) == {(1, b"i"): b"record"}
        assert flushed_indexes(store, key_map, [3]) == {}

"""Resident entries are read without the table files."""

from random import Random

import pytest

from everwrite.api.database import open_database
from everwrite.bindings.access import keep_system_resident
from everwrite.errors import CorruptionError, StorageError
from everwrite.storage.checked_table import is_unreadable_table
from everwrite.storage.compactor import Compactor
from everwrite.storage.lsm import Lsm
from tests.support.native import MemoryFiles


def test_lookups_match_a_dict_across_flushes_and_compactions():
    files, random, expected = MemoryFiles(), Random(0), {}
    lsm, keys = Lsm(files, "/tables", block_cache_bytes=0), [b"\1%d" % number for number in range(40)]
    lsm.keep_resident(2)
    for _ in range(20):
        for key in random.sample(keys, 10):
            lsm[key] = lsm[b"\2" + key] = expected[key] = random.randbytes(random.choice((0, 300, 9000)))
            if random.random() < 0.3:
                del lsm[key], expected[key]
        lsm.freeze(b"checkpoint")
        lsm.flush_frozen()
        Compactor(lsm).step()
        files.fail("read", times=-1)
        assert {key: lsm[key] for key in keys if key in lsm} == expected
        files.heal()
    lsm.close()


def test_system_entries_are_read_and_written_while_no_table_is_readable():
    files = MemoryFiles()
    with open_database("/data", files=files, background=False) as store:
        store[b"key"] = b"value"
        store.system_set(b"a/1", b"old")
        store.system_set(b"a/2", b"old")
        store.compact()
        keep_system_resident(store)
        files.fail("read", path=".table", times=-1)
        store.system_set(b"a/2", b"new")
        assert store.system_items(b"a/") == store.system_items() == [(b"a/1", b"old"), (b"a/2", b"new")]
        assert (store.system_get(b"a/1"), store.system_get(b"absent")) == (b"old", None)
        with pytest.raises(StorageError) as caught:
            store[b"key"]
        assert is_unreadable_table(caught.value)
        files.heal()


def test_an_unreadable_table_is_known_by_its_file_and_not_by_the_message():
    assert is_unreadable_table(CorruptionError("damaged", path="/data/tables/7.table"))
    assert not is_unreadable_table(CorruptionError("/my.tables/wal/0.log: damaged", path="/my.tables/wal/0.log"))
    assert not is_unreadable_table(StorageError(5, "reading is not what failed", "/data/tables/7.table"))

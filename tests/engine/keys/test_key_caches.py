"""The caches of single keys follow `memtable_bytes`."""

from everwrite.bindings.cache_limit import key_cache_bytes
from tests.support import native
from tests.support.stores import open_store

MEMTABLE_BYTES = 1 << 20
LIMIT = MEMTABLE_BYTES // 16


def test_the_tallies_of_expired_fields_fit():
    with open_store(1, memtable_bytes=MEMTABLE_BYTES, now_ms=1_800_000_000_000) as store:
        store.map(b"k").set(dict.fromkeys(fields := [b"%d" % number for number in range(200)], b"v"))
        for field in fields[:150]:
            native.field_expire_at(store, b"k", field, 1_800_000_001_000)
        store.set_time(1_800_000_002_000)
        assert len(store.map(b"k")) == 50
        assert LIMIT // 2 < key_cache_bytes(store) <= 2 * LIMIT

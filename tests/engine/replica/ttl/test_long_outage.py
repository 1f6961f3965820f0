"""Short-lived keys while a replica is away take bounded memory, and their space returns afterwards."""

import pytest

from everwrite.api.database import open_database
from tests.engine.replica.test_whole_key_memory import MIB, heap_bytes
from tests.engine.replica.ttl.test_lifetime_records import NOW_MS, at
from tests.support.sampling import sized
from tests.support.stores import collect_garbage, exchange

KEYS = sized(100_000, 1_000_000)


@pytest.mark.soak
def test_memory_is_bounded_and_the_space_returns(tmp_path):
    options = {"background": False, "now_ms": NOW_MS, "memtable_bytes": 4 * MIB, "block_cache_bytes": 4 * MIB}
    with open_database(tmp_path / "a", "os", **options) as a, open_database(tmp_path / "b", "os", **options) as away:
        for db in (a, away):
            db[b"hello"] = b""
        exchange(a, away)
        before, peak = heap_bytes(), 0
        for second in range(KEYS // 10_000):
            at(second, a, away)
            with a.batch():
                for number in range(10_000):
                    key = b"%d:%d" % (second, number)
                    a.counter(key).increment() if number % 2 else a.set(key).add(b"member")
                    a.expire(key, 1)
            a.collect([a.store_id, away.store_id])
            while a.reclaim():
                pass
            peak = max(peak, heap_bytes())
        assert (a.key_count(), peak - before < 48 * MIB) == (KEYS + 1, True)
        held = a.stats()["table_bytes"]

        at(KEYS, a, away)
        for _ in range(3):
            collect_garbage(a, away)
        assert [db.key_count() for db in (a, away)] == [1, 1]
        assert max(db.stats()["table_bytes"] for db in (a, away)) < held / 100

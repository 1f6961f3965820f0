"""The shares of a node's memory fit its limit, and the block cache gives way when something else outgrows its own."""

import random

import pytest
import trio

from everwrite.api.database import open_database
from everwrite.server.common.process.memory_shares import memory_shares
from everwrite.server.common.settings.node_config import NodeConfig
from everwrite.server.services.inspection.memory_watch import REGROW_SECONDS, MemoryWatch

MIB = 1 << 20
CACHE = 4 * MIB


@pytest.mark.parametrize("mebibytes", [640, 1024, 4096, 8192, 1 << 20])
def test_the_default_shares_fit(mebibytes):
    shares = memory_shares(mebibytes * MIB)
    assert shares.total + shares.eviction_table + shares.tracking_table <= 0.95 * mebibytes * MIB


@pytest.fixture
def store(tmp_path):
    with open_database(tmp_path, "os", block_cache_bytes=CACHE, mapped_reads=False, background=False) as store:
        for number in range(3000):
            store[b"%d" % number] = random.Random(number).randbytes(1000)
        store.compact()
        yield store


def cached_after_reads(store):
    assert all(store[b"%d" % number] == random.Random(number).randbytes(1000) for number in range(3000))
    return store.statistics()["cache_bytes"]


@pytest.mark.slow
@pytest.mark.trio
async def test_the_block_cache_gives_way_and_grows_back(store, mock_clock):
    ratio = 0.75
    watch = MemoryWatch(NodeConfig(block_cache_bytes=CACHE), store, {}, lambda: int(ratio * watch.limit))
    full = cached_after_reads(store)
    await watch.check()
    assert store.statistics()["cache_bytes"] == full > CACHE // 2
    ratio = 0.85
    mock_clock.jump(2)
    await watch.check()
    assert store.statistics()["cache_bytes"] == 0
    assert 0 < cached_after_reads(store) <= watch.info_fields()["block_cache_limit"] == full // 2
    ratio = 0.5
    for _ in range(2):
        mock_clock.jump(REGROW_SECONDS)
        await watch.check()
    assert cached_after_reads(store) > CACHE // 2


def test_the_uses_add_up_to_the_process(store):
    cached = cached_after_reads(store)
    uses = MemoryWatch(NodeConfig(), store, {"scripts": lambda: MIB}, lambda: 100 * MIB).uses()
    assert (sum(uses.values()), uses["scripts"]) == (100 * MIB, MIB)
    assert uses["block_cache"] >= cached > 0


@pytest.mark.trio
@pytest.mark.parametrize(("memtable_bytes", "warns"), [(32 * MIB, False), (128 * MIB, True)])
async def test_settings_beyond_the_limit_are_logged(store, caplog, autojump_clock, memtable_bytes, warns):
    config = NodeConfig(memtable_bytes=memtable_bytes, block_cache_bytes=CACHE)
    watch = MemoryWatch(config, store, {}, lambda: MIB)
    watch.limit = 1024 * MIB
    with trio.move_on_after(1):
        await watch.run()
    assert ("[event=memory_limit]" in caplog.text) == warns

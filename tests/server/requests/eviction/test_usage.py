"""The count of live data, compared with MEMORY USAGE and with a fresh count."""

from __future__ import annotations

import json
import mmap
import random
import time
from pathlib import Path

import pytest

from tests.server.requests.eviction.conftest import (
    KEY_BYTES,
    OOM,
    advance,
    fill,
    info,
    limit,
    names,
    settled_size,
    used,
)
from tests.support import eventually
from tests.support.differential import random_commands
from tests.support.forking import forked
from tests.support.mappings import require_mapped_files
from tests.support.regions import Region

TEMPLATES = """
    set K V / set K V ex 1000 / append K V / setrange K 9 V / del K / sadd K M M / srem K M / hset K M V M V / hdel K M
    rpush K V V / lpop K / lset K 0 V / ltrim K 1 -1 / zadd K 1 M / zrem K M / rename K K / copy K K replace
    sunionstore K K K / persist K
"""
POOLS = {"K": list("abcdef"), "M": ["m", "member", "x" * 40], "V": ["", "v", "value" * 30]}


def measured(node: Region) -> int:
    return sum(node("memory", "usage", key, "samples", 0) for key in node("keys", "*"))


def recounted(node: Region) -> int:
    node("config", "set", "maxmemory", 0)
    limit(node, "1gb", "noeviction")
    return used(node)


def test_every_write_keeps_the_count_exact(node: Region) -> None:
    limit(node, "1gb", "noeviction")
    for number, command in enumerate(random_commands(1, TEMPLATES, POOLS, 1000)):
        node(*command)
        if number % 25 == 0:
            assert used(node) == measured(node), command
    node.run("xadd x * f v / xadd x * f v / xgroup create x g 0 / xreadgroup group g c streams x > / pfadd p a b")
    node.run("bf.madd filter a b c / bf.add filter d")
    node.run("hset h a 1 b 2 / hexpire h 1000 fields 1 a / hincrby h c 3 / incr n / xtrim x maxlen 1")
    assert used(node) == recounted(node)
    node("flushall")
    assert used(node) == 0


def test_a_large_collection_is_measured_exactly_while_it_changes(node: Region) -> None:
    fields, rng = names("f", 30_000), random.Random(1)
    node("hset", "hash", *(word for at, field in enumerate(fields) for word in (field, "x" * 300 * (at < 5000))))
    node("rpush", "list", *["y"] * 5000, *["x" * 4000] * 100)
    node.store.defer_freeing()
    for replaces in (False, True):
        node.run("config set maxmemory 0 / config set maxmemory 1gb")
        while info(node)["maxmemory_counting"] == "1":
            if replaces and used(node):
                node("del", "hash")
            node.pipeline([("hset", "hash", field, "z" * rng.randrange(50)) for field in rng.sample(fields, 10)])
            node("hdel", "hash", *rng.sample(fields, 10))
        assert used(node) == measured(node)


def test_a_rollback_and_a_deferred_clear_are_counted(node: Region) -> None:
    limit(node, "1gb", "noeviction")
    node.store.defer_freeing()
    node("sadd", "set", *names("m", 1500))
    before = used(node)
    node.host.frontend.scripts.time_limit_ms = 10
    reply = node("eval", "redis.call('del', 'set') redis.call('set', 'k', 1) while true do end", 0)
    assert (reply[:3], node("scard", "set"), used(node)) == (b"ERR", 1500, before)
    node.run("multi / del set / sadd set one / exec")
    assert used(node) == measured(node)


def test_the_scan_counts_only_the_databases_with_a_limit(node: Region) -> None:
    for database in range(4):
        node("select", database)
        fill(node, [*names("k", 10 + database), b"\0aaaaaaa", b"\0zzzzzzz"])
        assert node("ew.once", f"{database:016}", "del", "k0000000") == 1
    limit(node, "1gb", "noeviction", "databases.2.")
    assert used(node) == 13 * (KEY_BYTES + 8)
    limit(node, "1gb", "noeviction", "databases.0.")
    assert info(node)["maxmemory_db0"].startswith(f"used={11 * KEY_BYTES},")


def test_expired_keys_do_not_count_while_they_await_removal(node: Region) -> None:
    advance(node, 0)
    limit(node, 9 * KEY_BYTES, "noeviction")
    node.run("hset hash a 1 b 2 / expire hash 1 / hset lasting a 1 b 2 / hexpire lasting 1 fields 1 a")
    fill(node, names("k", 9), "ex", 1)
    assert node("set", "other", 1) == OOM
    advance(node, 2000)
    eventually(lambda: used(node) < 2 * KEY_BYTES)
    assert node.store.key_count() == 11
    assert node.run("del lasting / hset hash c 3") == [1, 1]
    assert used(node) == measured(node) == recounted(node)
    assert info(node, "stats")["evicted_keys"] == "0"


def test_documents_are_counted_and_evicted(node: Region) -> None:
    limit(node, "1gb", "allkeys-lru")
    node("json.set", "doc", "$", json.dumps({"items": [{"n": n, "text": "v" * 100} for n in range(50)]}))
    whole = used(node)
    node.run("json.numincrby doc $.items[*].n 1 / json.arrtrim doc $.items 0 9")
    assert 10 * 100 < used(node) == recounted(node) < whole / 3
    node("json.set", "numbers", "$", str([*range(300)]))
    node.run("json.numincrby numbers $[:9] 1 / json.set numbers $[5:20] true / json.arrtrim numbers $ 3 99")
    assert used(node) == recounted(node)
    node("config", "set", "maxmemory", 1)
    assert node("json.set", "doc", "$.more", 1) == OOM
    limit(node, 1, "allkeys-lru")
    eventually(lambda: used(node) == 0)
    assert node("json.get", "doc") is None


@pytest.mark.slow
def test_the_table_of_keys_stays_within_its_share_of_memory(node: Region, tmp_path: Path) -> None:
    require_mapped_files(tmp_path)
    node.host.eviction.evictor.limit_table_memory(1 << 20)
    limit(node, "1gb", "allkeys-lru")
    keys = [key.ljust(4008) for key in names("k", 2000)]
    fill(node, keys)
    assert used(node) == 2000 * (KEY_BYTES + 4000)
    figures: dict[str, int] = {}
    node.host.call(lambda: figures.update(node.host.eviction.statistics()))
    assert 0 < figures["eviction_table_bytes"] < 3 << 19
    limit(node, 500 * (KEY_BYTES + 4000), "allkeys-lru")
    eventually(lambda: settled_size(node) <= 500)
    assert used(node) == measured(node) > 0


@pytest.mark.slow
def test_memory_where_a_table_was_mapped_keeps_its_content(node: Region, tmp_path: Path) -> None:
    require_mapped_files(tmp_path)
    node.host.eviction.evictor.limit_table_memory(0)
    limit(node, "1gb", "allkeys-lru")
    fill(node, [key.ljust(4008) for key in names("k", 1000)])
    node("flushall")
    eventually(lambda: used(node) == 0)
    pages = [mmap.mmap(-1, mmap.PAGESIZE, mmap.MAP_PRIVATE) for _ in range(2000)]
    for page in pages:
        page[0] = 1
    with forked(lambda: all(page[0] for page in pages)) as result:
        assert result()
    # Resident pages of files make the engine release those of its scratch mappings, which would zero other memory.
    size = 64 << 20
    with (tmp_path / "resident").open("w+b") as file:
        file.truncate(size)
        with mmap.mmap(file.fileno(), size) as resident:
            resident.write(bytes(size))
            time.sleep(0.1)
    assert all(page[0] for page in pages)

"""Limits and policies on one node."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from unittest.mock import AsyncMock

import pytest

from everwrite.errors import Unavailable, WriteTimeout
from everwrite.replica.store import clock_of
from tests.cluster.processes import program
from tests.server.requests.eviction.conftest import KEY_BYTES, OOM, VALUE, fill, info, limit, names, used
from tests.support import eventually
from tests.support.differential import Both, decode
from tests.support.regions import Region


@pytest.fixture
def limited(both: Both) -> Iterator[Both]:
    yield both
    both.run("config set maxmemory 0 maxmemory-policy noeviction")


def test_parameters_and_refusals_are_those_of_redis(limited: Both) -> None:
    limited.run("""
        config set maxmemory 1x / config set maxmemory -1 / config set maxmemory-policy lru
        config set hz 20 maxmemory 1tb / config get hz / config set maxmemory 3gb maxmemory-policy ALLKEYS-lfu
        config get maxmemory / config get maxmemory-policy / set a 1 / object idletime a / object freq none
        config set maxmemory-policy noeviction / object freq a / rpush list a b / set c 1
        config set maxmemory 1 / set b 1 / incr a / rpush list c / get a / expire a 100 / rpop list / rename c d
        eval "return redis.pcall('set','b',1)" 0 / eval "#!lua\\nreturn 1" 0 / eval "#!lua flags=no-writes\\nreturn 1" 0
        eval "#!lua flags=allow-oom\\nreturn redis.call('set','b',1)" 0
        eval "redis.call('del','b') return redis.call('set','e',1)" 0 / multi / del e / get a / exec
        eval "redis.call('del','none') return redis.call('set','e',1)" 0 / eval "return redis.pcall('set','e',1)" 0
        eval "redis.pcall('set','e',1) redis.call('get','a') return redis.pcall('set','e',1)" 0
        config set maxmemory 0 / set b 1
    """)


@pytest.mark.parametrize(
    "error", [Unavailable("cut off", required=1, alive=0), WriteTimeout("cut off", received=0, required=1)]
)
def test_a_partition_refuses_only_a_config_set_that_changes_a_limit(node: Region, error: Exception) -> None:
    limit(node, "1mb", "allkeys-lru")
    node.host.change_settings = AsyncMock(side_effect=error)
    assert node("config", "set", "maxmemory", 1 << 20, "maxmemory-policy", "allkeys-lru") == b"OK"
    assert b"cut off" in node("config", "set", "maxmemory", "2mb")


def test_a_transaction_fails_whole_if_the_limit_is_reached_before_exec(node: Region) -> None:
    limit(node, KEY_BYTES, "noeviction")
    with node.host.connect() as early:
        assert (early.ask("multi"), early.ask("set", "other", 1)) == (b"+OK\r\n", b"+QUEUED\r\n")
        fill(node, names("k", 2))
        assert early.ask("exec") == b"-EXECABORT Transaction discarded because of: %b\r\n" % OOM


def test_a_transaction_at_the_limit_does_nothing(node: Region) -> None:
    limit(node, KEY_BYTES, "noeviction")
    first, second = keys = names("k", 2)
    fill(node, keys)
    node.run(f"multi / del {first.decode()}")
    assert node("set", "other", 1) == OOM
    assert node("exec") == b"EXECABORT Transaction discarded because of previous errors."
    assert node("ew.once", "i" * 16, "set", "other", 1) == OOM
    assert node.pipeline([("del", second), ("set", "other", 1), ("exists", first)]) == [1, b"OK", 1]


@pytest.mark.parametrize("policy", ["allkeys-lru", "allkeys-lfu", "volatile-lru", "volatile-lfu"])
def test_keys_in_use_survive(node: Region, policy: str) -> None:
    limit(node, 500 * KEY_BYTES, policy)
    hot = names("hot", 20)
    fill(node, hot, "ex", 1000)
    for turn in range(20):
        assert node("mget", *hot) == [VALUE] * 20
        fill(node, names(f"c{turn}:", 50), "ex", 1000)
    assert (node("dbsize"), used(node), info(node, "stats")["evicted_keys"]) == (500, 500 * KEY_BYTES, "520")
    node("config", "resetstat")
    assert info(node, "stats")["evicted_keys"] == "0"


def test_lfu_outlasts_a_scan_that_lru_does_not(node: Region) -> None:
    hot, kept = names("hot", 20), {}
    for policy in ("allkeys-lfu", "allkeys-lru"):
        limit(node, 200 * KEY_BYTES, policy)
        fill(node, hot)
        node("touch", *hot)
        fill(node, names(policy[-3:], 1500))
        kept[policy] = node("exists", *hot)
    assert kept == {"allkeys-lfu": 20, "allkeys-lru": 0}


def test_random_eviction_ignores_age(node: Region) -> None:
    limit(node, 1000 * KEY_BYTES, "allkeys-random")
    old = names("old", 1000)
    fill(node, old + names("new", 1000))
    assert 280 < node("exists", *old) < 460  # 1000 / e


def test_the_nearest_expiry_goes_first(node: Region) -> None:
    limit(node, 500 * KEY_BYTES, "volatile-ttl")
    lasting = names("long", 20)
    fill(node, lasting, "ex", 9000)
    fill(node, names("s", 1000), "ex", 1000)
    assert (node("exists", *lasting), node("dbsize")) == (20, 500)


@pytest.mark.parametrize("policy", ["volatile-lru", "volatile-random", "volatile-ttl"])
def test_volatile_policies_spare_keys_without_a_ttl(node: Region, policy: str) -> None:
    limit(node, 100 * KEY_BYTES, policy)
    fill(node, names("ttl", 50), "ex", 1000)
    fill(node, kept := names("kept", 101))
    assert sorted(node("keys", "*")) == kept
    assert node("set", "other", 1) == OOM
    assert node.pipeline([("expire", kept[0], 100), ("exists", kept[0])]) == [1, 0]


def test_a_database_evicts_only_its_own_keys(node: Region) -> None:
    limit(node, 100 * KEY_BYTES, "noeviction")
    limit(node, 50 * (KEY_BYTES + 8), "allkeys-lru", "databases.1.")
    node("config", "set", "databases.2.maxmemory", 0)
    fill(node, names("k", 101))
    sizes = []
    for database in (1, 2):
        node("select", database)
        fill(node, names("k", 300))
        sizes.append(node("dbsize"))
    assert sizes == [50, 300]
    assert info(node)["maxmemory_db1"] == "used=10400,maxmemory=10400,policy=allkeys-lru,evicted_keys=250"
    assert info(node)["used_memory"] == str(101 * KEY_BYTES)
    assert node("copy", "k0000000", "copy", "db", 3) == OOM
    node("select", 0)
    assert node("copy", "k0000000", "copy", "db", 2) == 1
    node("select", 3)
    assert node("set", "k", 1) == OOM
    assert node("config", "get", "databases.[12].maxmemory") == [
        b"databases.1.maxmemory", b"10400", b"databases.2.maxmemory", b"0",
    ]  # fmt: skip
    refusal = node("config", "set", "hz", 20, "databases.1.maxmemory", "")
    assert b"databases.1.maxmemory-policy needs databases.1.maxmemory" in refusal
    assert node("config", "get", "hz") == [b"hz", b"10"]


def test_a_lower_limit_and_a_large_value_evict_without_further_commands(node: Region) -> None:
    fill(node, names("k", 2000))
    limit(node, 1000 * KEY_BYTES, "allkeys-lru")
    eventually(lambda: node.store.key_count() == 1000)
    node("set", "k-largee", b"v" * (900 * KEY_BYTES - 56))
    eventually(lambda: node.store.key_count() == 101)
    assert node("exists", "k-largee")


def test_a_key_above_the_limit_does_not_displace_the_others(node: Region) -> None:
    limit(node, 100 * KEY_BYTES, "allkeys-lru")
    fill(node, keys := names("k", 100))
    assert node("set", "large", b"v" * 100 * KEY_BYTES) == b"OK"
    assert sorted(node("keys", "*")) == keys


def test_reads_are_recorded_without_writing(node: Region) -> None:
    clock, now_ms = clock_of(node.store), node.store.now_ms()
    clock.simulate(now_ms, 0)
    limit(node, 0, "allkeys-lru")
    node.run("set a 1 / set b 1")
    clock.simulate(now_ms + 200_000, 200_000)
    end = node.store.stats()["log_end"]
    node.run("get a / exists b / ttl b / type b / memory usage b")
    assert node.run("object idletime a / object idletime b") == [0, 200]
    limit(node, 0, "allkeys-lfu")
    node.pipeline([("get", "a")] * 1000)
    assert 10 <= node("object", "freq", "a") <= 30
    assert node("object", "freq", "b") == 5 - 200 // 60
    assert node.store.stats()["log_end"] == end


def test_redis_cli_finds_hot_keys(node: Region) -> None:
    limit(node, 0, "allkeys-lfu")
    fill(node, names("k", 30))
    node.pipeline([("get", "k0000007")] * 500)
    command = [program("redis-cli"), "-p", str(node.host.port), "--hotkeys"]
    lines = subprocess.run(command, capture_output=True, text=True, check=True).stdout.splitlines()
    assert "k0000007" in next(line for line in lines if line.startswith("hot key found"))


def test_an_eviction_is_announced_and_invalidates(node: Region) -> None:
    node("config", "set", "notify-keyspace-events", "Ege")
    limit(node, 2 * KEY_BYTES, "allkeys-lru")
    first, *others = names("k", 3)
    with node.host.connect() as subscriber, node.host.connect() as reader:
        subscriber.ask("psubscribe", "__keyevent@0__:*")
        fill(node, [first])
        for command in (("hello", "3"), ("client", "tracking", "on", "noloop"), ("get", first)):
            reader.ask(*command)
        fill(node, others)
        assert decode(subscriber.reply())[2:] == [b"__keyevent@0__:evicted", first]
        assert decode(reader.reply()) == [b"invalidate", [first]]

"""Evictions beside the writes of other regions."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from everwrite.server.common.settings.consistency import Level
from everwrite.server.common.settings.scope_settings import key_map_of
from everwrite.server.control.eviction.trimming import SILENCE_SECONDS, Trimming
from tests.server.requests.eviction.conftest import KEY_BYTES, advance, fill, info, limit, names, settled_size, used
from tests.support import eventually
from tests.support.doubles.leveled import Leveled
from tests.support.regions import Region, regions
from tests.support.stores import exchange

INSTANCE_PREFIX_BYTES = 15


@pytest.fixture
def pair(tmp_path: Path) -> Iterator[list[Region]]:
    with regions(tmp_path, 2) as both:
        yield both


def test_older_concurrent_writes_survive_an_eviction(pair: list[Region]) -> None:
    east, west = pair
    east.run("set string old / set ttl old ex 1000 / set extended old ex 1000 / set edited old ex 4000")
    east.run("incrby counter 5 / sadd set a / hset hash a 1 / expire hash 1000 / rpush list a / set idle old ex 1000")
    exchange(east.store, west.store)
    west.after(east).run("set string new / set ttl new ex 2000 / expire extended 3000 / append edited er")
    west.run("incr counter / sadd set b / hset hash b 2 / rpush list b")
    limit(east.after(west), 1, "allkeys-lru")
    eventually(lambda: east("dbsize") == 0)
    east("config", "set", "maxmemory", "1gb")
    exchange(east.store, west.store)
    for region in pair:
        assert region.run("mget string ttl extended edited counter idle / smembers set / hgetall hash") == [
            [b"new", b"new", None, b"older", b"1", None], [b"b"], [b"b", b"2"],
        ]  # fmt: skip
        assert region("lrange", "list", 0, -1) == [b"b"]
        ttls = [round(region("ttl", key), -3) for key in ("ttl", "edited", "hash")]
        assert ttls == [2000, 4000, 1000]
    assert east.store.next_expiry_ms(0) == east("pexpiretime", "hash"), "an evicted string leaves no TTL behind"


@pytest.mark.parametrize("policy", ["allkeys-lru", "allkeys-random"])
def test_a_healed_partition_leaves_the_cache_full(pair: list[Region], policy: str) -> None:
    east, west = pair
    west.host.trims = False
    for region, prefix in ((east, "e"), (west, "w")):
        limit(region, 200 * KEY_BYTES, policy)
        fill(region, names(prefix, 600))
        assert region("dbsize") == 200

    def settled() -> bool:
        exchange(east.store, west.store)
        return used(east) == used(west) <= 200 * KEY_BYTES

    eventually(settled)
    assert east("dbsize") == west("dbsize") == 200
    assert info(east, "stats")["evicted_keys"] == info(west, "stats")["evicted_keys"] == "1000"


def test_a_concurrent_increment_keeps_the_ttl_of_an_evicted_field(pair: list[Region]) -> None:
    east, west = pair
    east.run("hincrby hash f 5 / hexpire hash 1000 fields 1 f")
    exchange(east.store, west.store)
    west("hincrby", "hash", "f", 1)
    limit(east, 1, "allkeys-lru")
    eventually(lambda: east("dbsize") == 0)
    east("config", "set", "maxmemory", 0)
    exchange(east.store, west.store)
    for region in pair:
        assert (region("hget", "hash", "f"), round(region("httl", "hash", "fields", 1, "f")[0], -3)) == (b"1", 1000)


def test_another_region_trims_only_an_overdue_excess_and_no_key_whose_home_is_elsewhere(node: Region) -> None:
    node.host.trims = False
    advance(node, 0)
    fill(node, [*names("away:", 20), *names("here:", 20), *names("any:", 20)])
    limit(node, 1, "allkeys-lru")
    assert settled_size(node) == 60
    advance(node, 6000)
    assert settled_size(node) == 60, "the trimming region can evict all of these keys"
    node("del", *names("any:", 1))
    node.host.call(node.host.frontend.set_homes, {b"away:": 2, b"here:": 1})
    assert settled_size(node) == 59, "the excess is falling"
    advance(node, 6000)
    eventually(lambda: node("dbsize") == 20)
    assert sorted(node("keys", "*")) == names("away:", 20)


def test_serial_keys_are_never_evicted(node: Region) -> None:
    fill(node, [*names("lock:", 20), *names("any:", 20)])
    node.host.call(partial(Leveled, node.host, buckets={b"lock:": Level.SERIAL}))
    limit(node, 1, "allkeys-lru")
    eventually(lambda: node("dbsize") == 20)
    assert sorted(node("keys", "*")) == names("lock:", 20)


def test_a_database_that_was_taken_over_has_a_limit_of_its_own(node: Region) -> None:
    settings = {"databases.1.scope": "regional", "instances.1/lost.holder": "here", "instances.1/lost.alias": 9}
    node.host.call(setattr, node.host.frontend, "key_map", key_map_of(settings, "here"))
    limit(node, 50 * (KEY_BYTES + INSTANCE_PREFIX_BYTES), "allkeys-lru", "databases.1.")
    for database in (9, 1):
        node("select", database)
        fill(node, names("k", 80))
    assert info(node)["maxmemory_db9"] == info(node)["maxmemory_db1"]
    limit(node, 0, "noeviction", "databases.9.")
    node("select", 9)
    fill(node, names("more", 80))
    assert node("dbsize") == 130


def test_a_database_that_was_taken_over_does_not_share_the_limit_of_the_cluster(node: Region) -> None:
    settings = {"databases.1.scope": "regional", "instances.1/lost.holder": "here", "instances.1/lost.alias": 9}
    node.host.call(setattr, node.host.frontend, "key_map", key_map_of(settings, "here"))
    limit(node, 50 * (KEY_BYTES + INSTANCE_PREFIX_BYTES), "allkeys-lru")
    for database in (9, 1):
        node("select", database)
        fill(node, names("k", 40))
    assert node.host.frontend.evictor.evicted_keys == 0


def test_the_first_region_that_is_heard_trims() -> None:
    reachable: dict[str, list[str]] = {"a": [], "c": ["c-0"]}
    origins, drained = {1: ("a", "a-0"), 2: ("b", "b-0"), 3: ("c", "c-0")}, set()
    trimming = Trimming("b", lambda: reachable, lambda: origins, lambda: drained)
    assert trimming.is_ours(0, {1: 5})
    assert trimming.is_ours(1, {1: 5, 2: 1, 3: 1})
    assert not trimming.is_ours(2, {1: 6}), "the writes of a arrive through a relay"
    assert not trimming.is_ours(1 + SILENCE_SECONDS, {1: 6})
    assert trimming.is_ours(2 + SILENCE_SECONDS, {1: 6})
    reachable["a"].append("a-0")
    assert not trimming.is_ours(60, {1: 6})
    drained.add("a")
    assert trimming.is_ours(60 + SILENCE_SECONDS, {1: 7})


class Carrier:
    """Hands one region's reports of uses to another."""

    def __init__(self, source: Region, target: Region) -> None:
        self.reports: list[bytes] = []
        self._source, self._target = source.host, target.host
        source.host.eviction._carrier = self
        self.carry()

    def reaches_other_regions(self) -> bool:
        return True

    def share_uses(self, uses: bytes) -> None:
        self.reports.append(uses)

    def carry(self) -> bytes:
        self._source.call(self._source.eviction._poll)
        uses, self.reports = b"".join(self.reports), []
        self._target.call(self._target.eviction.evictor.merge_uses, uses)
        return uses


@pytest.mark.parametrize("policy", ["allkeys-lru", "allkeys-lfu"])
def test_keys_that_another_region_reads_are_kept(pair: list[Region], policy: str) -> None:
    east, west = pair
    for region in pair:
        limit(region, 500 * KEY_BYTES, policy)
    carrier, logins = Carrier(west, east), names("login", 20)
    fill(east, logins)
    exchange(east.store, west.store)
    for turn in range(20):
        for region in pair:
            advance(region, 1000)
        west("mget", *logins)
        carrier.carry()
        fill(east, names(f"p{turn}:", 50))
    assert (east("exists", *logins), east("dbsize")) == (20, 500)


def test_a_key_is_reported_once_a_period_and_only_while_it_is_used(pair: list[Region]) -> None:
    east, west = pair
    limit(west, "1gb", "allkeys-lru")
    carrier = Carrier(west, east)
    west("set", "key", 1)
    advance(west, 1000)
    west.run("get key / get key / get missing")
    assert carrier.carry() == b"\3key\5"
    advance(west, 1000)
    west("exists", "key")
    assert carrier.carry() == b""
    assert west("object", "idletime", "key") == 1
    west.host.call(west.host.eviction.evictor.merge_uses, b"\3key\5\x7ftruncated")
    assert west("object", "idletime", "key") == 0

    long = [key * 125 for key in names("k", 200)]
    fill(west, long)
    advance(west, 1000)
    west("mget", *long)
    assert 64 << 10 <= len(carrier.carry()) < 66 << 10

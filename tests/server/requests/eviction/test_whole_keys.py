"""An eviction that meets another region's write leaves the whole key, or nothing."""

from __future__ import annotations

import pytest

from everwrite.bindings import discarded
from everwrite.server.requests.homes.home_table import HomeTable
from everwrite.server.requests.homes.moves import Move
from tests.server.requests.eviction.conftest import limit
from tests.support import eventually, native
from tests.support.regions import regions
from tests.support.stores import collect_garbage, exchange, join_state, replayed, send_changes

CREATE = """
    hset hash user ada seen 0 / hset counts a 1 b 2 / sadd set a / rpush list a / zadd ranks 1 a / xadd stream 1 f v
    json.set json $ '{"a":1}' / pfadd sketch a / incrby counter 5 / set number 5 / setbit bits 1 1
    set text old / set edited old / set patched old / bf.add filter a
"""
UPDATE = """
    eval "return redis.call('exists', 'hash') == 1 and redis.call('hset', 'hash', 'seen', 1)" 0
    hincrby counts a 1 / sadd set b / rpushx list b / zincrby ranks 1 b / xadd stream 2 f v
    json.set json $.b 2 / pfadd sketch b / incr counter / incr number / setbit bits 99 1
    set text new / append edited er / setrange patched 1 d / bf.add filter b
"""
READ = """
    hgetall hash / hgetall counts / smembers set / lrange list 0 -1 / zrange ranks 0 -1 withscores / xrange stream - +
    json.get json / pfcount sketch / mget counter number bits text edited patched / bf.mexists filter a b
"""


@pytest.fixture
def three(tmp_path):
    with regions(tmp_path, 3, shared=True) as every:
        for region in every:
            limit(region, "1gb", "allkeys-lru")
        yield every


@pytest.fixture
def volatile(three):
    """Regions under a volatile policy, with the keys of CREATE and a TTL on each."""
    for region in three:
        limit(region, "1gb", "volatile-lru")
        region.store.repair_queue.enabled = False  # as if every node crashed before its repairs
    three[0].run(CREATE)
    for_each_key(three[0], "expire", 1000)
    settle(*three)
    return three


def for_each_key(region, command, *args):
    return region.pipeline([(command, key, *args) for key in region("keys", "*")])


def evict_all(region, policy="allkeys-lru"):
    limit(region, 1, policy)
    eventually(lambda: region("dbsize") == 0)
    limit(region, "1gb", policy)


def settle(*order):
    for one, other in zip(order * 2, order[1:] + order, strict=False):
        exchange(one.store, other.store)
        other.store.run_repairs(100)
    assert len({region.store.digest() for region in order}) == 1


@pytest.mark.parametrize("ttl", [False, True])
@pytest.mark.parametrize("evicts_first", [False, True])
def test_no_part_of_an_evicted_key_survives(three, ttl, evicts_first):
    east, west, third = three
    east.run(CREATE)
    east.pipeline([("expire", key, 1000) for key in east("keys", "*") if ttl])
    settle(*three)
    if evicts_first:
        evict_all(east)
        west.after(east).run(UPDATE)
        settle(east, third, west)
    else:
        west.run(UPDATE)
        evict_all(east.after(west))
        settle(west, third, east)
    for region in three:
        assert sorted(region("keys", "*")) == [b"edited", b"patched", b"text"]
        assert region("mget", "edited", "patched", "text") == [b"older", b"odd", b"new"]

    west.run(CREATE)
    settle(*three)
    assert east.run("hlen hash / get counter / hget counts a / ttl hash / dbsize") == [2, b"5", b"1", -1, 15]


def test_a_key_that_is_filled_again_has_nothing_of_its_predecessor(three):
    east, west, _ = three
    east.run("hset login user ada")
    settle(*three)
    evict_all(east)
    east.run("hset login user bob")
    west.after(east).run("hset login role admin")
    settle(*three)
    assert [region("hgetall", "login") for region in three] == [[b"user", b"bob"]] * 3


def test_the_late_eviction_of_a_former_home_spares_the_new_one(three):
    east, west, _ = three
    east.host.call(east.host.frontend.set_homes, {b"cart": 1})
    east.run("sadd cart a")
    settle(*three)
    evict_all(east)
    west.run("del cart / sadd cart b")
    settle(*three)
    assert west("smembers", "cart") == [b"b"]


def test_a_key_whose_home_was_cleared_is_evicted_whole(three):
    east, west, _ = three
    table = HomeTable(east.store, "east", {b"cart": "east"})
    table.take(Move(b"cart", 7, 1, "", {}))
    east.host.call(east.host.frontend.set_homes, table.routes())
    east.run("sadd cart a")
    settle(*three)
    evict_all(east)
    west.run("sadd cart b")
    settle(*three)
    assert west("smembers", "cart") == []


def test_the_journal_has_the_writes_that_an_eviction_had_not_seen(three):
    east, west, _ = three
    native.keep_notes(west.store)
    east.run("hset cart a 1 / hset idle a 1 / set number 1 / set still 1")
    settle(*three)
    west.run("hset cart b 2 / set number 2")
    evict_all(east.after(west))
    settle(*three)
    lost = {note.key: note.loser_value or note.content for note in discarded.take_notes(west.store)[0]}
    assert lost == {b"cart": ((b"b", b"2"),), b"number": b"2"}


@pytest.mark.parametrize("by_state", [False, True])
@pytest.mark.parametrize("evicts_first", [False, True])
@pytest.mark.parametrize("command", ["del", "persist"])
def test_a_volatile_policy_spares_a_key_that_has_no_ttl_elsewhere(volatile, command, evicts_first, by_state):
    east, west, third = volatile
    if evicts_first:
        evict_all(east, "volatile-lru")
    for_each_key(west.after(east), command)
    if command == "del":
        west.run(CREATE)
    west.run(UPDATE)
    expected = west.run(READ)
    if not evicts_first:
        evict_all(east.after(west), "volatile-lru")
    for key in west("keys", "*") if by_state else ():
        join_state(east.store, west.store, key)
    settle(east, third, west)
    for region in volatile:
        assert region.run(READ) == expected
        assert for_each_key(region, "ttl") == [-1] * 15


@pytest.mark.slow
@pytest.mark.parametrize("condition", ["gt", "xx"])
def test_a_persistent_key_outlasts_the_eviction_of_a_later_conditional_ttl(volatile, condition):
    east, west, _ = volatile
    west.run("persist hash / persist text / set number 7")
    for_each_key(east.after(west), "expire", 2000, condition)
    evict_all(east, "volatile-lru")
    join_state(east.store, west.store, b"hash")
    settle(*volatile)
    for region in volatile:
        assert region.run("hlen hash / mget text number / dbsize") == [2, [b"old", b"7"], 3]
        assert for_each_key(region, "ttl") == [-1] * 3


def test_a_persistent_key_outlasts_two_evictions(volatile):
    east, west, third = volatile
    for_each_key(west, "persist")
    expected = west.run(READ)
    for region in (east, third):
        evict_all(region, "volatile-lru")
        settle(region, west)
    settle(*volatile)
    assert [region.run(READ) for region in volatile] == [expected] * 3


def test_a_persistent_key_keeps_the_updates_of_a_third_region(volatile):
    east, west, third = volatile
    west.run("persist set / persist counter")
    third.run("sadd set b / incr counter")
    evict_all(east, "volatile-lru")
    settle(east, third)
    settle(*volatile)
    assert [region.run("smembers set / get counter") for region in volatile] == [[[b"a", b"b"], b"6"]] * 3


@pytest.mark.parametrize("by_state", [False, True])
@pytest.mark.parametrize("extends", [False, True])
def test_concurrent_updates_end_with_a_volatile_eviction_unless_the_ttl_changes(volatile, extends, by_state):
    east, west, _ = volatile
    west.run(UPDATE)
    if extends:
        for_each_key(west, "expire", 2000, "gt")
    expected = west.run(READ)
    evict_all(east, "volatile-lru")
    for key in west("keys", "*") if by_state else ():
        join_state(east.store, west.store, key)
    settle(*volatile)
    for region in volatile:
        if extends:
            assert region.run(READ) == expected
            assert min(region.run("ttl hash / ttl counter / ttl number / ttl bits / ttl patched")) > 1000
        else:
            assert sorted(region("keys", "*")) == [b"edited", b"patched", b"text"]
            assert region("mget", "edited", "patched", "text") == [b"older", b"odd", b"new"]


def test_an_evicted_key_is_removed_once_no_region_can_keep_it(volatile):
    east, west, _ = volatile
    stores = [region.store for region in volatile]
    later = east.store.now_ms() + 100
    for store in stores:
        store.set_time(later)
    collect_garbage(*stores)  # the reports are newer than the eviction's expiry time
    west("persist", "hash")
    evict_all(east, "volatile-lru")
    east.store.collect([store.store_id for store in stores])
    collect_garbage(*stores)
    assert [store.key_count() for store in stores] == [1] * 3
    assert east("hlen", "hash") == 2
    assert b"expired_keys:0\r" in east("info", "stats")
    assert east.store.verify().ok


def test_numbers_are_stamped_alike_on_the_fast_path(three):
    east, west, _ = three
    # A state stores differences between timestamps, whose size depends on when the millisecond changes.
    east.store.set_time(east.store.now_ms())
    for script in ("incr K / incrby K 5", "set K 1 / set K 2", "set K text / set K 3 / set K text"):
        # A key of 256 bytes takes the general path.
        keys = [script[-1] * size for size in (255, 256)]
        for key in keys:
            east.run(script.replace("K", key))
        send_changes(east.store, west.store)
        states = [[region.store.key_state(b"\x02" + key.encode()) for key in keys] for region in (east, west)]
        assert states[0] == states[1]
        assert len(states[0][0]) + 1 == len(states[0][1])
        with replayed(east.store) as copy:
            assert [copy.key_state(b"\x02" + key.encode()) for key in keys] == states[0]
            assert copy.digest() == east.store.digest() == west.store.digest()
        collect_garbage(*(region.store for region in three))


def test_a_volatile_eviction_that_has_seen_all_updates_stands(volatile):
    evict_all(volatile[1], "volatile-lru")
    settle(*volatile)
    assert [region("dbsize") for region in volatile] == [0] * 3


def test_no_key_returns_after_a_delete_or_a_second_eviction(volatile):
    east, west, _ = volatile
    west.run("persist hash / sadd set b")
    evict_all(east, "volatile-lru")
    east.after(west).run("del hash")
    send_changes(east.store, west.store)
    evict_all(west, "volatile-lru")
    settle(*volatile)
    assert [region("dbsize") for region in volatile] == [0] * 3


@pytest.mark.parametrize("route", ["log", "state", "relayed state"])
def test_a_longer_ttl_adds_nothing_to_a_key_that_was_evicted_and_filled_again(volatile, route):
    east, west, third = volatile
    east.run(UPDATE)
    for_each_key(east, "expire", 1000)
    settle(*volatile)
    for region in volatile:
        region.store.repair_queue.enabled = True
    for_each_key(west, "expire", 2000)
    evict_all(east.after(west), "volatile-lru")
    east.run(CREATE)
    for_each_key(east, "expire", 900)
    expected = east.run(READ)
    for sender, receiver in {"state": [(east, west)], "relayed state": [(east, third), (third, west)]}.get(route, ()):
        for key in east("keys", "*"):
            join_state(sender.store, receiver.store, key)
    collect_garbage(*(region.store for region in volatile))
    assert [region.run(READ) for region in volatile] == [expected] * 3
    assert west.store.verify().ok


@pytest.mark.parametrize("by_state", [False, True])
def test_a_longer_ttl_restores_a_list_that_has_expired_since_its_last_eviction(three, by_state):
    east, west, _ = three
    for region in three:
        limit(region, "1gb", "volatile-lru")
    east.run("rpush list 0 / expire list 100")
    evict_all(east, "volatile-lru")
    east.run("rpush list 1 2 / expire list 100")
    settle(*three)
    west("expire", "list", 2000)
    later = east.store.now_ms() + 200_000
    for region in three:
        region.store.set_time(later)
    assert east("rpush", "list", 3) == 1
    if by_state:
        join_state(east.store, west.store, b"list")
    exchange(east.store, west.store)
    west.store.run_repairs(100)
    settle(*three)
    assert [sorted(region("lrange", "list", 0, -1)) for region in three] == [[b"1", b"2", b"3"]] * 3

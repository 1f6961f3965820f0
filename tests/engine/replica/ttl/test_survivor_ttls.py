"""Stores agree on the TTL of the updates that survive a delete."""

from itertools import permutations

import pytest

from everwrite.bindings import access
from tests.engine.replica.ttl.test_lifetime_records import KEY, NOW_MS, at, resync, sharing
from tests.support.native import MemoryFiles
from tests.support.stores import collect_garbage, exchange, open_store, send_changes, stream_changes

every_way = pytest.mark.parametrize("deliver", [send_changes, resync])


def with_survivor(count):
    """The first store has added a member with a TTL of 1,000 s. The second has then refilled the key, unaware."""
    a, b, *others = stores = sharing(count)
    at(1, *stores)
    a.set(KEY).add(b"survivor")
    a.expire(KEY, 999)
    at(2, *stores)
    b.delete(KEY)
    b.set(KEY).add(b"refill")
    at(5, *stores)
    return a, b, *others


def expiry_s(db):
    ttl = db.ttl(KEY)
    return None if ttl is None else round((db.wall_ms() - NOW_MS) / 1000 + ttl)


@every_way
def test_a_refill_does_not_get_the_ttl_of_survivors(deliver):
    a, b = with_survivor(2)
    deliver(a, b)
    assert (set(b.set(KEY)), expiry_s(b)) == ({b"survivor", b"refill"}, None)
    at(1000, a, b)
    for _ in range(2):
        collect_garbage(a, b)
    assert set(a.set(KEY)) == set(b.set(KEY)) == {b"refill"}


@every_way
def test_a_write_beside_survivors_outlives_a_shorter_ttl_that_it_has_missed(deliver):
    a, b, c = with_survivor(3)
    c.set_time(NOW_MS + 500)
    c.expire(KEY, 500)
    at(5, a, b, c)
    exchange(a, b)
    b.set(KEY).add(b"later")
    b.set(KEY).remove(b"survivor")
    deliver(c, b)
    at(999, a, b, c)
    collect_garbage(a, b, c)
    assert set(b.set(KEY)) == {b"refill", b"later"}


@every_way
def test_survivors_keep_the_longest_of_their_ttls(deliver):
    a, b, c = with_survivor(3)
    c.set(KEY).add(b"third")
    c.expire(KEY, 5000)
    at(6, a, b, c)
    exchange(a, b)
    at(2000, a, b, c)
    deliver(a, c)
    for second, is_shown in ((5004, True), (5005, False)):
        at(second, a, b, c)
        collect_garbage(a, b, c)
        assert (b"third" in c.set(KEY)) == is_shown


@every_way
def test_the_shorter_ttl_of_a_refill_does_not_end_survivors(deliver):
    a, b = with_survivor(2)
    b.expire(KEY, 5)
    at(20, a, b)
    deliver(a, b)
    assert (set(b.set(KEY)), expiry_s(b)) == ({b"survivor"}, 1000)


@every_way
def test_a_ttl_whose_writes_are_gone_does_not_reach_the_refill(deliver):
    a, b = with_survivor(2)
    a.set(KEY).remove(b"survivor")
    at(10, a, b)
    deliver(a, b)
    assert (set(b.set(KEY)), expiry_s(b)) == ({b"refill"}, None)


def test_survivors_do_not_get_the_longer_ttl_of_a_refill():
    a, b = sharing(2)
    a.set(KEY).add(b"survivor")
    at(1, a, b)
    b.delete(KEY)
    b.set(KEY).add(b"refill")
    b.expire(KEY, 999)
    at(5, a, b)
    stream_changes(b, a)
    b.set(KEY).add(b"more")
    at(20, a, b)
    stream_changes(b, a)
    assert set(a.set(KEY)) == {b"refill", b"more"}


@every_way
@pytest.mark.parametrize("update", ["set", "counter"])
def test_a_write_that_has_seen_the_refill_is_no_survivor(deliver, update):
    a, b = sharing(2, keys=())
    write = {"set": lambda db: db.set(KEY).add(b"%d" % db.store_id), "counter": lambda db: access.increment(db, KEY, 1)}
    write[update](a)
    exchange(a, b)
    at(1, a, b)
    b.expire(KEY, 100)
    at(2, a, b)
    a.delete(KEY)
    write[update](a)
    at(10, a, b)
    stream_changes(a, b)
    write[update](b)
    deliver(b, a)
    exchange(a, b)
    assert expiry_s(a) == expiry_s(b) is None


def stable_at(receiver, sender):
    """The sender's updates become stable at the receiver, whose repairs still wait."""
    sender.report()
    stream_changes(sender, receiver)
    receiver.raise_horizon(sender.applied)


def test_expired_updates_are_removed_although_the_end_becomes_stable_first():
    a, b = sharing(2)
    a.set(KEY).add(b"expired")
    at(20, a, b)
    b.set(KEY).add(b"new")
    stable_at(a, b)
    b.set(KEY).add(b"newer")
    stream_changes(b, a)
    assert set(a.set(KEY)) == {b"new", b"newer"}


@every_way
@pytest.mark.parametrize("value", [b"5", b"text"])
@pytest.mark.parametrize("deleter", [0, 1])
@pytest.mark.parametrize("deletes_first", [False, True])
def test_an_increment_that_survives_a_set_keeps_the_ttl_that_it_saw(deliver, value, deleter, deletes_first):
    writer, _, counter = stores = sharing(3)
    writer[KEY] = b"1"
    exchange(*stores)
    at(1, *stores)
    writer[KEY] = b"2"
    writer.expire(KEY, 1000)
    if deletes_first:
        exchange(*stores)
        writer.delete(KEY)
    writer[KEY] = value
    at(2, *stores)
    stores[deleter].delete(KEY)
    access.increment(counter, KEY, 7)
    at(5, *stores)
    for _ in range(2):
        for sender, receiver in permutations(stores, 2):
            deliver(sender, receiver)
    assert [(store[KEY], expiry_s(store)) for store in stores] == [(b"7", 1001 if deletes_first else None)] * 3


def test_an_increment_adds_to_a_concurrent_set():
    a, b = sharing(2)
    at(1, a, b)
    a[KEY] = b"5"
    access.increment(a, KEY, 7)
    at(2, a, b)
    b[KEY] = b"5"
    exchange(a, b)
    assert a[KEY] == b[KEY] == b"12"


@every_way
@pytest.mark.parametrize("restarts", [False, True])
def test_a_write_after_a_missed_expiry_joins_the_new_lifetime_across_a_restart(deliver, restarts):
    files = MemoryFiles()
    a, b = open_store(1, now_ms=NOW_MS, files=files), open_store(2, now_ms=NOW_MS)
    a.set(KEY).add(b"old")
    b[b"hello"] = b""
    exchange(a, b)
    b.expire(KEY, 8)
    first_part = list(b.changes(a.applied))
    at(21, a, b)
    a.set(KEY).add(b"acknowledged")
    at(22, a, b)
    b.set(KEY).add(b"new")
    at(25, a, b)
    for batch in first_part:
        a.apply_batch(batch)
    if restarts:
        a.close()
        a = open_store(1, now_ms=NOW_MS + 25_000, files=files)
    deliver(b, a)
    exchange(a, b)
    assert set(a.set(KEY)) == set(b.set(KEY)) == {b"acknowledged", b"new"}

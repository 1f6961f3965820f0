"""Stores agree on the TTL of survivors, and a repair never takes away what a client has relied on."""

from itertools import permutations

import pytest

from everwrite.api.expiry import repair_all
from everwrite.bindings import access
from everwrite.fs.memory_files import MemoryFiles
from tests.engine.replica.ttl.test_lifetime_records import KEY, NOW_MS, at, resync, sharing
from tests.support.stores import exchange, open_store, send_changes, stream_changes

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
def test_the_deleting_store_shows_the_ttl_of_survivors_without_their_stores_repair(deliver):
    a, b = with_survivor(2)
    deliver(a, b)
    repair_all(b)
    assert (set(b.set(KEY)), expiry_s(b)) == ({b"survivor", b"refill"}, 1000)


@every_way
@pytest.mark.parametrize("survives", [True, False])
def test_the_search_for_survivors_in_a_large_key_takes_steps(deliver, survives):
    a, b = with_survivor(2)
    b.set(KEY).add(*(b"%d" % number for number in range(50_000)))
    if not survives:
        a.set(KEY).remove(b"survivor")
    deliver(a, b)
    steps = 0
    while b.expiry_conflicts and steps < 100:
        assert b.repair_expiry() <= 1
        at(20 + steps, a, b)
        steps += 1
    assert 3 < steps < 100
    assert expiry_s(b) == (1000 if survives else None)
    exchange(a, b)
    assert expiry_s(a) == expiry_s(b) == (1000 if survives else None)


@every_way
def test_a_ttl_is_taken_back_if_the_backlog_removes_the_survivors(deliver):
    a, b = with_survivor(2)
    a.set(KEY).remove(b"survivor")
    at(10, a, b)
    deliver(a, b)
    repair_all(b)
    assert (set(b.set(KEY)), expiry_s(b)) == ({b"refill"}, None)


@every_way
def test_a_ttl_stays_once_a_client_has_written_under_it(deliver):
    a, b, c = with_survivor(3)
    c.set_time(NOW_MS + 500)
    c.expire(KEY, 500)
    at(5, a, b, c)
    exchange(a, b)
    b.set(KEY).add(b"later")
    b.set(KEY).remove(b"survivor")
    at(6, a, b, c)
    deliver(c, b)
    repair_all(b)
    assert (set(b.set(KEY)), expiry_s(b)) == ({b"refill", b"later"}, 1000)


@every_way
def test_a_repair_does_not_override_a_newer_ttl_that_it_has_missed(deliver):
    a, b, c = with_survivor(3)
    c.set(KEY).add(b"third")
    c.expire(KEY, 5000)
    at(6, a, b, c)
    exchange(a, b)
    at(2000, a, b, c)
    deliver(a, c)
    assert b"third" in c.set(KEY)
    assert expiry_s(c) == 5005


def test_stores_with_different_updates_do_not_overrule_each_other_forever():
    """The survivor reaches only one of them, as when one link between regions is down."""
    a, b, c = sharing(3)
    at(1, a, b, c)
    a.set(KEY).add(b"survivor")
    c.expire(KEY, 999)
    at(2, a, b, c)
    b.delete(KEY)
    b.set(KEY).add(b"refill")
    at(3, a, b, c)
    stream_changes(a, c)
    for _ in range(5):
        before = b.applied, c.applied
        for sender, receiver in ((b, c), (c, b)):
            repair_all(sender)
            stream_changes(sender, receiver)
    assert (b.applied, c.applied) == before
    assert b"survivor" not in b.set(KEY)
    assert expiry_s(b) == expiry_s(c) == 1000


def test_survivors_that_got_a_longer_ttl_in_time_outlast_their_own_during_a_backlog():
    a, b = sharing(2)
    a.set(KEY).add(b"survivor")
    at(1, a, b)
    b.delete(KEY)
    b.set(KEY).add(b"refill")
    b.expire(KEY, 999)
    at(5, a, b)
    stream_changes(b, a)
    assert len(a.expiry_conflicts) == 1
    b.set(KEY).add(b"more")
    at(20, a, b)
    stream_changes(b, a)
    repair_all(a)
    assert set(a.set(KEY)) == {b"survivor", b"refill", b"more"}


def test_a_step_ends_although_no_noted_key_needs_a_repair():
    keys = [b"%d" % number for number in range(500)]
    a, b = sharing(2, keys=())
    for seconds, db in enumerate((a, b)):
        at(seconds, a, b)
        for key in keys:
            access.increment(db, key, 1)
            db.expire(key, 1000)
    at(10, a, b)
    b[b"caught up"] = b""
    stream_changes(b, a)
    at(11, a, b)
    b[b"caught up"] = b""
    stream_changes(b, a)
    assert a.repair_expiry(10) == 0
    assert len(keys) - 100 <= len(a.expiry_conflicts) < len(keys)
    assert a.expiry_conflicts.has_more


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
    repair_all(a)
    assert set(a.set(KEY)) == {b"new", b"newer"}


def test_an_overruled_extension_restores_nothing_although_the_end_becomes_stable_first():
    a, b = sharing(2)
    a.expire(KEY, 1000)
    at(1, a, b)
    b.expire(KEY, 5)
    at(20, a, b)
    b.set(KEY).add(b"new")
    stable_at(a, b)
    b.set(KEY).add(b"newer")
    stream_changes(b, a)
    repair_all(a)
    assert set(a.set(KEY)) == {b"new", b"newer"}


@every_way
@pytest.mark.parametrize("value", [b"5", b"text"])
@pytest.mark.parametrize("deleter", [0, 1])
@pytest.mark.parametrize("deletes_first", [False, True])
def test_a_ttl_that_a_set_has_cleared_does_not_return_with_a_delete(deliver, value, deleter, deletes_first):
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
            repair_all(receiver)
    assert [(store[KEY], expiry_s(store)) for store in stores] == [(b"7", None)] * 3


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

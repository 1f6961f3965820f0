"""Expiry across replicas: extensions made in time hold, and updates end with the lifetime they were made in."""

import os
from contextlib import nullcontext

import pytest

import everwrite
from everwrite.api.database import open_database
from everwrite.api.expiry import repair_all
from everwrite.crdt.stability import encode_report
from everwrite.crdt.ttl.expiry_bound import ExpiryBound, decode_clock_report, expiry_bound
from everwrite.reconcile import Initiator, Responder
from tests.support import eventually, native
from tests.support.stores import collect_garbage, exchange, hide_ended_lifetimes, open_store, stream_changes

KEY = b"k"
NOW_MS = 1_800_000_000_000


def add_to_map(db, number):
    db.map(KEY)[b"field %d" % number] = b"x"
    db.map(KEY).increment(b"count", number)


def add_to_sorted_set(db, number):
    db.sorted_set(KEY)[b"member %d" % number] = number
    db.sorted_set(KEY).increment(b"count", number / 2)


# Per type: an update that depends on a number, and a reading that does not depend on the order of updates.
TYPES = {
    "counter": (lambda db, n: db.counter(KEY).increment(n), lambda db: db.counter(KEY).value),
    "set": (lambda db, n: db.set(KEY).add(b"%d" % n), lambda db: set(db.set(KEY))),
    "map": (add_to_map, lambda db: dict(db.map(KEY))),
    "sorted set": (add_to_sorted_set, lambda db: dict(db.sorted_set(KEY).items())),
    "sequence": (lambda db, n: db.sequence(KEY).append(b"%d" % n), lambda db: sorted(db.sequence(KEY))),
    "max": (lambda db, n: db.max(KEY).update(-n), lambda db: db.max(KEY).value),
    "min": (lambda db, n: db.min(KEY).update(n), lambda db: db.min(KEY).value),
    "bloom": (lambda db, n: db.bloom(KEY).add(b"%d" % n), lambda db: db.bloom(KEY).count()),
    "hyperloglog": (lambda db, n: db.hyperloglog(KEY).add(b"%d" % n), lambda db: db.hyperloglog(KEY).count()),
}
every_type = pytest.mark.parametrize(("update", "read"), TYPES.values(), ids=TYPES)


def by_states(a, b):
    """Join the states that differ, as anti-entropy and read repair do; then exchange the logs."""
    asking, answering = Initiator(a), Responder(b)
    message = asking.start()
    while message is not None:
        message = asking.receive(answering.receive(message))
    everwrite.sync(a, b)


def by_states_reversed(a, b):
    by_states(b, a)


every_path = pytest.mark.parametrize("meet", [everwrite.sync, by_states, by_states_reversed])


def replicas(count=2):
    return [open_store(number, now_ms=NOW_MS) for number in range(1, count + 1)]


def at(seconds, *stores):
    for db in stores:
        db.set_time(NOW_MS + int(seconds * 1000))
        hide_ended_lifetimes(db)


def with_ttl(update):
    """Two replicas that hold a key which expires at second 10; it is second 5."""
    a, b = replicas()
    update(a, 1)
    a.expire(KEY, 10)
    everwrite.sync(a, b)
    at(5, a, b)
    return a, b


def alone(update, read, *numbers):
    """What a single store shows after these updates."""
    (db,) = replicas(1)
    for number in numbers:
        update(db, number)
    return read(db)


def collect(*stores):
    for db in stores:
        db.collect([each.store_id for each in stores])


@every_type
def test_collection_waits_for_an_extension_made_elsewhere(update, read):
    a, b = with_ttl(update)
    b.expire(KEY, 1000)
    at(100, a, b)
    collect(a, b)
    assert (a.kind(KEY), a.key_count()) == ("none", 1)
    everwrite.sync(a, b)
    assert read(a) == read(b) == alone(update, read, 1)
    assert a.ttl(KEY) == 905


@every_type
def test_an_update_that_arrives_late_expires_with_the_key(update, read):
    a, b = with_ttl(update)
    update(b, 2)
    at(11, a, b)
    collect(a, b)
    everwrite.sync(a, b)
    assert a.kind(KEY) == b.kind(KEY) == "none"
    collect(a, b)
    assert a.key_count() == b.key_count() == 0


@pytest.mark.sample(default=13)
@every_type
@every_path
@pytest.mark.parametrize("ttl", [1000, None])
def test_a_write_to_the_expired_key_does_not_destroy_what_was_extended(update, read, meet, ttl):
    a, b = with_ttl(update)
    update(a, 2)
    assert a.persist(KEY) if ttl is None else a.expire(KEY, ttl)
    at(20, a, b)
    update(b, 4)
    meet(a, b)
    for db in (a, b):
        assert read(db) == alone(update, read, 1, 2, 4)
        assert db.ttl(KEY) is None
        assert db.verify().ok
    assert a.digest() == b.digest()
    at(2000, a, b)
    assert read(a) == read(b) == alone(update, read, *((1, 2, 4) if ttl is None else (4,)))


@every_type
@every_path
def test_removal_without_waiting_does_not_destroy_what_was_extended(update, read, meet):
    a, b = with_ttl(update)
    b.expire(KEY, 1000)
    at(20, a, b)
    assert a.reap_expired()
    meet(a, b)
    assert read(a) == read(b) == alone(update, read, 1)
    assert a.ttl(KEY) == b.ttl(KEY) == 985


@every_type
@every_path
def test_an_update_of_the_old_lifetime_is_not_part_of_the_new_one(update, read, meet):
    a, b = with_ttl(update)
    update(a, 0)
    update(a, 2)
    at(20, a, b)
    update(b, 4)
    meet(a, b)
    assert read(a) == read(b) == alone(update, read, 4)
    assert a.ttl(KEY) is None


@pytest.mark.sample(default=6)
@every_type
@every_path
def test_two_replicas_that_start_a_new_lifetime_keep_both_writes_each_with_its_ttl(update, read, meet):
    a, b = with_ttl(update)
    update(b, 2)
    at(20, a, b)
    update(a, 4)
    a.expire(KEY, 10)
    at(21, a, b)
    update(b, 8)
    meet(a, b)
    assert a.digest() == b.digest()
    assert read(a) == alone(update, read, 4, 8)
    at(30, a, b)
    for _ in range(2):
        collect_garbage(a, b)
    assert read(a) == read(b) == alone(update, read, 8)


@every_type
def test_an_update_that_survives_a_delete_still_expires(update, read):
    a, b = with_ttl(update)
    update(b, 0)
    update(b, 2)
    at(6, a, b)
    del a[KEY]
    everwrite.sync(a, b)
    assert a.ttl(KEY) == b.ttl(KEY) == 4


@every_type
def test_a_key_written_after_a_delete_has_no_ttl(update, read):
    a, b = with_ttl(update)
    del a[KEY]
    update(a, 2)
    at(20, a, b)
    everwrite.sync(a, b)
    assert read(a) == read(b) == alone(update, read, 2)


@pytest.mark.parametrize("replace", [lambda db: db.put(KEY, b"7"), lambda db: db.counter(KEY).reset()])
@pytest.mark.parametrize("writes_first", [False, True])
def test_a_later_set_or_delete_wins_over_the_extension(replace, writes_first):
    a, b = with_ttl(TYPES["counter"][0])
    a.persist(KEY)
    at(20, a, b)
    if writes_first:
        b.counter(KEY).increment()
    replace(b)
    expected = b.get(KEY)
    everwrite.sync(a, b)
    assert a.get(KEY) == b.get(KEY) == expected


def test_a_renewal_keeps_newer_fields():
    a, b = with_ttl(lambda db, _: db.map(KEY).update({b"user": b"old", b"theme": b"dark"}))
    a.persist(KEY)
    at(20, a, b)
    b.map(KEY)[b"seen"] = b"1"
    exchange_one_way(b, a)
    b.map(KEY)[b"user"] = b"new"
    exchange_one_way(b, a)
    assert dict(a.map(KEY)) == {b"user": b"new", b"theme": b"dark", b"seen": b"1"}


def exchange_one_way(sender, receiver):
    for batch in sender.changes(receiver.applied):
        receiver.apply(batch)


def test_two_replicas_that_extend_a_counter_restore_it_once():
    a, b, c = replicas(3)
    a.counter(KEY).increment(100)
    a.expire(KEY, 10)
    exchange(a, b, c)
    a.persist(KEY)
    c.persist(KEY)
    at(20, a, b, c)
    b.counter(KEY).increment()
    for extender in (a, c):
        exchange_one_way(b, extender)
    exchange(a, b, c)
    assert [db.counter(KEY).value for db in (a, b, c)] == [101] * 3


@every_type
def test_a_renewal_holds_against_every_replica_that_starts_anew(update, read):
    a, b, c = replicas(3)
    update(a, 1)
    a.expire(KEY, 10)
    exchange(a, b, c)
    update(c, 2)
    exchange_one_way(c, a)
    a.persist(KEY)
    at(20, a, b, c)
    update(b, 4)
    update(c, 8)
    for writer in (b, c):
        exchange_one_way(writer, a)
    for _ in range(3):
        exchange(a, b, c)
    assert [read(db) for db in (a, b, c)] == [alone(update, read, 1, 2, 4, 8)] * 3


@pytest.mark.parametrize("others", [0, pytest.param(10_001, marks=pytest.mark.slow)])
def test_a_removal_that_arrives_before_the_repair_holds(others):
    a, b, c = replicas(3)
    keys = [KEY, *(b"%d" % number for number in range(others))]
    for key in keys:
        a.set(key).add(b"stays", b"goes")
        a.expire(key, 10)
    exchange(a, b, c)
    c.set(KEY).remove(b"goes")
    at(20, b)
    for key in keys:
        a.persist(key)
        b.set(key).add(b"new")
    at(20, a, c)
    exchange_one_way(b, a)
    exchange_one_way(c, a)
    repair_all(a)
    assert set(a.set(KEY)) == {b"stays", b"new"}


@pytest.mark.sample(default=13)
@every_type
@every_path
@pytest.mark.parametrize("deleted_at", [6, 21], ids=["before expiry", "after expiry"])
def test_a_delete_does_not_put_its_ttl_on_a_new_lifetime(update, read, meet, deleted_at):
    a, b = with_ttl(update)
    at(deleted_at - 1, a, b)
    b.delete(KEY)
    update(b, 2)
    at(deleted_at, a, b)
    a.delete(KEY)
    at(3600, a, b)
    update(b, 4)
    meet(a, b)
    assert read(a) == read(b) == alone(update, read, 2, 4)


def test_a_write_after_such_a_delete_does_not_end_the_new_lifetime():
    a, b = with_ttl(TYPES["set"][0])
    at(20, a, b)
    b.set(KEY).add(b"b")
    at(21, a, b)
    a.delete(KEY)
    a.set(KEY).add(b"a")
    everwrite.sync(a, b)
    assert set(a.set(KEY)) == set(b.set(KEY)) == {b"a", b"b"}


def test_a_counter_keeps_a_ttl_that_the_concurrent_delete_had_not_seen():
    a, b = replicas()
    a.counter(KEY).increment()
    b.counter(KEY).increment()
    b.expire(KEY, 10)
    at(1, a, b)
    a.delete(KEY)
    everwrite.sync(a, b)
    assert a.ttl(KEY) == b.ttl(KEY) == 9


def test_a_large_collection_is_restored_whole():
    members = {b"%0500d" % number for number in range(5000)}
    a, b = with_ttl(lambda db, _: db.set(KEY).add(*members))
    a.persist(KEY)
    at(20, a, b)
    b.set(KEY).add(b"new")
    exchange_one_way(b, a)
    assert set(a.set(KEY)) == members | {b"new"}


def test_a_concurrent_removal_of_an_element_is_not_undone():
    a, b = with_ttl(TYPES["set"][0])
    at(20, a, b)
    a.set(KEY).add(b"job")
    a.expire(KEY, 100)
    everwrite.sync(a, b)
    everwrite.sync(a, b)
    # Only one replica drops the floor that marks the end of the first lifetime.
    a.collect([a.store_id, b.store_id])
    a.compact()
    a.expire(KEY, 200)
    b.set(KEY).remove(b"job")
    b.expire(KEY, 200)
    by_states(a, b)
    assert set(a.set(KEY)) == set(b.set(KEY)) == set()


@pytest.mark.parametrize("empty", [lambda db: db.set(KEY).clear(), lambda db: db.set(KEY).remove(b"1")])
def test_nothing_is_left_of_a_key_emptied_before_its_ttl(empty):
    a, b = with_ttl(TYPES["set"][0])
    empty(a)
    assert a.verify().ok
    at(11, a, b)
    for _ in range(3):
        everwrite.sync(a, b)
        collect(a, b)
    a.compact()
    assert a.why(KEY)["context"] == {}
    assert a.next_expiry_ms(0) is None


def test_idle_replicas_report_again_when_a_key_expires():
    a, b = with_ttl(TYPES["set"][0])
    everwrite.sync(a, b)
    assert not b.report()
    at(11, a, b)
    everwrite.sync(a, b)
    assert not b.report()
    collect(a, b)
    assert a.key_count() == 0


@pytest.mark.parametrize("free", ["collect", "compact"])
def test_a_lone_store_frees_expired_keys(free):
    (db,) = replicas(1)
    for number in range(1500):
        db.put(b"%d" % number, os.urandom(200), ttl=1)
    db[b"stays"] = b""
    at(2, db)
    getattr(db, free)()
    assert db.key_count() == 1
    db.collect()
    db.compact()
    assert db.stats()["table_bytes"] < 10_000


def test_compaction_of_a_shared_store_removes_no_expired_key():
    a, _ = with_ttl(TYPES["set"][0])
    at(100, a)
    a.compact()
    assert a.key_count() == 1


@pytest.mark.slow
def test_a_lone_store_frees_expired_keys_in_the_background(tmp_path):
    with open_database(tmp_path, "os") as db:
        db.put(KEY, b"value", ttl=0.01)
        eventually(lambda: db.key_count() == 0)


def test_a_member_must_have_seen_the_ttl():
    a, _ = with_ttl(TYPES["set"][0])
    at(11, a)
    assert a.reap_expired(bound=ExpiryBound(NOW_MS + 11_000, {})) == 0
    assert a.reap_expired(bound=ExpiryBound(NOW_MS + 9_999, a.applied)) == 0
    assert a.reap_expired(bound=ExpiryBound(NOW_MS + 10_000, a.applied)) > 0


def test_the_bound_is_the_slowest_clock_and_needs_every_report_in_its_stream():
    own, two, three = 1 << 16, 2 << 16, 3 << 16
    applied = {own: 9, two: 5, three: 6}
    reports = {2: (two, 5, encode_report({own: 7}, 500)), 3: (three, 6, encode_report({own: 8}, 400))}
    assert expiry_bound(own, applied, 900, reports) == (400, {own: 7})
    assert expiry_bound(own, applied, 300, reports).before_ms == 300
    assert expiry_bound(own, applied | {two: 4}, 900, reports) is None
    assert expiry_bound(own, applied, 900, reports | {3: None}) is None
    assert expiry_bound(own, applied, 900, reports | {3: (three, 6, b"\xc1")}) is None
    # A report of release 0.1.0 has no clock.
    assert expiry_bound(own, applied, 900, reports | {3: (three, 6, encode_report({own: 8}))}).before_ms == 0
    assert decode_clock_report(b"\x82\xa7applied\x80\xa8clock_ms\xa1x") is None


def survivor_and_deleter():
    """The first store has a list with a TTL, and the second has deleted the key without seeing it."""
    survivor, deleter = open_store(1, now_ms=NOW_MS), open_store(2, now_ms=NOW_MS + 1)
    survivor.sequence(KEY).append(b"shared")
    exchange(survivor, deleter)
    survivor.sequence(KEY).append(b"survives")
    native.expire_at(survivor, KEY, NOW_MS + 500_000)
    survivor.set_time(NOW_MS + 100)
    return survivor, deleter


@pytest.mark.parametrize("in_transaction", [False, True])
def test_a_string_does_not_get_the_ttl_of_the_survivors_that_it_hides(in_transaction):
    survivor, deleter = survivor_and_deleter()
    with survivor, deleter:
        with deleter.batch() if in_transaction else nullcontext():
            del deleter[KEY]
            deleter[KEY] = b"permanent"
        for _ in range(2):
            exchange(survivor, deleter)
        for each in (survivor, deleter):
            each.set_time(NOW_MS + 600_000)
            assert each[KEY] == b"permanent"


def test_a_restored_ttl_follows_the_newest_change_whatever_their_order():
    survivor, deleter = survivor_and_deleter()
    with survivor, deleter, open_store(3, now_ms=NOW_MS + 2) as third:
        del deleter[KEY]
        stream_changes(deleter, survivor)
        deleter.sequence(KEY).append(b"new")
        native.expire_at(deleter, KEY, NOW_MS + 10_000)
        third.sequence(KEY).append(b"other")
        native.expire_at(third, KEY, NOW_MS + 900_000)
        stream_changes(third, survivor)
        stream_changes(deleter, survivor)
        survivor.set_time(NOW_MS + 600_000)
        assert b"survives" in survivor.sequence(KEY)

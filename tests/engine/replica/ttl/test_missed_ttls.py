"""A delete that has not seen a key's TTL does not take it from the updates that survive."""

from contextlib import ExitStack
from random import Random

import pytest

from everwrite.bindings import access
from tests.support import native
from tests.support.sampling import seed_range, sized
from tests.support.stores import collect_garbage, exchange, join_state, open_store, send_changes, stream_changes

KEY = b"k"
NOW_MS = 1_800_000_000_000
WINDOW_MS = 1000
UPDATES = {
    "counter": lambda db, key: access.increment(db, key, 1),
    "set": lambda db, key: access.set_add(db, key, [b"%d" % db.wall_ms()]),
    "hash": lambda db, key: db.map(key).increment(b"hits", 1),
}


@pytest.fixture
def replicas():
    with ExitStack() as stack:

        def opened(count):
            stores = [stack.enter_context(open_store(number + 1, now_ms=NOW_MS)) for number in range(count)]
            for db in stores:
                db[b"hello"] = b""
            exchange(*stores)
            return stores

        yield opened


def at(milliseconds, *stores):
    for db in stores:
        db.set_time(NOW_MS + milliseconds)


def limit(db, key, update):
    """A request of a rate limiter, which sets the TTL if it creates the key. One that adds members uses `NX`."""
    creates = db.kind(key) == "none"
    update(db, key)
    if creates or (update is UPDATES["set"] and db.ttl(key) is None):
        native.expire_at(db, key, db.wall_ms() + WINDOW_MS)


def deleted_without_its_ttl(replicas):
    """The survivor's store, the deleter, and a third one. None has the others' updates."""
    survivor, deleter, third = replicas(3)
    limit(survivor, KEY, UPDATES["set"])
    at(10, survivor, deleter, third)
    deleter.set(KEY).add(b"deleted")
    del deleter[KEY]
    return survivor, deleter, third


@pytest.mark.parametrize("deliver", [send_changes, lambda sender, receiver: join_state(sender, receiver, KEY)])
@pytest.mark.parametrize("order", [1, -1])
def test_every_replica_shows_the_ttl_without_a_repair(replicas, deliver, order):
    survivor, deleter, third = deleted_without_its_ttl(replicas)
    for sender in (survivor, deleter)[::order]:
        deliver(sender, third)
    assert third.why(KEY)["expires_at_ms"] == NOW_MS + WINDOW_MS
    assert third.verify().ok


def test_the_ttl_outlasts_garbage_collection_and_the_key_is_removed(replicas):
    stores = deleted_without_its_ttl(replicas)
    collect_garbage(*stores)
    assert [db.why(KEY)["expires_at_ms"] for db in stores] == [NOW_MS + WINDOW_MS] * 3
    assert all(db.verify().ok for db in stores)
    at(60_000, *stores)
    for _ in range(2):
        collect_garbage(*stores)
    assert [db.why(KEY)["context"] for db in stores] == [{}] * 3


def test_a_key_that_is_written_after_the_delete_does_not_expire(replicas):
    survivor, deleter, third = deleted_without_its_ttl(replicas)
    send_changes(survivor, third)
    send_changes(deleter, third)
    with open_store(9, now_ms=NOW_MS) as stale:
        join_state(third, stale, KEY)
        deleter.set(KEY).add(b"new")
        at(60_000, survivor, deleter, third, stale)
        collect_garbage(survivor, deleter, third)
        assert [set(db.set(KEY)) for db in (survivor, deleter, third)] == [{b"new"}] * 3
        for db in (survivor, deleter, third):
            join_state(stale, db, KEY)
            assert (set(db.set(KEY)), db.ttl(KEY)) == ({b"new"}, None)


def test_a_stale_replica_does_not_expire_a_new_key_whose_record_was_collected(replicas):
    setter, deleter = replicas(2)
    setter[KEY] = b"loses to the delete"
    setter.expire(KEY, 1)
    at(10, setter, deleter)
    deleter.set(KEY).add(b"deleted")
    del deleter[KEY]
    with open_store(9, now_ms=NOW_MS) as stale:
        join_state(deleter, stale, KEY)
        deleter.set(KEY).add(b"new")
        at(60_000, setter, deleter, stale)
        for _ in range(3):
            exchange(setter, deleter)
            setter.report()
        deleter.collect([setter.store_id, deleter.store_id])
        deleter.set(KEY).add(b"drops the record")
        join_state(deleter, stale, KEY)
        assert (set(stale.set(KEY)), stale.ttl(KEY)) == ({b"new", b"drops the record"}, None)


CLEARINGS = {"set": (b"5",), "delete": (None,), "set and delete": (b"text", None), "two sets": (b"text", b"5")}


@pytest.mark.parametrize("deliver", [send_changes, lambda sender, receiver: join_state(sender, receiver, KEY)])
@pytest.mark.parametrize("values", CLEARINGS.values(), ids=CLEARINGS)
def test_a_ttl_that_was_cleared_before_an_update_does_not_return_with_a_delete(replicas, values, deliver):
    survivor, deleter = replicas(2)
    survivor[KEY] = b"cached"
    survivor.expire(KEY, 1)
    for value in values:
        if value is None:
            del survivor[KEY]
        else:
            survivor[KEY] = value
    access.increment(survivor, KEY, 7)
    at(10, survivor, deleter)
    access.increment(deleter, KEY, 1)
    del deleter[KEY]
    at(60_000, survivor, deleter)
    deliver(survivor, deleter)
    assert access.increment(deleter, KEY, 100) == 107
    collect_garbage(survivor, deleter)
    assert [(db[KEY], db.ttl(KEY)) for db in (survivor, deleter)] == [(b"107", None)] * 2


def test_an_update_after_a_set_does_not_get_an_older_ttl_of_a_third_store(replicas):
    stores = expirer, survivor, deleter = replicas(3)
    limit(expirer, KEY, UPDATES["counter"])
    at(10, *stores)
    survivor[KEY] = b"5"
    access.increment(survivor, KEY, 7)
    at(20, *stores)
    access.increment(deleter, KEY, 1)
    del deleter[KEY]
    at(60_000, *stores)
    for sender in (expirer, survivor):
        send_changes(sender, deleter)
    access.increment(deleter, KEY, 100)
    collect_garbage(*stores)
    assert len({db.digest() for db in stores}) == 1
    assert (int(deleter[KEY]) >= 107, deleter.ttl(KEY)) == (True, None)


def run_limiters(stores, draw, update, keys):
    """Random requests and deletes. Each store's own updates travel separately, as those of a node do."""
    elapsed_ms, members = 0, [db.store_id for db in stores]
    for _ in range(draw.randrange(10, 40)):
        action = draw.choices(("requests", "wait", "idle", "collect", "stream"), (10, 2, 1, 2, 8))[0]
        elapsed_ms += 600 if action == "wait" else 10
        at(elapsed_ms, *stores)
        for key in keys if action == "requests" else ():
            db, other = draw.sample(stores, 2)
            if (chance := draw.random()) < 0.65:
                limit(db, key, update)
            elif chance < 0.92:
                db.delete(key)
            else:
                join_state(db, other, key)
        db, other = draw.sample(stores, 2)
        if action == "collect":
            db.collect(members)
            db.compact_all(keep_log=True)
        elif action == "stream":
            db.report()
            stream_changes(db, other)
    while any(db.applied != stores[0].applied or db.repair_queue for db in stores):
        exchange(*stores)
    at(elapsed_ms + WINDOW_MS, *stores)


@pytest.mark.slow
@pytest.mark.parametrize("count", [2, 3, 4])
@pytest.mark.parametrize("update", UPDATES.values(), ids=UPDATES)
def test_a_rate_limiter_never_loses_its_ttl(replicas, count, update):
    keys = [b"%d" % number for number in range(200)]
    for seed in seed_range(sized(2, 20)):
        stores = replicas(count)
        run_limiters(stores, Random(seed), update, keys)
        assert len({db.digest() for db in stores}) == 1, f"seed {seed}"
        assert [key for key in keys if stores[0].kind(key) != "none"] == [], f"seed {seed}"

"""The time of a key's last update by a client, before and after garbage collection."""

import pytest

from everwrite.bindings.explain import forgotten_updates, last_writes
from everwrite.crdt.ttl.expiry_bound import ExpiryBound
from tests.support.stores import collect_garbage, exchange, open_store

KEY = b"key"
NOW_MS = 1_800_000_000_000


@pytest.fixture
def stores():
    """Two stores with a set that expires at second 10."""
    with open_store(1, now_ms=NOW_MS) as one, open_store(2, now_ms=NOW_MS) as other:
        one.set(KEY).add(b"a", b"b")
        one.expire(KEY, 10)
        other[b"hello"] = b""
        exchange(one, other)
        yield one, other


def forgotten_after(timestamp, stores):
    stores[1].set_time(stores[0].now_ms())
    collect_garbage(*stores)
    return [[*forgotten_updates(each).newer_than(timestamp).values()] for each in stores]


def expire(db):
    db.set_time(NOW_MS + 20_000)
    db.reap_expired(bound=ExpiryBound(db.now_ms(), db.applied))


@pytest.mark.parametrize(
    "removal",
    [
        lambda db: (db.persist(KEY), db.set(KEY).add(b"c"), db.set(KEY).remove(b"a")),
        lambda db: db.persist(KEY),
        lambda db: (db.persist(KEY), db.set(KEY).remove(b"a"), db.set(KEY).remove(b"b")),
        lambda db: (db.persist(KEY), db.delete(KEY)),
        lambda db: (expire(db), db.set(KEY).add(b"c"), db.set(KEY).remove(b"c")),
    ],
)
def test_a_forgotten_removal_keeps_its_timestamp(stores, removal):
    [before] = last_writes(stores[0], [KEY])
    removal(stores[0])
    [removed] = last_writes(stores[0], [KEY])
    assert abs(removed) > before
    assert forgotten_after(before, stores) == [[abs(removed)]] * 2
    assert [last_writes(each, [KEY, b"other"]) for each in stores] == [[removed, 0]] * 2


@pytest.mark.parametrize("change", [expire, lambda db: db.set(KEY).add(b"c")])
def test_expiry_and_additions_leave_no_note(stores, change):
    [before] = last_writes(stores[0], [KEY])
    change(stores[0])
    assert last_writes(stores[0], [KEY])[0] >= 0
    assert forgotten_after(before, stores) == [[], []]


@pytest.mark.slow
def test_a_full_table_keeps_the_newest_notes_and_tells_what_it_has_lost():
    with open_store(1) as db:
        keys = [b"%d" % number for number in range(40_000)]
        for key in keys:
            db[key] = b""
            db.delete(key)
        before = last_writes(db, keys)
        collect_garbage(db)
        lost = [-old for old, new in zip(before, last_writes(db, keys), strict=True) if old != new]
        assert max(lost) == forgotten_updates(db).lost < -before[-4096]

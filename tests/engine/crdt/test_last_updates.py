"""The time of a key's last update by a client, before and after garbage collection."""

import pytest

from everwrite.bindings.explain import forgotten_updates, last_writes
from everwrite.crdt.placement import key_slot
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
    return [forgotten_updates(each).slots_after(timestamp) for each in stores]


def expire(db):
    db.set_time(NOW_MS + 20_000)
    db.reap_expired()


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
def test_a_forgotten_removal_leaves_its_slot(stores, removal):
    [before] = last_writes(stores[0], [KEY])
    removal(stores[0])
    [removed] = map(abs, last_writes(stores[0], [KEY]))
    assert removed > before
    assert forgotten_after(before, stores) == [1 << key_slot(KEY)] * 2
    assert abs(last_writes(stores[0], [KEY])[0]) < removed
    assert forgotten_updates(stores[0]).slots_after(removed) == 0


@pytest.mark.parametrize("change", [expire, lambda db: db.set(KEY).add(b"c")])
def test_expiry_and_additions_leave_no_slot(stores, change):
    [before] = last_writes(stores[0], [KEY])
    change(stores[0])
    assert last_writes(stores[0], [KEY])[0] >= 0
    assert forgotten_after(before, stores) == [0, 0]

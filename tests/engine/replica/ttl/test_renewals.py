"""A renewal made in time restores all that another replica has hidden by writing to the expired key."""

import pytest

from everwrite.bindings import access, siblings
from tests.engine.keys.test_yielding import ordered
from tests.engine.replica.ttl.test_expiry import KEY, TYPES, alone, at, every_path, every_type, with_ttl
from tests.support import native
from tests.support.stores import collect_garbage, exchange, replayed, send_changes

COUNTED = {name: TYPES[name] for name in ("counter", "map", "sorted set")}
every_counted_type = pytest.mark.parametrize(("update", "read"), COUNTED.values(), ids=COUNTED)


@pytest.mark.sample(default=6)
@every_type
@every_path
def test_the_rewriting_replica_gets_its_own_writes_back(update, read, meet):
    a, b = with_ttl(update)
    update(a, 2)
    b.persist(KEY)
    at(20, a, b)
    update(a, 4)
    update(a, 8)
    assert read(a) == alone(update, read, 4, 8)
    meet(a, b)
    update(a, 16)
    collect_garbage(a, b)
    assert read(a) == read(b) == alone(update, read, 1, 2, 4, 8, 16)
    assert a.digest() == b.digest() == replayed(a).digest()
    assert a.verify().ok
    del b[KEY]
    update(b, 32)
    meet(a, b)
    assert read(a) == read(b) == alone(update, read, 32)


@every_counted_type
@every_path
def test_increments_that_the_renewing_replica_has_removed_stay_removed(update, read, meet):
    a, b = with_ttl(update)
    update(a, 2)
    b.persist(KEY)
    del b[KEY]
    update(b, 8)
    at(20, a, b)
    update(a, 4)
    meet(a, b)
    assert read(a) == read(b) == alone(update, read, 2, 4, 8)


@every_counted_type
def test_an_earlier_total_is_collected_without_a_renewal(update, read):
    a, b = with_ttl(update)
    at(20, a, b)
    update(a, 4)
    for _ in range(3):
        collect_garbage(a, b)
    assert read(a) == read(b) == alone(update, read, 4)
    assert a.next_expiry_ms(0) is b.next_expiry_ms(0) is None


def test_decimal_increments_return():
    a, b = with_ttl(lambda db, _: native.increment_float(db, KEY, None, b"0.25"))
    b.persist(KEY)
    at(20, a, b)
    access.increment(a, KEY, 1)
    assert a[KEY] == b"1"
    exchange(a, b)
    assert a[KEY] == b[KEY] == b"1.25"


@every_path
@pytest.mark.parametrize("is_deleted", [False, True])
def test_ordered_writes_return_unless_a_delete_has_defeated_them(meet, is_deleted):
    update, read = TYPES["set"]
    a, b = with_ttl(update)
    for db in (a, b):
        siblings.set_peers(db, other_regions=True)
        db.enable_lifetime_records()
    with ordered(a):
        update(a, 2)
    b.persist(KEY)
    if is_deleted:
        del b[KEY]
    at(20, a, b)
    update(a, 4)
    meet(a, b)
    assert read(a) == read(b) == (set() if is_deleted else {b"1", b"2", b"4"})


def test_a_new_root_replaces_a_renewed_document_and_has_its_own_ttl():
    a, b = with_ttl(lambda db, _: db.json(KEY).set("$", {"old": 1}))
    b.expire(KEY, 1000)
    at(20, a, b)
    a.json(KEY).set("$", {"new": 1})
    send_changes(b, a)
    assert (a.json(KEY).get(), a.ttl(KEY)) == ({"new": 1}, None)

"""Concurrent TTLs of a field merge by the join alone."""

from random import Random

import pytest

from everwrite.bindings.discarded import take_notes
from tests.engine.replica.ttl.test_expiry import every_path
from tests.engine.replica.ttl.test_lifetime_records import KEY, NOW_MS, at, resync, sharing
from tests.support import native
from tests.support.sampling import seed_range, sized
from tests.support.stores import collect_garbage, exchange, open_store, send_changes

FIELD = b"f"


def expire(db, second):
    native.field_expire_at(db, KEY, FIELD, second and NOW_MS + 1000 * second)


def counted():
    """Two stores with a field that counts 1 and expires at second 10."""
    a, b = sharing(2, keys=())
    a.map(KEY).increment(FIELD, 1)
    expire(a, 10)
    exchange(a, b)
    at(1, a, b)
    return a, b


def shown(second, *stores):
    at(second, *stores)
    return {db.map(KEY).get(FIELD) for db in stores}


@every_path
@pytest.mark.parametrize(("second", "last"), [(100, None), (0, b"1")], ids=["renewal", "persist"])
def test_the_longest_ttl_applies(meet, second, last):
    a, b = counted()
    expire(a, second)
    at(2, a, b)
    expire(b, 5)
    meet(a, b)
    assert (shown(99, a, b), shown(100, a, b)) == ({b"1"}, {last})
    for _ in range(2):
        collect_garbage(a, b)
    assert shown(100, a, b) == {last}
    assert a.next_expiry_ms(0) is None


@every_path
@pytest.mark.parametrize(("second", "last"), [(0, b"new"), (20, None)])
def test_a_new_value_keeps_its_own_ttl(meet, second, last):
    a, b = counted()
    a.map(KEY)[FIELD] = b"new"
    expire(a, second)
    at(2, a, b)
    expire(b, 50)
    meet(a, b)
    assert (shown(19, a, b), shown(60, a, b)) == ({b"new"}, {last})


@every_path
@pytest.mark.parametrize(
    ("concurrent", "count"),
    [
        (lambda db: None, b"100"),
        (lambda db: expire(db, 1000), b"110"),
        (lambda db: expire(db, 0), b"110"),
        (lambda db: (db.map(KEY).pop(FIELD), db.map(KEY).increment(FIELD, 5)), b"105"),
        (lambda db: (db.map(KEY).update({FIELD: b"2"}), db.map(KEY).increment(FIELD, 5)), b"107"),
    ],
    ids=["expired", "renewed", "persisted", "refilled", "replaced"],
)
def test_increments_end_with_the_ttl_that_their_store_knew(meet, concurrent, count):
    a, b = counted()
    b.map(KEY).increment(FIELD, 10)
    concurrent(b)
    at(20, a, b)
    a.map(KEY).increment(FIELD, 100)
    meet(a, b)
    assert shown(20, a, b) == {count}
    for _ in range(2):
        collect_garbage(a, b)
    b.map(KEY).increment(FIELD, 1000)
    exchange(a, b)
    assert shown(20, a, b) == {b"1" + count}
    assert a.verify().ok


def test_the_increments_end_although_their_store_is_lost():
    a, b = counted()
    b.map(KEY).increment(FIELD, 10)
    at(20, a, b)
    a.map(KEY).increment(FIELD, 100)
    resync(b, a)
    assert shown(20, a) == {b"100"}


@pytest.mark.slow
def test_compaction_and_the_way_of_delivery_change_nothing():
    def history(seed, deliver, compacts):
        draw, stores, seen = Random(seed), sharing(3, keys=()), []
        for second in range(1, 30):
            at(second, *stores)
            (db, other), dice = draw.sample(stores, 2), draw.randrange(12)
            if dice < 4:
                db.map(KEY).increment(FIELD, 1 << second)
            elif dice < 7:
                expire(db, draw.choice((0, second + 2, second + 2, second + 9)))
            elif dice < 8:
                db.map(KEY).pop(FIELD, None)
            elif dice < 11:
                deliver(db, other)
            else:
                exchange(*stores)
                db.raise_horizon(db.applied, lambda _: {each.store_id: each.origin for each in stores})
                if compacts:
                    db.compact_all(keep_log=True)
            seen.append([each.map(KEY).get(FIELD) for each in stores])
        return seen

    for seed in seed_range(sized(6, 300)):
        assert history(seed, send_changes, True) == history(seed, send_changes, False), f"seed {seed}"
        assert history(seed, resync, True) == history(seed, send_changes, False), f"seed {seed}"


@every_path
def test_a_store_that_has_only_sent_does_not_shorten_a_renewal(meet):
    a, b = (open_store(number, now_ms=NOW_MS) for number in (1, 2))
    a.map(KEY)[FIELD] = b"v"
    send_changes(a, b)
    at(1, a, b)
    expire(b, 100)
    at(2, a, b)
    expire(a, 5)
    meet(a, b)
    assert (shown(99, a, b), shown(100, a, b)) == ({b"v"}, {None})


@every_path
def test_a_renewal_restores_a_field_that_was_reaped(meet):
    a, b = counted()
    expire(b, 100)
    at(20, a, b)
    a.reap_expired()
    meet(a, b)
    assert shown(20, a, b) == {b"1"}


@every_path
@pytest.mark.parametrize("second", [5, 15, 100])
@pytest.mark.parametrize("is_deleted", [False, True])
def test_a_counter_that_starts_anew_does_not_get_a_ttl_of_the_old_one(meet, second, is_deleted):
    a, b = counted()
    expire(b, second)
    if is_deleted:
        del a.map(KEY)[FIELD]
    else:
        at(20, a, b)
    a.map(KEY).increment(FIELD, 100)
    meet(a, b)
    assert shown(200, a, b) == {b"100"}
    for _ in range(2):
        collect_garbage(a, b)
    assert (shown(200, a, b), a.next_expiry_ms(0)) == ({b"100"}, None)


@pytest.mark.sample(default=9)
@every_path
@pytest.mark.parametrize("old", [None, b"1", b"text"], ids=["counter", "number", "text"])
@pytest.mark.parametrize("delete", [lambda db: db.map(KEY).pop(FIELD), lambda db: db.delete(KEY)], ids=["HDEL", "DEL"])
@pytest.mark.parametrize("amount", [b"100", b"0.5"])
def test_a_counter_in_place_of_a_field_without_a_ttl_does_not_get_a_concurrent_one(meet, old, delete, amount):
    a, b = sharing(2, keys=())
    a.map(KEY).increment(FIELD, 1) if old is None else a.map(KEY).update({FIELD: old})
    exchange(a, b)
    at(1, a, b)
    delete(a)
    a.map(KEY).increment(FIELD, 100) if amount.isdigit() else native.increment_float(a, KEY, FIELD, amount)
    at(2, a, b)
    expire(b, 10)
    meet(a, b)
    assert shown(20, a, b) == {amount}
    for _ in range(2):
        collect_garbage(a, b)
    expire(b, 30)
    meet(a, b)
    assert (shown(29, a, b), shown(30, a, b)) == ({amount}, {None})


@every_path
def test_a_concurrent_creation_does_not_bring_expired_increments_back(meet):
    a, b = sharing(2, keys=())
    a.map(KEY).increment(FIELD, 5)
    expire(a, 10)
    at(20, a, b)
    b.map(KEY).increment(FIELD, 1)
    meet(a, b)
    assert shown(20, a, b) == {None}


@every_path
def test_a_delete_does_not_give_an_outdated_ttl_to_the_increments_that_survive_it(meet):
    a, b = sharing(2, keys=())
    a.map(KEY).increment(FIELD, 1)
    exchange(a, b)
    expire(b, 10)
    del a.map(KEY)[FIELD]
    a.map(KEY).increment(FIELD, 10)
    meet(a, b)
    del b.map(KEY)[FIELD]
    a.map(KEY).increment(FIELD, 100)
    meet(a, b)
    assert shown(20, a, b) == {b"100"}


@every_path
def test_counters_that_start_anew_get_the_longest_of_their_ttls(meet):
    a, b = sharing(2, keys=())
    a.map(KEY)[FIELD] = b"1"
    expire(a, 10)
    exchange(a, b)
    at(20, a, b)
    for db, second in ((a, 50), (b, 30)):
        db.map(KEY).increment(FIELD, 1)
        expire(db, second)
    meet(a, b)
    assert (shown(49, a, b), shown(50, a, b)) == ({b"2"}, {None})


@every_path
def test_an_increment_that_rewrites_the_value_follows_a_renewal(meet):
    a, b = counted()
    expire(b, 100)
    at(2, a, b)
    native.increment_float(a, KEY, FIELD, b"1e30")
    (value,) = shown(2, a)
    meet(a, b)
    assert (shown(99, a, b), shown(100, a, b)) == ({value}, {None})


@pytest.mark.parametrize("deliver", [send_changes, resync])
@pytest.mark.parametrize(("second", "noted"), [(5, []), (20, [("expiry", "map", [(FIELD, b"101")])])])
def test_only_increments_after_a_missed_ttl_are_journaled(deliver, second, noted):
    a, b = sharing(2, keys=(), note_conflicts=True)
    a.map(KEY).increment(FIELD, 1)
    exchange(a, b)
    expire(a, 10)
    at(second, a, b)
    b.map(KEY).increment(FIELD, 100)
    deliver(a, b)
    deliver(b, a)
    assert shown(20, a, b) == {None}
    assert [(each.rule, each.kind, list(each.content)) for each in take_notes(b)[0] if each.key == KEY] == noted

"""What an ended lifetime held returns alike by log and by states, for large keys and after many lifetimes."""

import pytest

from everwrite.bindings import access
from everwrite.replica.space.erasing import OTHER_STORES, delete_if_old
from tests.engine.replica.ttl.test_lifetime_records import KEY, NOW_MS, STATE, at, sharing
from tests.support.stores import collect_garbage, exchange, replayed, send_changes

SECRET = b"expired secret"
FILLER = {b"%0200d" % number for number in range(40)}


@pytest.mark.parametrize("count", [40, pytest.param(8000, marks=pytest.mark.slow)])
def test_writes_and_removals_before_the_end_of_a_large_key_hold(deliver, count):
    old, added = ({b"%s %0200d" % (name, number) for number in range(count)} for name in (b"old", b"added"))
    a, b = sharing(2, (*old, b"removed there", b"removed here"))
    a.persist(KEY)
    a.set(KEY).remove(b"removed here")
    b.set(KEY).add(*added)
    b.set(KEY).remove(b"removed there")
    at(20, a, b)
    b.set(KEY).add(b"new")
    deliver(b, a)
    exchange(a, b)
    assert set(a.set(KEY)) == set(b.set(KEY)) == old | added | {b"new"}
    assert replayed(a).digest() == a.digest() == b.digest()
    assert a.verify().ok
    assert b.verify().ok


def test_a_rate_limiter_does_not_get_the_sum_of_another_regions_past_windows(deliver):
    a, b = sharing(2, keys=())
    for window in range(20):
        at(20 * window, a, b)
        access.increment(b, KEY, 1)
        b.expire(KEY, 10)
    at(20 * window + 1, a, b)
    access.increment(a, KEY, 100)
    a.expire(KEY, 10)
    deliver(b, a)
    assert int(a[KEY]) <= 102


def test_a_removal_in_a_third_replica_holds(deliver):
    a, b, c = sharing(3, keys=())
    b.set(KEY).add(b"stays", b"removed")
    exchange(a, b, c)
    b.expire(KEY, 10)
    send_changes(b, a)
    a.persist(KEY)
    c.set(KEY).remove(b"removed")
    at(20, a, b, c)
    b.set(KEY).add(b"new")
    deliver(b, c)
    deliver(c, a)
    assert set(a.set(KEY)) == {b"stays", b"new"}


def test_an_extension_holds_after_leftovers_of_an_earlier_lifetime_were_removed(deliver):
    a, b = sharing(2)
    b.set(KEY).add(b"leftover")
    at(20, a, b)
    a.set(KEY).add(b"second")
    a.expire(KEY, 10)
    at(21, a, b)
    for _ in range(2):
        exchange(a, b)
    a.persist(KEY)
    at(40, a, b)
    b.set(KEY).add(b"third")
    deliver(b, a)
    assert set(a.set(KEY)) == {b"second", b"third"}


def ended():
    """Two stores, of which the second has ended the lifetime of a large set."""
    a, b = sharing(2, (*FILLER, SECRET))
    at(20, a, b)
    b.set(KEY).add(b"new")
    assert SECRET in b.key_state(STATE)
    return a, b


def test_later_writes_do_not_store_a_large_state_again():
    _, b = ended()
    before = b.stats()["memtable_bytes"]
    for number in range(20):
        b.set(KEY).add(b"%d" % number)
    assert b.stats()["memtable_bytes"] - before < 5 * sum(map(len, FILLER))


def erase(db):
    with db.batch():
        delete_if_old(db, KEY, {OTHER_STORES: NOW_MS + 1000 << 16})


@pytest.mark.parametrize("remove", [lambda db: db.delete(KEY), erase], ids=["delete", "erasure"])
def test_a_large_state_is_removed_with_its_key(deliver, remove):
    a, b = ended()
    deliver(b, a)
    remove(b)
    deliver(b, a)
    assert SECRET not in a.key_state(STATE) + b.key_state(STATE)


def test_a_large_state_is_collected_once_it_is_stable():
    a, b = ended()
    for _ in range(2):
        collect_garbage(a, b)
    assert len(a.key_state(STATE)) == len(b.key_state(STATE)) < 300
    assert a.verify().ok


def test_a_lifetime_does_not_store_the_earlier_ones_again():
    _, b = sharing(2, FILLER)
    for window in range(1, 20):
        before = b.stats()["memtable_bytes"]
        at(20 * window, b)
        b.set(KEY).add(*FILLER)
        b.expire(KEY, 10)
        assert b.stats()["memtable_bytes"] - before < 7 * sum(map(len, FILLER))

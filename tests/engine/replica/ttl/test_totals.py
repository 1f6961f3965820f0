"""A store's increments form one total for each lifetime, and each total ends or returns by itself."""

import pytest

from everwrite.bindings import access
from tests.engine.replica.ttl.test_concurrent_lifetimes import assert_collected_alike
from tests.engine.replica.ttl.test_lifetime_records import KEY, NOW_MS, STATE, at, sharing
from tests.engine.replica.ttl.test_sealed_runs import LONG, windows
from tests.support import native
from tests.support.stores import collect_garbage, exchange, hide_ended_lifetimes, send_changes

# How to add an amount, and to read the sum.
COUNTERS = {
    "string": (lambda db, amount: access.increment(db, KEY, amount), lambda db: int(db.get(KEY, 0))),
    "field": (lambda db, amount: db.map(KEY).increment(b"n", amount), lambda db: int(db.map(KEY).get(b"n", 0))),
    "score": (
        lambda db, amount: db.sorted_set(KEY).increment(b"n", amount),
        lambda db: db.sorted_set(KEY).score(b"n") or 0,
    ),
}
every_counter = pytest.mark.parametrize(("add", "read"), COUNTERS.values(), ids=COUNTERS)


@every_counter
@pytest.mark.sample(default=12)
@pytest.mark.parametrize("renewed", [1, 6, 19, 20])
@pytest.mark.parametrize("is_renewer_first", [False, True])
def test_a_renewal_restores_only_its_own_total(deliver, add, read, renewed, is_renewer_first):
    writer, renewer = stores = sharing(2, keys=())
    windows(range(1, 21), add, writer, renewer, renewed)
    sender, receiver = reversed(stores) if is_renewer_first else stores
    deliver(sender, receiver)
    assert read(receiver) == renewed
    assert_collected_alike(stores, read, renewed)


@every_counter
@pytest.mark.parametrize("is_collected", [False, True])
def test_an_increment_adds_to_a_restored_total(deliver, add, read, is_collected):
    writer, renewer, late = stores = sharing(3, keys=())
    windows(range(1, 5), add, writer, renewer, renewed=2)
    at(100, *stores)
    exchange(*stores)
    for _ in range(3 * is_collected):
        collect_garbage(*stores)
    writer.compact_all(keep_log=True)
    add(writer, 100)
    add(writer, 1000)
    deliver(writer, late)
    assert (read(writer), read(late)) == (1102, 1102)
    assert_collected_alike(stores, read, 1102)


@every_counter
def test_an_increment_does_not_take_the_earlier_ones_to_a_longer_lifetime(deliver, add, read):
    short, long = stores = sharing(2, keys=())
    add(short, 1)
    short.expire(KEY, 10)
    add(long, 10)
    long.expire(KEY, LONG)
    exchange(*stores)
    add(short, 100)
    deliver(short, long)
    assert read(long) == 111
    at(20, *stores)
    hide_ended_lifetimes(long)
    assert read(long) == 110
    assert_collected_alike(stores, read, 110)


def test_a_write_of_a_field_spares_its_total_in_an_ended_lifetime(deliver):
    add, read = COUNTERS["field"]

    def count_and_overwrite(db, number):
        add(db, number)
        if number > 1:
            db.map(KEY)[b"n"] = b"100"

    writer, renewer = stores = sharing(2, keys=())
    windows(range(1, 4), count_and_overwrite, writer, renewer, renewed=1)
    deliver(writer, renewer)
    assert_collected_alike(stores, read, 1)


@every_counter
@pytest.mark.parametrize("deleter", [0, 1])
def test_a_delete_resets_all_totals_that_it_has_seen(deliver, add, read, deleter):
    writer, renewer = stores = sharing(2, keys=())
    windows(range(1, 6), add, writer, renewer, renewed=2)
    stores[deleter].delete(KEY)
    deliver(writer, renewer)
    assert_collected_alike(stores, read, 0)


def test_the_totals_of_a_limiter_stay_few_in_an_outage():
    add, _ = COUNTERS["string"]
    writer, absent = sharing(2, keys=())
    sizes = []
    for first in (1, 31):
        windows(range(first, first + 30), add, writer, absent)
        sizes.append(len(writer.key_state(STATE)))
    assert sizes[1] < sizes[0] + 32  # the size of a total
    send_changes(writer, absent)
    assert absent.key_state(STATE) == writer.key_state(STATE)


@every_counter
def test_many_late_renewals_take_no_ended_increment_along(add, read):
    writer, renewer = stores = sharing(2, keys=())
    add(renewer, 100)
    for start in range(0, 240, 20):
        renewer.expire(KEY, 12)
        exchange(*stores)
        at(start + 10, *stores)
        renewer.expire(KEY, 20)
        at(start + 14, *stores)
        add(writer, 1000)
        writer.expire(KEY, 3)
        exchange(*stores)
        add(writer, 1)
        at(start + 20, *stores)
        hide_ended_lifetimes(writer)
        collect_garbage(*stores)
    assert [read(db) for db in stores] == [112, 112]


def test_a_defeated_hidden_total_leaves_nothing(deliver):
    add, _ = COUNTERS["field"]
    writer, deleter = stores = sharing(2, keys=())
    for db in stores:
        db.set_policies({KEY: "delete-wins"})
    deleter.map(KEY)[b"other"] = b""
    windows([0, 1], add, writer, deleter, renewed=None)
    deleter.delete(KEY)
    deliver(writer, deleter)
    at(LONG, *stores)
    for _ in range(4):
        collect_garbage(*stores)
    assert b"\xff" + writer.origin.to_bytes(8) not in (deleter.key_state(STATE) or b"")


def test_a_restart_beside_an_ended_lifetime_reveals_no_total_of_an_expired_field():
    add, read = COUNTERS["field"]
    first, second, _ = stores = sharing(3, keys=())
    first.map(KEY)[b"old"] = b""
    first.expire(KEY, 1)
    at(2, *stores)
    first.map(KEY)[b"other"] = b""
    add(first, 1)
    native.field_expire_at(first, KEY, b"n", NOW_MS + 10_000)
    exchange(*stores)
    add(second, 10)
    at(20, *stores)
    add(first, 100)
    exchange(*stores)
    add(second, 1000)
    exchange(*stores)
    assert [read(db) for db in stores] == [1100] * 3


def test_a_field_ttl_reveals_no_earlier_total_of_an_expired_field():
    add, read = COUNTERS["field"]
    first, second, third = stores = sharing(3, keys=())
    add(second, 1)
    second.map(KEY)[b"other"] = b""
    second.expire(KEY, 100)
    exchange(first, second)
    native.field_expire_at(first, KEY, b"n", NOW_MS + 10_000)
    third.map(KEY)[b"longer"] = b""
    third.expire(KEY, 200)
    add(second, 10)
    send_changes(third, second)
    at(15, *stores)
    add(second, 100)
    add(first, 1000)
    exchange(*stores)
    native.field_expire_at(second, KEY, b"n", NOW_MS + 50_000)
    exchange(*stores)
    assert [read(db) for db in stores] == [1100] * 3

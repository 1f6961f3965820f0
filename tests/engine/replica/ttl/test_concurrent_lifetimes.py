"""Expired content does not return under the TTL of another lifetime."""

import pytest

from everwrite.api.database import open_database
from everwrite.bindings import access, discarded
from tests.engine.replica.ttl.test_expiry import alone, every_path, every_type
from tests.engine.replica.ttl.test_hidden_writes import FILLER
from tests.engine.replica.ttl.test_lifetime_records import KEY, NOW_MS, STATE, at, head_bytes, resync, sharing
from tests.support import native
from tests.support.stores import collect_garbage, exchange, replayed, send_changes


def assert_collected_alike(stores, read, expected):
    exchange(*stores)
    assert [read(db) for db in stores] == [expected] * len(stores)
    assert replayed(stores[0]).digest() == stores[0].digest()
    assert all(db.verify().ok for db in stores)
    for _ in range(2):
        collect_garbage(*stores)
    assert [read(db) for db in stores] == [expected] * len(stores)


def members(db):
    return set(db.set(KEY))


@pytest.mark.sample(default=8)
@pytest.mark.parametrize("filler", [set(), FILLER], ids=["small", "large"])
@pytest.mark.parametrize("lifetimes", [1, 2, 3, 12])
def test_only_the_lifetime_that_was_extended_returns(deliver, lifetimes, filler):
    a, b = sharing(2, (*filler, b"old", b"removed"))
    a.expire(KEY, 10_000)
    b.set(KEY).add(b"added")
    b.set(KEY).remove(b"removed")
    for window in range(1, lifetimes + 1):
        at(20 * window, a, b)
        b.set(KEY).add(b"window %d" % window, *filler)
        if window < lifetimes:
            b.expire(KEY, 10)
    at(20 * lifetimes + 1, a, b)
    a.expire(KEY, 10_000)
    deliver(b, a)
    expected = filler | {b"old", b"added", b"window %d" % lifetimes}
    assert members(a) == expected
    a.expire(KEY, 20_000)
    assert_collected_alike([a, b], members, expected)
    assert a.key_state(STATE).count(b"window") == 1


@pytest.mark.sample(default=8)
@every_type
@every_path
@pytest.mark.parametrize("created_at", [1, 3])
@pytest.mark.parametrize("ttl", [1000, None])
def test_an_expired_key_does_not_return_beside_a_namesake(update, read, meet, created_at, ttl):
    a, b = sharing(2, keys=())
    at(created_at, b)
    update(b, 4)
    if ttl:
        b.expire(KEY, ttl)
    at(2, a)
    update(a, 1)
    a.expire(KEY, 10)
    at(20, a, b)
    meet(a, b)
    assert read(a) == read(b) == alone(update, read, 4)
    update(a, 8)
    a.expire(KEY, 2000)
    assert_collected_alike([a, b], read, alone(update, read, 4, 8))


def test_the_staggered_windows_of_two_limiters_do_not_add_up(deliver):
    stores = sharing(2, keys=())
    for second in range(0, 60, 5):
        at(second, *stores)
        db = stores[second // 5 % 2]
        db.set(KEY).add(b"%d" % second)
        db.expire(KEY, 9)
    deliver(*stores)
    assert_collected_alike(stores, members, {b"50", b"55"})


def test_the_windows_of_several_nodes_do_not_return(deliver):
    renewer, *others = stores = sharing(3)
    renewer.persist(KEY)
    for window in range(1, 5):
        at(20 * window, *stores)
        for db in others if window % 2 else others[::-1]:
            db.set(KEY).add(b"%d in %d" % (db.store_id, window))
            exchange(*others)
        others[0].expire(KEY, 10)
        exchange(*others)
    deliver(others[1], renewer)
    assert_collected_alike(stores, members, {b"old", b"2 in 4", b"3 in 4"})


@pytest.mark.sample(default=6)
@pytest.mark.parametrize("renewed", range(1, 10))
def test_a_renewal_of_any_window_restores_it(deliver, renewed):
    writer, renewer = stores = sharing(2, keys=())
    for window in range(1, 11):
        at(20 * window, *stores)
        writer.set(KEY).add(b"%d" % window)
        writer.expire(KEY, 10)
        if window == renewed:
            renewer[b"other"] = b""
            exchange(writer, renewer)
            renewer.persist(KEY)
    deliver(writer, renewer)
    assert_collected_alike(stores, members, {b"%d" % window for window in (renewed, 10)})


def test_a_renewal_applies_to_all_lifetimes_that_show(deliver):
    a, b, renewer = stores = sharing(3, keys=())
    for second, db in enumerate((a, b)):
        at(second, *stores)
        db.set(KEY).add(b"%d" % second)
        db.expire(KEY, 10)
        send_changes(db, renewer)
    renewer.expire(KEY, 1000)
    b.set(KEY).add(b"unseen")
    b.expire(KEY, 12)
    at(20, *stores)
    b.set(KEY).add(b"new")
    deliver(b, renewer)
    assert_collected_alike(stores, members, {b"0", b"1", b"unseen", b"new"})


def test_a_renewal_holds_if_only_its_store_has_collected_the_creation(deliver):
    a, b = stores = sharing(2, keys=())
    b.set(KEY).add(b"old")
    at(1, *stores)
    b.expire(KEY, 9)
    exchange(a, b)
    a.raise_horizon(a.applied)
    a.compact_all(keep_log=True)
    a.expire(KEY, 1000)
    b.set(KEY).add(b"added")
    at(20, *stores)
    b.set(KEY).add(b"new")
    deliver(b, a)
    assert_collected_alike(stores, members, {b"old", b"added", b"new"})


def test_a_renewed_field_outlives_the_window_that_has_overwritten_it(deliver):
    a, b = stores = sharing(2, keys=())
    a.map(KEY)[b"user"] = b"Ada"
    a.expire(KEY, 10)
    exchange(a, b)
    a.expire(KEY, 1000)
    at(20, *stores)
    b.map(KEY)[b"user"] = b"guest"
    b.expire(KEY, 10)
    at(40, *stores)
    deliver(b, a)
    assert_collected_alike(stores, lambda db: dict(db.map(KEY)), {b"user": b"Ada"})


def test_a_renewed_count_outlives_the_window_that_has_followed_it(deliver):
    a, b = stores = sharing(2, keys=())
    access.increment(b, KEY, 100)
    b.expire(KEY, 10)
    exchange(a, b)
    a.persist(KEY)
    at(20, *stores)
    access.increment(b, KEY, 1)
    b.expire(KEY, 10)
    at(40, *stores)
    deliver(b, a)
    exchange(a, b)
    access.increment(b, KEY, 10)
    assert_collected_alike(stores, lambda db: int(db[KEY]) // 10, 11)


def window(db, number):
    db.map(KEY)[b"field"] = b"%0100d" % number
    db.map(KEY).increment(b"hits", 1)
    db.expire(KEY, 10)


def refill(db, number):
    db.delete(KEY)
    db.set(KEY).add(b"%d" % number)
    db.expire(KEY, 100_000)


def reset(db, _):
    db[KEY] = b"0"
    db.expire(KEY, 100_000)
    access.increment(db, KEY, 1)


@pytest.mark.parametrize("cycle", [window, refill, reset])
@pytest.mark.parametrize("order", ["a", "ab", "aab"])
def test_a_head_does_not_grow_with_its_lifetimes_while_a_store_is_away(cycle, order):
    a, b, _ = sharing(3, keys=())
    sizes = []
    for number in range(120):
        at(20 * number, a, b)
        cycle(a if order[number % len(order)] == "a" else b, number)
        exchange(a, b)
        sizes.append(head_bytes(a))
    assert max(sizes[60:]) < max(sizes[:60]) + 50


def test_a_lifetime_ends_on_time_while_a_store_is_away():
    a, b, _ = sharing(3, keys=())
    for db, seconds in ((a, 10), (b, 1000)):
        db.set(KEY).add(b"%d" % seconds)
        db.expire(KEY, seconds)
    exchange(a, b)
    for second, expected in ((9.999, {b"10", b"1000"}), (10, {b"1000"})):
        at(second, a, b)
        assert members(a) == members(b) == expected
    assert a.digest() == b.digest()


def test_the_smallest_steps_get_past_an_ending():
    a, b = sharing(2, keys=())
    a.put(b"text", b"", ttl=1)
    a.set(KEY).add(b"short")
    a.expire(KEY, 2)
    b.set(KEY).add(b"long")
    exchange(a, b)
    a.set_time(NOW_MS + 10_000)
    assert 0 in [a.reap_expired(1) for _ in range(30)]
    assert (members(a), a.key_count()) == ({b"long"}, 2)


@pytest.mark.parametrize("is_collected", [False, True])
def test_the_feed_restates_a_key_of_which_a_lifetime_has_ended(tmp_path, is_collected):
    (b,) = sharing(1, keys=())
    with open_database(tmp_path, "os", background=False, now_ms=NOW_MS) as a:
        exchange(a, b)
        access.increment(a, KEY, 5)
        a.expire(KEY, 2)
        at(1, a, b)
        b[KEY] = b"100"
        exchange(a, b)
        feed = a.watch()
        at(5, a, b)
        for _ in range(2 * is_collected):
            collect_garbage(a, b)
        assert [(each.op, each.value) for each in feed.poll(0)][-1] == ("set", b"100")


@pytest.mark.parametrize("cycles", [3, 9, 30])
def test_a_permanent_write_outlasts_the_ttls_before_and_after_it(deliver, cycles):
    a, b, _ = sharing(3, keys=())
    for number in range(cycles + 4):
        at(20 * number, a, b)
        a.set(KEY).add(b"member")
        if number == 3:
            exchange(a, b)
            b.set(KEY).add(b"permanent")
        else:
            a.expire(KEY, 10)
        a.set(KEY).remove(b"member")
    at(1000, a, b)
    deliver(a, b)
    deliver(b, a)
    assert [(members(db), db.ttl(KEY)) for db in (a, b)] == [({b"permanent"}, None)] * 2


@pytest.mark.parametrize("cycles", [3, 30])
def test_a_write_that_has_missed_the_first_ttl_of_an_outage_ends_with_it(deliver, cycles):
    a, b = stores = sharing(2, keys=())
    for number in range(cycles):
        at(20 * number, *stores)
        a.set(KEY).add(b"member")
        if number == 0:
            exchange(a, b)
            b.set(KEY).add(b"in time")
        a.expire(KEY, 10)
        a.set(KEY).remove(b"member")
    at(1000, *stores)
    deliver(a, b)
    assert_collected_alike(stores, members, set())


@pytest.mark.parametrize("lags", [False, True])
def test_the_feed_restates_a_key_once_for_all_steps_of_a_removal(tmp_path, lags):
    (b,) = sharing(1, keys=())
    with open_database(tmp_path, "os", background=False, now_ms=NOW_MS) as a:
        exchange(a, b)
        a.set(KEY).add(*(b"short %0200d" % number for number in range(2000)))
        a.expire(KEY, 2)
        b.set(KEY).add(b"permanent")
        exchange(a, b)
        at(5, a, b)
        feed, events = a.watch(), []
        for _ in range(3):
            collect_garbage(a, b)
            events += [] if lags else feed.poll(0)
        events += feed.poll(0)
        assert 1 <= len(events) <= 4
        assert (events[-1].op, events[-1].elements) == ("set", {b"permanent": True})


def journaled_expiries(db):
    return {note.expiry_ms for note in discarded.take_notes(db)[0]}


@pytest.mark.parametrize("has_met", [False, True])
def test_the_journal_gives_a_permanent_loser_no_other_lifetimes_ttl(deliver, has_met):
    a, b = sharing(2, keys=())
    native.keep_notes(b)
    for db in (a, b):
        db.set_policies({KEY: "delete-wins"})
    b.set(KEY).add(b"permanent")
    at(2, a, b)
    a.set(KEY).add(b"short")
    a.expire(KEY, 10)
    if has_met:
        send_changes(a, b)
    a.delete(KEY)
    deliver(a, b)
    assert journaled_expiries(b) == {None}


def test_the_journal_has_the_ttl_of_a_loser_that_arrives(deliver):
    a, b = sharing(2, keys=())
    native.keep_notes(a)
    a.set(KEY).add(b"old")
    a.expire(KEY, 3600)
    exchange(a, b)
    b.set(KEY).add(b"lost")
    at(2, a, b)
    a[KEY] = b"won"
    deliver(b, a)
    assert journaled_expiries(a) == {NOW_MS + 3_600_000}


def test_a_new_document_keeps_a_member_whose_hidden_total_it_resets():
    a, b = sharing(2, keys=())
    a.json(KEY).set("$", {"count": 0})
    a.json(KEY).increment("$.count", 1)
    a.expire(KEY, 4)
    at(10, a, b)
    assert a.reap_expired()
    a.json(KEY).set("$", {"count": 0, "other": 1})
    exchange(a, b)
    assert [db.json(KEY).get() for db in (a, b)] == [{"count": 0, "other": 1}] * 2


def test_a_state_does_not_journal_a_hidden_field_again():
    a, b = sharing(2, keys=())
    native.keep_notes(b)
    a.map(KEY).increment(b"field", 1)
    exchange(a, b)
    native.field_expire_at(a, KEY, b"field", NOW_MS + 5000)
    a.expire(KEY, 10)
    at(7, a, b)
    b.map(KEY).increment(b"field", 10)
    exchange(a, b)
    at(20, a, b)
    a.map(KEY)[b"new"] = b""
    exchange(a, b)
    discarded.take_notes(b)
    a.map(KEY)[b"newer"] = b""
    resync(a, b)
    assert journaled_expiries(b) == set()


def test_a_key_does_not_grow_with_ttls_that_are_removed_again():
    a, b = sharing(2)
    collect_garbage(a, b)
    for _ in range(100):
        a.expire(KEY, 1000)
        a.persist(KEY)
    assert len(a.key_state(STATE)) < 300


def test_a_lagging_feed_has_the_write_of_each_lifetime(tmp_path):
    (b,) = sharing(1, keys=())
    with open_database(tmp_path, "os", background=False, now_ms=NOW_MS) as a:
        exchange(a, b)
        feed = a.watch(KEY)
        for number in range(8):
            at(20 * number, a)
            a.map(KEY)[b"field"] = b"%d" % number
            a.expire(KEY, 4)
        values = [event.elements[b"field"] for event in feed.poll(0) if event.op == "set"]
        assert None not in values
        assert values[-1] == b"7"


@pytest.mark.parametrize("path", ["$.n", "$.other"])
def test_an_edit_of_a_concurrently_created_document_keeps_its_ttl(path):
    first, _ = stores = sharing(2, keys=())
    first.json(KEY).set("$", {"n": 0})
    first.expire(KEY, 10)
    for seconds, db in enumerate(stores, 20):
        at(seconds, *stores)
        db.json(KEY).set("$", {"n": 0})
        db.expire(KEY, 100)
    exchange(*stores)
    first.json(KEY).set(path, 1)
    exchange(*stores)
    assert [db.ttl(KEY) for db in stores] == [100, 100]

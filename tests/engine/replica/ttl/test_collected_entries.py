"""A TTL does not depend on which replicas have compacted the key's entries away."""

from collections import defaultdict
from random import Random

import pytest

from everwrite.bindings import access
from tests.engine.replica.ttl.test_lifetime_records import KEY, STATE, at, resync, sharing
from tests.support import native
from tests.support.sampling import seed_range, sized
from tests.support.stores import collect_garbage, exchange, hide_ended_lifetimes, send_changes

INCREMENTS = {
    "counter": lambda db: access.increment(db, KEY, 1),
    "hash": lambda db: db.map(KEY).increment(b"hits", 1),
}
every_increment = pytest.mark.parametrize("increment", INCREMENTS.values(), ids=INCREMENTS)


def compact_only(compacting, *stores, compacts=True, all_collect=False):
    for _ in range(2):
        exchange(*stores)
        for db in stores:
            db.report()
    exchange(*stores)
    for each in stores if all_collect else [compacting]:
        each.collect([db.store_id for db in stores])
    if compacts:
        compacting.compact_all(keep_log=True)


@pytest.mark.parametrize("is_refilled", [False, True])
def test_a_ttl_replaces_a_persist_that_its_writer_has_collected(is_refilled):
    a, b = sharing(2, keys=())
    a.put(KEY, b"1", ttl=100)
    a.persist(KEY)
    if is_refilled:
        del a[KEY]
    compact_only(b, a, b)
    if is_refilled:
        access.increment(b, KEY, 1)
    b.expire(KEY, 10)
    send_changes(b, a)
    assert (a.ttl(KEY), b.ttl(KEY)) == (10, 10)
    collect_garbage(a, b)
    assert (a.ttl(KEY), b.ttl(KEY), a.digest()) == (10, 10, b.digest())


def test_a_renewal_replaces_a_short_ttl_that_its_writer_has_collected():
    a, b = sharing(2, keys=())
    a.map(KEY)[b"user"] = b"1"
    a.expire(KEY, 100)
    exchange(a, b)
    a.expire(KEY, 2)
    at(5, a, b)
    b.expire(KEY, 1000)
    compact_only(b, a, b)
    b.expire(KEY, 2000)
    send_changes(b, a)
    assert [(dict(db.map(KEY)), db.ttl(KEY)) for db in (a, b)] == [({b"user": b"1"}, 2000)] * 2


def test_a_ttl_spares_a_concurrent_one_that_is_not_stable():
    a, b = sharing(2)
    compact_only(b, a, b)
    a.expire(KEY, 1000)
    at(1, a, b)
    b.expire(KEY, 5)
    exchange(a, b)
    assert (a.ttl(KEY), b.ttl(KEY)) == (999, 999)


def count_without_the_ttl(a, b, increment):
    """The second store gets the first increment of a window, but its TTL only after that has passed."""
    send_changes(a, b)
    a.expire(KEY, 10)
    increment(b)
    at(200, a, b)
    increment(b)
    exchange(a, b)
    assert (a.kind(KEY), b.kind(KEY)) == ("none", "none")


@every_increment
@pytest.mark.parametrize("is_concurrent", [False, True])
def test_a_rate_limiter_ends_in_the_store_that_removed_its_last_window(increment, is_concurrent):
    a, b = sharing(2, keys=())
    increment(b)
    b.expire(KEY, 10)
    exchange(a, b)
    at(100, a, b)
    assert b.reap_expired()
    if not is_concurrent:
        compact_only(a, a, b)
    at(101, a, b)
    increment(a)
    count_without_the_ttl(a, b, increment)


def test_a_rate_limiter_that_starts_with_a_set_ends_in_the_store_that_set_its_last_ttl():
    a, b = sharing(2, keys=())
    INCREMENTS["counter"](b)
    b.expire(KEY, 10)
    exchange(a, b)
    at(100, a, b)
    a[KEY] = b"1"
    count_without_the_ttl(a, b, INCREMENTS["counter"])


def test_a_counting_mark_keeps_the_cut_of_the_entry_that_it_replaces():
    a, b, c = sharing(3, keys=())
    b.map(KEY).increment(b"hits", 1)
    b.expire(KEY, 10)
    exchange(b, c)
    c.map(KEY)[b"expired"] = b"1"
    at(100, a, b, c)
    assert b.reap_expired()
    a.map(KEY).increment(b"hits", 1)
    send_changes(a, b)
    b.map(KEY).increment(b"hits", 1)
    b.map(KEY)[b"plain"] = b"1"
    exchange(a, b, c)
    assert [dict(db.map(KEY)) for db in (a, b, c)] == [{b"hits": b"2", b"plain": b"1"}] * 3


def test_a_state_without_an_earlier_total_keeps_the_hidden_current_one():
    a, b = sharing(2, keys=())
    for seconds, amount in ((0, 1), (5, 10)):
        at(seconds, a, b)
        a.map(KEY).increment(b"hits", amount)
        a.expire(KEY, 4)
    compact_only(a, a, b)
    at(20, a, b)
    b.map(KEY).increment(b"hits", 100)
    send_changes(b, a)
    resync(a, b)
    compact_only(b, a, b)
    exchange(a, b)
    assert [dict(db.map(KEY)) for db in (a, b)] == [{b"hits": b"100"}] * 2


@pytest.mark.parametrize("is_renewed", [False, True])
@pytest.mark.parametrize("deliver", [send_changes, resync])
@pytest.mark.parametrize("forward", [False, True])
def test_a_hidden_earlier_total_survives_a_state_whose_current_one_differs(forward, deliver, is_renewed):
    a, b, c = stores = sharing(3, keys=())
    a.map(KEY).increment(b"hits", 1)
    compact_only(c, *stores)
    b.expire(KEY, 4)
    exchange(*stores)
    if is_renewed:
        c.expire(KEY, 1000)
    at(11, *stores)
    b.map(KEY).increment(b"hits", 10)
    a.map(KEY).increment(b"hits", 100)
    a.expire(KEY, 4)
    exchange(a, b)
    a.map(KEY).increment(b"hits", 1000)
    at(19, *stores)
    b.map(KEY).increment(b"hits", 10_000)
    deliver(*((a, b) if forward else (b, a)))
    for _ in range(2):
        compact_only(c, *stores)
        exchange(*stores)
    assert len({db.digest() for db in stores}) == 1
    assert int(a.map(KEY)[b"hits"]) % 10 == is_renewed


def test_a_state_keeps_an_earlier_total_beside_a_newer_current_one():
    a, b, c = stores = sharing(3, keys=())
    a.map(KEY).increment(b"hits", 1)
    compact_only(c, *stores)
    b.expire(KEY, 4)
    exchange(*stores)
    at(11, *stores)
    c.map(KEY).increment(b"hits", 10)
    a.map(KEY).increment(b"hits", 100)
    a.expire(KEY, 4)
    compact_only(c, *stores)
    a.map(KEY).increment(b"hits", 1000)
    at(19, *stores)
    resync(b, a)
    for _ in range(2):
        compact_only(c, *stores)
        exchange(*stores)
    assert [db.map(KEY)[b"hits"] for db in stores] == [b"1010"] * 3


@pytest.mark.parametrize("hides_more", [False, True])
def test_a_renewed_total_survives_a_state_that_has_hidden_a_later_one(hides_more):
    a, b = sharing(2, keys=())
    a.map(KEY).increment(b"hits", 1)
    a.expire(KEY, 4)
    exchange(a, b)
    b.expire(KEY, 1000)
    at(5, a, b)
    a.map(KEY).increment(b"hits", 10)
    if hides_more:
        a.map(KEY)[b"other"] = b""
    a.expire(KEY, 4)
    send_changes(a, b)
    at(10, a, b)
    a.map(KEY).increment(b"hits", 100)
    hide_ended_lifetimes(b)
    resync(b, a)
    exchange(a, b)
    assert a.key_state(STATE) == b.key_state(STATE)
    for _ in range(2):
        collect_garbage(a, b)
    assert [dict(db.map(KEY)) for db in (a, b)] == [{b"hits": b"101"}] * 2


def test_a_ttl_applies_to_a_late_write_that_has_no_run():
    a, b = sharing(2, keys=())
    b.set(KEY).add(b"old")
    collect_garbage(a, b)
    b.expire(KEY, 2)
    at(4, a, b)
    a.set(KEY).add(b"late")
    send_changes(b, a)
    at(5, a, b)
    b.set(KEY).add(b"new")
    send_changes(a, b)
    b.expire(KEY, 5)
    a.set(KEY).add(b"concurrent")
    exchange(a, b)
    assert [(set(db.set(KEY)), db.ttl(KEY)) for db in (a, b)] == [({b"late", b"new", b"concurrent"}, 5)] * 2


def test_a_late_write_with_a_ttl_does_not_join_a_permanent_namesake():
    a, b = sharing(2, keys=())
    b.set(KEY).add(b"old")
    collect_garbage(a, b)
    b.expire(KEY, 2)
    at(4, a, b)
    a.set(KEY).add(b"late")
    send_changes(b, a)
    a.expire(KEY, 2)
    b.set(KEY).add(b"permanent")
    exchange(a, b)
    at(7, a, b)
    assert [set(db.set(KEY)) for db in (a, b)] == [{b"permanent"}] * 2


def test_a_ttl_replaces_those_of_lifetimes_that_another_store_has_collected():
    a, b, c = stores = sharing(3)
    collect_garbage(*stores)
    b.expire(KEY, 2)
    send_changes(b, c)
    at(3, *stores)
    c.set(KEY).add(b"new")
    at(4, *stores)
    a.expire(KEY, 100)
    compact_only(c, *stores)
    at(6, *stores)
    for db in (b, c):
        db.expire(KEY, 100)
    compact_only(a, *stores)
    b.expire(KEY, 4)
    assert b.ttl(KEY) == 4


def keep_ttl(db, key, number):
    native.put(db, key, b"k%d" % number, db.why(key)["expires_at_ms"] or 0 if key in db else 0)


UPDATES = (
    [lambda db, key, number: access.increment(db, key, 3**number)] * 3 + [lambda db, key, _: db.put(key, b"1")],
    [lambda db, key, number: db.put(key, b"v%d" % number), lambda db, key, _: db.put(key, b"x", ttl=4), keep_ttl],
    [lambda db, key, number: db.set(key).add(b"%d" % number)] * 3 + [lambda db, key, _: db.set(key).clear()],
    [
        lambda db, key, number: db.map(key).increment(b"n", 3**number),
        lambda db, key, number: db.map(key).update({b"f": b"%d" % number, b"%d" % number: b""}),
    ],
)
DIVERGED = "diverged"


def shown(db, key):
    kind = db.kind(key)
    value = {"none": lambda _: None, "string": db.get, "set": lambda _: set(db.set(key))}.get(kind)
    return value(key) if value else dict(db.map(key)), kind != "none" and db.ttl(key)


def unevenly_collected(seed, **options):
    """By key, what it shows as time passes. The stores compact one at a time."""
    draw, seconds, stores = Random(seed), 0, sharing(2 + seed % 2, keys=())
    keys = [b"%d" % number for number in range(200)]
    for step in range(12):
        at(seconds := seconds + draw.choice((0.01, 0.3, 1.7, 2.9)), *stores)
        for index, key in enumerate(keys):
            db, update, dice = draw.choice(stores), draw.choice(UPDATES[index % len(UPDATES)]), draw.random()
            ttl = draw.choice((2.005, 4.005, 100))
            if dice < 0.4:
                update(db, key, step)
            elif dice < 0.48:
                db.delete(key)
            if 0.25 < dice < 0.65 and db.kind(key) != "none":
                db.expire(key, ttl) if dice < 0.6 else db.persist(key)
        at(seconds := seconds + 0.001, *stores)
        first, second = draw.sample(stores, 2)
        if (dice := draw.random()) < 0.4:
            compact_only(first, *stores, **options)
        elif dice < 0.7:
            draw.choice((send_changes, resync))(first, second)
    exchange(*stores)
    results = defaultdict(list)
    for later in (0, 3, 50, 200):
        at(seconds + later, *stores)
        for key in keys:
            first, *others = (shown(db, key) for db in stores)
            results[key].append(first if all(each == first for each in others) else DIVERGED)
    assert all(db.verify().ok for db in stores)
    return results


@pytest.mark.slow
def test_stores_converge_although_their_horizons_and_compactions_differ():
    for seed in seed_range(sized(6, 400)):
        assert [key for key, each in unevenly_collected(seed).items() if DIVERGED in each] == [], seed


@pytest.mark.slow
def test_compaction_changes_no_result():
    for seed in seed_range(sized(3, 200)):
        compacted, whole = (unevenly_collected(seed, compacts=each, all_collect=True) for each in (True, False))
        assert {key: (compacted[key], whole[key]) for key in whole if compacted[key] != whole[key]} == {}, seed


def diverged_totals(seed):
    """The counters that differ at the end, after they have expired and restarted often between resyncs."""
    draw, seconds, stores = Random(seed), 0, sharing(2 + seed % 2, keys=())
    keys = [b"%d" % number for number in range(200)]
    for step in range(12):
        at(seconds := seconds + draw.choice((0.01, 1.7, 2.9, 5)), *stores)
        for index, key in enumerate(keys):
            db, dice = draw.choice(stores[: 1 + draw.randrange(len(stores))]), draw.random()
            ttl = draw.choice((2.005, 4.005, 4.005, 100))
            if dice < 0.65:
                db.map(key).increment(b"n", 3**step) if index % 4 else access.increment(db, key, 3**step)
            elif dice < 0.68:
                db.delete(key)
            elif dice < 0.71 and index % 4:
                db.map(key).pop(b"n", None)
            if (0.35 < dice < 0.65 or dice > 0.92) and db.kind(key) != "none":
                db.expire(key, ttl)
        at(seconds := seconds + 0.001, *stores)
        (first, second), dice = draw.sample(stores, 2), draw.random()
        if dice < 0.2:
            compact_only(first, *stores)
        elif dice < 0.8:
            exchange(*stores) if dice < 0.3 else resync(first, second)
    for _ in range(2):
        compact_only(stores[0], *stores)
        exchange(*stores)
    return [key for key in keys if any(shown(db, key) != shown(stores[0], key) for db in stores)]


@pytest.mark.slow
def test_totals_converge_although_the_stores_hide_different_ones():
    for seed in (115, 300, 449, 667, 926, 1013, *seed_range(sized(0, 400))):
        assert diverged_totals(seed) == [], seed


@pytest.mark.parametrize("has_counted", [False, True])
@pytest.mark.parametrize("is_collected", [False, True])
def test_a_renewal_holds_although_another_store_renews_both_lifetimes(deliver, has_counted, is_collected):
    deaf, other = stores = sharing(2, keys=())

    def write(db, name):
        access.increment(db, KEY, len(name)) if has_counted else db.map(KEY).update({name: b""})

    write(deaf, b"old")
    deaf.expire(KEY, 10)
    compact_only(other, *stores) if is_collected else exchange(*stores)
    write(other, b"other")
    other.expire(KEY, 30)
    at(20, *stores)
    write(deaf, b"the second login")
    deaf.expire(KEY, 30)
    deaf.report()
    send_changes(deaf, other)
    other.collect([db.store_id for db in stores])
    other.expire(KEY, 30)
    deaf.expire(KEY, 1000)
    at(100, *stores)
    deliver(other, deaf)
    exchange(*stores)
    for db in stores:
        hide_ended_lifetimes(db)
        assert db[KEY] == b"16" if has_counted else set(db.map(KEY)) == {b"the second login"}


@pytest.mark.parametrize("renews_both", [False, True])
def test_collected_writes_do_not_return_with_a_later_lifetime(deliver, renews_both):
    deaf, other = stores = sharing(2, keys=())
    deaf.set(KEY).add(b"first")
    deaf.expire(KEY, 10)
    compact_only(other, *stores)
    other.expire(KEY, 30)
    at(20, *stores)
    deaf.set(KEY).add(b"second")
    deaf.expire(KEY, 20)
    send_changes(deaf, other)
    if renews_both:
        other.expire(KEY, 20)
    deaf.expire(KEY, 1000)
    at(50, *stores)
    other.set(KEY).add(b"third")
    deliver(deaf, other)
    exchange(*stores)
    assert [set(db.set(KEY)) for db in stores] == [{b"second", b"third"}] * 2


def test_a_persist_reaches_a_lifetime_whose_run_its_store_has_collected():
    compacted, other = stores = sharing(2, keys=())
    compacted.set(KEY).add(b"first")
    other.set(KEY).add(b"second")
    other.expire(KEY, 10)
    other.persist(KEY)
    compact_only(compacted, *stores)
    other.set(KEY).add(b"third")
    other.expire(KEY, 10)
    exchange(*stores)
    compacted.persist(KEY)
    exchange(*stores)
    at(20, *stores)
    hide_ended_lifetimes(other)
    assert [len(db.set(KEY)) for db in stores] == [3, 3]


def test_a_store_that_keeps_joining_lifetimes_keeps_one_barrier():
    creator, renewer, _ = stores = sharing(3, keys=())
    sizes = []
    for number in range(30):
        at(number, *stores)
        creator.set(KEY).add(b"created")
        creator.expire(KEY, 1000 + 2 * number)
        renewer.set(KEY).add(b"renewed")
        if number == 0:
            renewer.expire(KEY, 100)
        send_changes(creator, renewer)
        renewer.expire(KEY, 100)
        sizes.append(len(renewer.key_state(STATE)))
    assert sizes[-1] < sizes[5] + 16


def test_hidden_writes_wait_for_a_member_that_lacks_their_replaced_ttl(deliver):
    deaf, other = stores = sharing(2, keys=())
    deaf.set(KEY).add(b"early")
    exchange(*stores)
    other.expire(KEY, 10)
    at(20, *stores)
    deaf.set(KEY).add(b"late")
    deaf.report()
    send_changes(deaf, other)
    other.expire(KEY, 100)
    other.collect([db.store_id for db in stores])
    deaf.expire(KEY, 100)
    deliver(other, deaf)
    exchange(*stores)
    assert [set(db.set(KEY)) for db in stores] == [{b"early", b"late"}] * 2


def test_hidden_writes_are_removed_although_the_key_is_renewed_all_the_time():
    deaf, other = stores = sharing(2, keys=())
    deaf.set(KEY).add(b"early")
    exchange(*stores)
    other.expire(KEY, 10)
    at(20, *stores)
    deaf.set(KEY).add(b"late")
    for seconds in range(21, 26):
        at(seconds, *stores)
        for db in stores:
            db.report()
        exchange(*stores)
        other.expire(KEY, 100)
        other.collect([db.store_id for db in stores])
    assert b"early" not in other.key_state(STATE)


@pytest.mark.parametrize("is_collected", [False, True])
def test_ended_writes_stay_hidden_when_the_late_ones_of_their_run_are_removed(deliver, is_collected):
    other, deaf = stores = sharing(2, keys=())
    deaf.set(KEY).add(b"ended")
    deaf.expire(KEY, 200)
    compact_only(deaf, *stores) if is_collected else exchange(*stores)
    other.expire(KEY, 10)
    at(20, *stores)
    deaf.set(KEY).add(b"late")
    exchange(*stores)
    deaf.set(KEY).remove(b"late")
    deaf.set(KEY).add(b"new")
    deliver(deaf, other)
    assert [(set(db.set(KEY)), db.ttl(KEY)) for db in stores] == [({b"new"}, None)] * 2

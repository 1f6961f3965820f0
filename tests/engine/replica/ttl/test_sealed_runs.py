"""A renewal restores its lifetime, however many others have ended at stores that could not hear of it."""

from itertools import pairwise, permutations
from random import Random

import pytest

from everwrite.api.database import open_database
from everwrite.bindings import access, siblings
from everwrite.crdt.ttl.expiry_bound import ExpiryBound
from everwrite.replica.space.erasing import OTHER_STORES, has_old_writes
from tests.engine.keys.test_yielding import ordered
from tests.engine.replica.ttl import test_expiry
from tests.engine.replica.ttl.test_concurrent_lifetimes import assert_collected_alike, members
from tests.engine.replica.ttl.test_lifetime_records import KEY, NOW_MS, STATE, at, resync, sharing
from tests.support import native
from tests.support.sampling import seed_range, sized
from tests.support.stores import (
    collect_garbage,
    exchange,
    hide_ended_lifetimes,
    join_state,
    replayed,
    send_changes,
    stream_changes,
)

EVERY_TYPE = test_expiry.TYPES | {
    "map": (lambda db, n: db.map(KEY).increment(b"%d" % n, n), lambda db: dict(db.map(KEY))),
    "sorted set": (lambda db, n: db.sorted_set(KEY).update({b"same": n}), lambda db: dict(db.sorted_set(KEY).items())),
    "longest name": (lambda db, n: db.set(KEY).add(b"%065536d" % n), members),
    "bounded counter": (lambda db, n: db.bounded_counter(KEY).increment(n), lambda db: db.bounded_counter(KEY).value),
}
KEYS = [b"%d" % number for number in range(60)]
HIDDEN_ELEMENT = bytes((8, 18))  # the tag and the kind of such a part of a state
WINDOWS, LONG = 14, 100_000
# How to write an element, to remove it, and to read all with their values.
TYPES = [
    (
        lambda db, key, name, n: db.map(key).update({name: b"%d" % n}),
        lambda db, key, name: db.map(key).pop(name),
        lambda db, key: {name: int(value) for name, value in db.map(key).items()},
    ),
    (
        lambda db, key, name, n: db.sorted_set(key).update({name: n}),
        lambda db, key, name: db.sorted_set(key).remove(name),
        lambda db, key: {name: db.sorted_set(key).score(name) for name in db.sorted_set(key)},
    ),
]


def windows(numbers, update, writer, renewer, renewed=0):
    """The writer lets the key expire in each window. The renewer hears it in one."""
    for number in numbers:
        at(20 * number, writer, renewer)
        update(writer, number)
        writer.expire(KEY, 10)
        if number == renewed:
            send_changes(writer, renewer)
            renewer.expire(KEY, LONG)
    at(20 * number + 15, writer, renewer)


def add(db, number):
    db.set(KEY).add(b"%d" % number)


@pytest.mark.sample(default=10)
@pytest.mark.parametrize(("update", "read"), EVERY_TYPE.values(), ids=EVERY_TYPE)
@pytest.mark.parametrize("is_renewer_first", [False, True])
def test_a_lifetime_of_any_type_returns(deliver, update, read, is_renewer_first):
    writer, renewer = stores = sharing(2, keys=())
    windows(range(1, 10), update, writer, renewer, renewed=4)
    sender, receiver = reversed(stores) if is_renewer_first else stores
    deliver(sender, receiver)
    assert read(receiver) == test_expiry.alone(update, read, 4)
    assert_collected_alike(stores, read, read(receiver))


@pytest.mark.parametrize("deleter", [0, 1])
def test_a_delete_wins_over_the_renewal(deliver, deleter):
    writer, renewer = stores = sharing(2, keys=())
    windows(range(1, 10), add, writer, renewer, renewed=4)
    stores[deleter].delete(KEY)
    deliver(writer, renewer)
    assert_collected_alike(stores, members, set())


@pytest.mark.parametrize("first", [1, 9])
@pytest.mark.parametrize("overtaking", [lambda db: db.expire(KEY, LONG), lambda db: add(db, 10)], ids=["ttl", "write"])
def test_an_update_that_overtakes_the_collection_reveals_no_ended_lifetime(first, overtaking):
    writer, collector, late = stores = sharing(3, keys=())
    windows(range(first, 10), add, writer, collector)
    at(200, *stores)
    add(writer, 10)
    for _ in range(2):
        exchange(*stores)
        for db in stores:
            db.report()
    exchange(*stores)
    collector.collect([db.store_id for db in stores])
    send_changes(collector, writer)
    writer.collect([db.store_id for db in stores])
    overtaking(writer)
    stream_changes(writer, late)
    assert members(late) == {b"10"}
    assert_collected_alike(stores, members, {b"10"})


def test_an_expired_key_with_many_hidden_writes_is_removed_in_steps():
    writer, other = sharing(2, keys=())
    windows(range(1, 101), lambda db, n: db.set(KEY).add(*(b"%d:%d" % (n, i) for i in range(100))), writer, other)
    writer.raise_horizon(writer.applied)
    sizes = [len(writer.key_state(STATE))]
    while writer.reap_expired(100, bound=ExpiryBound(writer.wall_ms(), writer.applied)):
        sizes.append(len(writer.key_state(STATE)))
    assert sizes[-1] < 300
    assert max(before - after for before, after in pairwise(sizes)) < sizes[0] / 4


@pytest.mark.parametrize("is_persisted", [False, True])
def test_a_restored_key_settles_and_goes_when_it_is_emptied(is_persisted):
    writer, renewer = stores = sharing(2, keys=())
    windows(range(1, 10), lambda db, n: db.set(KEY).add(b"a%d" % n, b"b%d" % n), writer, renewer, renewed=4)
    if is_persisted:
        renewer.persist(KEY)
    for _ in range(4):
        collect_garbage(*stores)
    assert (members(writer), len(writer.key_state(STATE)) < 200) == ({b"a4", b"b4"}, True)
    writer.set(KEY).remove(b"a4")
    renewer.set(KEY).remove(b"b4")
    at(2 * LONG, *stores)
    for _ in range(4):
        collect_garbage(*stores)
    assert [HIDDEN_ELEMENT in db.key_state(STATE) for db in stores] == [False] * 2
    assert writer.next_expiry_ms(0) is None


def test_every_lifetime_can_be_renewed_while_the_renewer_collects():
    writer, renewer = stores = sharing(2, keys=())
    for number in range(1, 30):
        at(20 * number, *stores)
        add(writer, number)
        writer.expire(KEY, 10)
        writer.report()
        send_changes(writer, renewer)
        renewer.expire(KEY, 30)
        renewer.collect([db.store_id for db in stores])
    assert_collected_alike(stores, members, {b"%d" % number for number in range(1, 30)})


def test_a_ttl_that_is_concurrent_with_the_collection_applies_to_its_own_lifetime():
    writer, first, last = stores = sharing(3, keys=())
    for number in range(1, 15):
        windows([number], add, writer, first, renewed=number if number < 11 else 0)
        if number == 11:
            at(20 * number + 1, last)
            send_changes(writer, last)
            last.expire(KEY, LONG - 21)
    at(300, *stores)
    for db in (first, last):
        send_changes(writer, db)
        db.report()
    for db in (first, last):
        send_changes(db, writer)
    writer.collect([db.store_id for db in stores])
    last.expire(KEY, 100)
    exchange(*stores)
    at(500, *stores)
    assert_collected_alike(stores, members, {b"%d" % number for number in range(1, 11)})


def test_an_expired_field_does_not_return_when_a_newer_value_ends():
    writer, renewer = stores = sharing(2, keys=())
    writer.map(KEY).update({b"token": b"old", b"user": b"Ada"})
    native.field_expire_at(writer, KEY, b"token", NOW_MS + 50_000)
    writer.expire(KEY, 10)
    exchange(*stores)
    renewer.persist(KEY)
    at(20, *stores)
    writer.map(KEY)[b"token"] = b"new"
    at(60, *stores)
    writer.report()
    send_changes(writer, renewer)
    renewer.collect([db.store_id for db in stores])
    writer.expire(KEY, 100)
    exchange(*stores)
    at(200, *stores)
    assert_collected_alike(stores, lambda db: dict(db.map(KEY)), {b"user": b"Ada"})


def test_a_field_returns_with_its_ttl(deliver):
    writer, renewer = stores = sharing(2, keys=())
    writer.map(KEY).update({b"token": b"old", b"user": b"Ada"})
    native.field_expire_at(writer, KEY, b"token", NOW_MS + 50_000)
    writer.expire(KEY, 10)
    exchange(*stores)
    renewer.expire(KEY, LONG)
    windows([1], lambda db, _: db.map(KEY).update({b"token": b"new"}), writer, renewer)
    deliver(writer, renewer)
    assert renewer.map(KEY)[b"token"] == b"old"
    at(100, *stores)
    assert_collected_alike(stores, lambda db: dict(db.map(KEY)), {b"user": b"Ada"})


def test_an_erasure_takes_no_archived_run_for_old_content():
    writer, other = stores = sharing(2, keys=())
    for number in range(1, 10):
        at(20 * number, *stores)
        add(writer, number)
        writer.expire(KEY, 10)
        send_changes(writer, other)
        other.set(KEY).remove(b"%d" % number)
    at(300, *stores)
    add(writer, 10)
    exchange(*stores)
    assert not has_old_writes(writer, KEY, {OTHER_STORES: NOW_MS + 250_000 << 16})


def test_hidden_writes_are_collected_if_the_key_expires_with_two_lifetimes():
    a, b = stores = sharing(2, keys=())
    windows(range(1, 4), add, a, b)
    for number, db in enumerate(stores):
        at(80 + number, *stores)
        db.set(KEY).add(*(b"%d:%d" % (number, each) for each in range(70)))
        db.expire(KEY, 10)
        access.remove_elements(db, KEY, "set", [b"%d:%d" % (number, each) for each in range(70)])
    exchange(*stores)
    for second in (200, 300, 400):
        for db in stores:
            db.set_time(NOW_MS + 1000 * second)
        collect_garbage(*stores)
    assert [len(db.key_state(STATE)) < 100 for db in stores] == [True, True]


def test_a_hidden_amount_is_collected_after_its_creation_has_yielded():
    home, other, deleter, creator = stores = sharing(4, keys=())
    for db in stores:
        siblings.set_peers(db, other_regions=True)
        db.enable_lifetime_records()
    with ordered(home):
        home.bounded_counter(KEY).increment(1)
    home.expire(KEY, 10)
    send_changes(home, other)
    other.bounded_counter(KEY).increment(2)
    at(1, *stores)
    deleter[KEY] = b"plain"
    deleter.delete(KEY)
    at(20, *stores)
    creator.bounded_counter(KEY).increment(4)
    for sender in (creator, deleter):
        send_changes(sender, other)
    for _ in range(4):
        collect_garbage(*stores)
    assert [db.bounded_counter(KEY).value for db in stores] == [4] * 4
    assert [HIDDEN_ELEMENT in db.key_state(STATE) for db in stores] == [False] * 4


def test_the_feed_shows_each_lifetime_and_the_renewal(tmp_path):
    (renewer,) = sharing(1, keys=())
    with open_database(tmp_path, "os", background=False, now_ms=NOW_MS) as writer:
        exchange(writer, renewer)
        feed = writer.watch(KEY)
        for number in range(1, 10):
            windows([number], add, writer, renewer, renewed=4)
            assert {name for event in feed.poll(0) for name in event.elements or ()} == {b"%d" % number}
        send_changes(renewer, writer)
        assert set(feed.poll(0)[-1].elements) == {b"4"}


def join_states(sender, receiver):
    for key in KEYS:
        join_state(sender, receiver, key)
    send_changes(sender, receiver)


def lost_renewals(seed):
    """One store hears the writers, and renews one window of each key. They hear of that late, or only at the end."""
    draw = Random(seed)
    renewer, *writers = stores = sharing(draw.choice((2, 3, 3, 4)), keys=())
    away = [writers.pop()] if len(writers) > 1 and draw.random() < 0.4 else []
    renewed_in, kept, lost = {key: draw.randrange(1, WINDOWS) for key in KEYS}, {}, []

    def deliver(sender, receiver):
        draw.choice((send_changes, send_changes, stream_changes, resync, join_states))(sender, receiver)
        hide_ended_lifetimes(receiver)

    def hear_writers():
        for db in writers:
            db.report()
        for sender, receiver in permutations(writers, 2):
            deliver(sender, receiver)
        for db in writers:
            deliver(db, renewer)

    def collect():
        renewer.report()
        renewer.collect([db.store_id for db in stores])
        if draw.random() < 0.5:
            renewer.compact_all(keep_log=True)

    def check(db, when):
        shown = {key: TYPES[int(key) % 2][2](db, key) for key in KEYS}
        lost.extend((when, key, shown[key], kept.get(key)) for key in KEYS if shown[key] != kept.get(key, {}))

    for window in range(1, WINDOWS + 1):
        at(20 * window, *stores)
        content, types = {key: {} for key in KEYS}, {key: TYPES[int(key) % 2] for key in KEYS}
        for step, name in enumerate((b"user", b"removed here", b"removed there", b"window %d" % window)):
            for key in KEYS:
                db = draw.choice(writers)
                types[key][0](db, key, name, window)
                content[key][name] = window
                if step == 0 or draw.random() < 0.2:
                    db.expire(key, 10)
                if step == 3 and key not in kept and not int(key) % 2:
                    content[key][b"hits %d" % window] = db.map(key).increment(b"hits %d" % window, 7)
            hear_writers()
        hear_writers()
        if draw.random() < 0.7:
            collect()
        at(20 * window + 1, *stores)
        for key in KEYS:
            (write, remove, _), db = types[key], draw.choice(writers)
            if renewed_in[key] == window:
                assert renewer.persist(key) if draw.random() < 0.3 else renewer.expire(key, LONG)
                remove(renewer, key, b"removed there")
                kept[key] = {name: n for name, n in content[key].items() if b"removed" not in name}
            remove(db, key, b"removed here")
            if draw.random() < 0.5:
                write(db, key, b"user", -window)
                kept.get(key, {}).update({b"user": -window} if renewed_in[key] == window else {})
        hear_writers()
        at(20 * window + 15, *stores)
        check(renewer, window)
        hear_writers()
        if draw.random() < 0.5:
            collect()
        for key in kept:
            if draw.random() < 0.3:
                renewer.expire(key, LONG)

    deliver(renewer, draw.choice((*writers, *away)))
    survivors = stores[draw.randrange(2) :]
    for _ in range(2):
        for sender, receiver in draw.sample(pairs := list(permutations(survivors, 2)), len(pairs)):
            deliver(sender, receiver)
        exchange(*survivors)
    for rounds in (0, 3):
        for _ in range(rounds):
            collect_garbage(*survivors)
        for db in (*survivors, replayed(renewer)):
            db.set_time(renewer.wall_ms())
            check(db, f"after {rounds} collections")
        assert len({db.digest() for db in survivors}) == 1
        assert all(db.verify().ok for db in survivors)
    assert {db.key_state(b"\x02" + key).count(b"window") for db in survivors for key in KEYS} == {1}
    for key in KEYS:
        draw.choice(survivors).expire(key, 1)
    at(20 * WINDOWS + 30, *survivors)
    for _ in range(3):
        collect_garbage(*survivors)
    assert [db.key_count() for db in survivors] == [1] * len(survivors)
    return lost[:3]


@pytest.mark.slow
def test_a_renewal_over_a_one_way_link_restores_exactly_its_lifetime():
    assert {seed: lost for seed in seed_range(sized(4, 200)) if (lost := lost_renewals(seed))} == {}

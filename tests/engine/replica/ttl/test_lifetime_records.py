"""The lifetime record of a key: when it is written, that it joins like any state, and that it is collected."""

from itertools import permutations
from random import Random

import pytest

import everwrite
from everwrite.api.database import open_database
from everwrite.bindings import access
from everwrite.replica.repair.exchange import join_in_steps
from everwrite.replica.space.erasing import OTHER_STORES, delete_if_old, has_old_writes
from everwrite.storage import manifest
from tests.support import native
from tests.support.small_parts import use_small_parts
from tests.support.stores import (
    collect_garbage,
    exchange,
    hide_ended_lifetimes,
    join_state,
    open_store,
    replayed,
    send_changes,
    stream_changes,
)

KEY = b"k"
STATE = b"\x02" + KEY
NOW_MS = 1_800_000_000_000


def at(seconds, *stores):
    for db in stores:
        db.set_time(NOW_MS + int(seconds * 1000))
        hide_ended_lifetimes(db)


def sharing(count, members=(b"old",), keys=(KEY,), **options):
    """Stores with sets that expire at second 10."""
    stores = [open_store(number, now_ms=NOW_MS, **options) for number in range(1, count + 1)]
    for key in keys:
        stores[0].set(key).add(*members)
        stores[0].expire(key, 10)
    for db in stores:
        db[b"hello"] = b""
    exchange(*stores)
    return stores


def head_bytes(db):
    """The size of the head, which every update of the key reads and writes. A state begins with it."""
    low, high = db.key_state(STATE)[27 + len(STATE) :][:2]
    return low if low < 128 else low - 128 + 128 * high


def resync(sender, receiver):
    for batch in sender.resync_batches(receiver.applied):
        receiver.apply(batch)


@pytest.mark.parametrize("deliver", [send_changes, resync])
def test_an_extension_restores_what_the_key_held_at_its_end(deliver):
    a, b = sharing(2, (b"stays", b"removed"))
    a.persist(KEY)
    b.set(KEY).add(b"added")
    b.set(KEY).remove(b"removed")
    at(20, a, b)
    b.set(KEY).add(b"new")
    deliver(b, a)
    assert set(a.set(KEY)) == {b"stays", b"added", b"new"}
    assert replayed(a).digest() == a.digest()


@pytest.mark.parametrize("deliver", [stream_changes, resync])
def test_an_extension_holds_against_two_ends_that_arrive_by_different_ways(deliver):
    survivor, extender, ender, late = stores = sharing(4)
    at(1, *stores)
    extender.expire(KEY, 1000)
    survivor.set(KEY).add(b"survivor")
    at(20, *stores)
    late.set(KEY).add(b"late")
    at(21, *stores)
    ender.set(KEY).add(b"new")
    for sender, receiver in ((extender, survivor), (ender, survivor), (survivor, extender)):
        stream_changes(sender, receiver)
    deliver(late, extender)
    collect_garbage(*stores)
    assert set(extender.set(KEY)) == {b"old", b"survivor", b"late", b"new"}


def test_an_extension_that_has_passed_does_not_reach_the_next_window():
    ender, counter, extender = stores = sharing(3, keys=())
    access.increment(extender, KEY, 1)
    extender.expire(KEY, 10)
    exchange(*stores)
    at(1, *stores)
    extender.expire(KEY, 12)
    stream_changes(extender, counter)
    access.increment(counter, KEY, 10)
    at(20, *stores)
    access.increment(ender, KEY, 100)
    ender.expire(KEY, 10)
    for sender, receiver in ((ender, counter), (counter, extender), (ender, extender)):
        stream_changes(sender, receiver)
    exchange(*stores)
    assert [(db[KEY], db.ttl(KEY)) for db in stores] == [(b"100", 10)] * 3


@pytest.mark.parametrize("deliver", [send_changes, resync])
@pytest.mark.parametrize("count", [3, pytest.param(10_000, marks=pytest.mark.slow)])
def test_an_extension_restores_the_other_replicas_writes_to_a_key_of_any_size(deliver, count):
    a, b = sharing(2, keys=())
    fields = {b"%d" % number: b"1" for number in range(count)}
    a.map(KEY).update(fields)
    a.expire(KEY, 10)
    collect_garbage(a, b)
    a.persist(KEY)
    a.map(KEY).increment(b"2", 100)
    b.map(KEY).update({b"0": b"changed", b"added": b"1"})
    b.map(KEY).increment(b"1", 5)
    b.map(KEY).increment(b"2", 10)
    at(20, a, b)
    b.map(KEY)[b"new"] = b"1"
    deliver(b, a)
    assert dict(a.map(KEY)) == fields | {b"0": b"changed", b"1": b"6", b"2": b"111", b"added": b"1", b"new": b"1"}


@pytest.mark.parametrize("deliver", [send_changes, resync])
@pytest.mark.parametrize("count", [3, 100])
def test_expired_increments_of_any_number_of_fields_are_removed(deliver, count):
    a, b = sharing(2, keys=())
    names = [b"%d" % number for number in range(count)]
    for name in (*names, b"extended"):
        a.map(KEY).increment(name, 1)
        native.field_expire_at(a, KEY, name, NOW_MS + 10_000)
    exchange(a, b)
    for name in (*names, b"extended"):
        a.map(KEY).increment(name, 10)
    native.field_expire_at(b, KEY, b"extended", NOW_MS + 1_000_000)
    at(20, a, b)
    for name in names:
        b.map(KEY).increment(name, 100)
    deliver(b, a)
    assert dict(a.map(KEY)) == dict.fromkeys(names, b"100") | {b"extended": b"11"}


def counting_fields(count):
    """Two stores that have both incremented the fields. Only the second one knows that they expire at second 10."""
    a, b = sharing(2, keys=())
    names = [b"%d" % number for number in range(count)]
    for name in names:
        a.map(KEY).increment(name, 10)
        b.map(KEY).increment(name, 1)
        native.field_expire_at(b, KEY, name, NOW_MS + 10_000)
    at(20, a, b)
    return a, b, names


@pytest.mark.parametrize("deliver", [send_changes, resync])
def test_increments_end_with_any_number_of_fields_whose_ttl_they_never_had(deliver):
    a, b, names = counting_fields(100)
    for name in names:
        b.map(KEY).increment(name, 100)
    b.map(KEY)[b"0"] = b"overwritten"
    deliver(b, a)
    assert dict(a.map(KEY)) == dict.fromkeys(names, b"100") | {b"0": b"overwritten"}
    assert a.verify().ok


def test_a_state_that_is_joined_in_steps_ends_fields_too(monkeypatch):
    use_small_parts(monkeypatch, 500)
    a, b, names = counting_fields(100)
    for name in names:
        b.map(KEY).increment(name, 100)
    join_in_steps(a)
    steps = 0
    for batch in b.resync_batches(a.applied):
        while (joining := a.apply_batch(batch)) is not None:
            steps += joining.step()
    assert (dict(a.map(KEY)), steps > 0) == (dict.fromkeys(names, b"100"), True)


@pytest.mark.parametrize("count", [3, 100])
def test_the_marks_of_ended_fields_are_collected(count):
    a, b, names = counting_fields(count)
    for name in names:
        b.map(KEY).increment(name, 100)
    del b[KEY]
    # The first round removes the TTL elements with which the counters began anew.
    for _ in range(2):
        collect_garbage(a, b)
    assert a.why(KEY)["context"] == b.why(KEY)["context"] == {}
    assert len(b.key_state(STATE)) < 100


@pytest.mark.parametrize("deliver", [send_changes, resync])
def test_an_extension_restores_the_other_replicas_field_ttls_in_a_large_hash(deliver):
    a, b = sharing(2, keys=())
    fields = {b"%d" % number: b"1" for number in range(300)}
    a.map(KEY).update(fields)
    a.expire(KEY, 10)
    collect_garbage(a, b)
    a.persist(KEY)
    b.map(KEY).update({b"lasting": b"1", b"fleeting": b"1"})
    native.field_expire_at(b, KEY, b"fleeting", NOW_MS + 100_000)
    at(20, a, b)
    b.map(KEY)[b"new"] = b"1"
    deliver(b, a)
    assert set(a.map(KEY)) - set(fields) == {b"lasting", b"fleeting", b"new"}
    at(200, a)
    assert set(a.map(KEY)) - set(fields) == {b"lasting", b"new"}


@pytest.mark.parametrize("deliver", [send_changes, resync])
def test_an_increment_of_an_overwritten_field_outlives_many_ends_of_others(deliver):
    a, b = sharing(2, keys=())
    ended = [b"%d" % number for number in range(20)]
    for name in (*ended, b"overwritten"):
        a.map(KEY).increment(name, 1)
        native.field_expire_at(a, KEY, name, NOW_MS + 10_000)
    exchange(a, b)
    a.map(KEY).increment(b"overwritten", 10)
    b.map(KEY)[b"overwritten"] = b"100"
    at(20, a, b)
    for name in ended:
        b.map(KEY).increment(name, 1)
    deliver(b, a)
    assert a.map(KEY)[b"overwritten"] == b"110"


def test_a_new_lifetime_keeps_its_ttl_through_two_deletes():
    a, b, c = sharing(3)
    a.set(KEY).remove(b"old")
    a.set(KEY).add(b"seen")
    a.expire(KEY, 100)
    send_changes(a, b)
    a.set(KEY).add(b"survives")
    for second, db in enumerate((b, c), 1):
        at(second, a, b, c)
        del db[KEY]
    exchange(a, b, c)
    assert (set(a.set(KEY)), a.ttl(KEY)) == ({b"survives"}, 98)


def test_a_repair_that_overtakes_a_ttl_is_corrected_from_a_state():
    a, b = sharing(2)
    a.set(KEY).add(b"survives")
    a.expire(KEY, 100)
    at(1, a, b)
    del b[KEY]
    (delete,) = b.changes(a.applied)
    b.set(KEY).add(b"new")
    b.expire(KEY, 1000)
    at(2, a, b)
    a.apply(delete)
    assert a.ttl(KEY) == 98
    send_changes(a, b)
    resync(b, a)
    assert a.ttl(KEY) == 999


@pytest.mark.parametrize("seed", range(5))
def test_states_with_records_join_in_any_order(seed):
    draw, stores = Random(seed), sharing(3)
    operations = [
        lambda db: db.set(KEY).add(b"%d" % draw.randrange(3)),
        lambda db: db.expire(KEY, draw.choice((3, 100))),
        lambda db: db.persist(KEY),
        lambda db: db.delete(KEY),
    ]
    for step in range(15):
        at(2 * step, *stores)
        draw.choices(operations, (4, 2, 1, 1))[0](draw.choice(stores))
    results = set()
    for order in permutations(stores):
        by_states, by_log = (open_store(9, now_ms=NOW_MS + 60_000) for _ in range(2))
        by_states.repair_queue.enabled = by_log.repair_queue.enabled = False  # or they add ticks
        for sender in (*order, order[0]):
            join_state(sender, by_states, KEY)
            send_changes(sender, by_log)
        results |= {by_states.key_state(STATE), by_log.key_state(STATE)}
    assert len(results) == 1


def test_a_stable_record_is_collected_with_the_content_that_it_kept():
    a, b = sharing(2, (b"expired secret",))
    at(20, a, b)
    b.set(KEY).add(b"new")
    assert b"expired secret" in b.key_state(STATE)
    collect_garbage(a, b)
    assert b"expired secret" not in a.key_state(STATE) + b.key_state(STATE)
    del b[KEY]
    collect_garbage(a, b)
    assert a.why(KEY)["context"] == b.why(KEY)["context"] == {}


def test_the_feed_and_a_backup_show_no_ended_content(tmp_path):
    (a,) = sharing(1)
    with open_database(tmp_path / "store", "os", background=False, now_ms=NOW_MS) as b:
        exchange(a, b)
        b.set(KEY).add(b"added")
        a.persist(KEY)
        at(20, a, b)
        feed = b.watch()
        b.set(KEY).add(b"new")
        assert [(each.op, each.elements) for each in feed.poll(0)] == [("set", {b"new": True})]
        b.backup(tmp_path / "backup")
    everwrite.restore(tmp_path / "backup", tmp_path / "restored")
    with open_database(tmp_path / "restored", background=False, now_ms=NOW_MS + 20_000) as restored:
        assert restored.verify().ok
        assert set(restored.set(KEY)) == {b"new"}
        resync(restored, a)
    assert set(a.set(KEY)) == {b"old", b"added", b"new"}


@pytest.mark.parametrize("is_emptied", [False, True])
def test_an_erasure_drops_the_content_of_earlier_lifetimes(is_emptied):
    _, b = sharing(2, (b"expired secret",))
    cuts = {OTHER_STORES: b.last_timestamp}
    at(20, b)
    b.set(KEY).add(b"new")
    if is_emptied:
        b.set(KEY).remove(b"new")
    assert not has_old_writes(b, KEY, {OTHER_STORES: 0})
    with b.batch():
        delete_if_old(b, KEY, cuts)
    assert b"expired secret" not in b.key_state(STATE)
    assert not has_old_writes(b, KEY, cuts)


def test_a_delete_drops_the_content_of_earlier_lifetimes():
    _, b = sharing(2, (b"expired secret",))
    at(20, b)
    b.set(KEY).add(b"new")
    del b[KEY]
    assert b"expired secret" not in b.key_state(STATE)


def test_a_record_does_not_grow_with_the_lifetimes():
    _, b = sharing(2)
    sizes = []
    for window in range(1, 50):
        at(20 * window, b)
        b.set(KEY).add(b"x")
        b.expire(KEY, 10)
        sizes.append(head_bytes(b))
    assert max(sizes[25:]) < max(sizes[:25]) + 50 < 1500


@pytest.mark.parametrize("finalized", [False, True])
def test_only_records_raise_the_manifest_version(tmp_path, finalized):
    with open_database(tmp_path, "os", background=False, now_ms=NOW_MS) as db:
        send_changes(sharing(1, keys=())[0], db)
        db.enable_lifetime_records(finalized)
        db.set(KEY).add(b"old")
        db.expire(KEY, 10)
        at(20, db)
        db.set(KEY).add(b"new")
        db.expire(KEY, 10)
        del db[KEY]
        db.compact_all(keep_log=True)
    path = tmp_path / "tables" / "manifest"
    assert manifest.decode(path.read_bytes(), str(path)).version == (5 if finalized else 3)


def test_a_store_that_has_only_received_a_record_is_closed_as_newer(tmp_path):
    _, sender = sharing(2)
    del sender[KEY]
    with open_database(tmp_path, "os", background=False, now_ms=NOW_MS) as db:
        resync(sender, db)
    path = tmp_path / "tables" / "manifest"
    assert manifest.decode(path.read_bytes(), str(path)).version == 5

"""A key's creation keeps its own TTL or none, and writes that miss its first TTL do not make it permanent."""

from itertools import permutations

import pytest

from everwrite.bindings import access
from everwrite.bindings.discarded import take_notes
from tests.engine.replica.ttl.test_expiry import TYPES, alone, every_path, every_type, replicas
from tests.engine.replica.ttl.test_lifetime_records import KEY, NOW_MS, STATE, at, resync, sharing
from tests.support.native import MemoryFiles
from tests.support.stores import collect_garbage, exchange, open_store, send_changes, stream_changes

REQUESTS = {
    "counter": lambda db: access.increment(db, KEY, 1),
    "sorted set": lambda db: db.sorted_set(KEY).increment(b"hits", 1),
    "hash": lambda db: db.map(KEY).increment(b"hits", 1),
}
every_request = pytest.mark.parametrize("request_", REQUESTS.values(), ids=REQUESTS)


@pytest.mark.sample(default=13)
@every_type
@every_path
@pytest.mark.parametrize("created_at", [1, 3])
def test_concurrent_creations_expire_separately(update, read, meet, created_at):
    a, b = sharing(2, keys=())
    at(created_at, b)
    update(b, 4)
    at(2, a)
    update(a, 1)
    a.expire(KEY, 10)
    at(5, a, b)
    meet(a, b)
    assert [(read(db), db.ttl(KEY)) for db in (a, b)] == [(alone(update, read, 1, 4), None)] * 2
    at(20, a, b)
    collect_garbage(a, b)
    collect_garbage(a, b)
    assert [(read(db), db.ttl(KEY)) for db in (a, b)] == [(alone(update, read, 4), None)] * 2
    assert a.verify().ok
    assert a.next_expiry_ms(0) is None


def test_a_new_hash_outlives_a_concurrent_string_with_a_ttl():
    a, b = sharing(2, keys=())
    a.put(KEY, b"not found", ttl=10)
    at(1, a, b)
    b.map(KEY)[b"name"] = b"Ada"
    at(20, a, b)
    exchange(a, b)
    assert [(dict(db.map(KEY)), db.ttl(KEY)) for db in (a, b)] == [({b"name": b"Ada"}, None)] * 2


def expiring_and_permanent():
    """The first two stores fill a hash, to which the second gives 10 s. The third one creates it without a TTL."""
    a, b, c = stores = sharing(3, keys=())
    a.map(KEY)[b"created"] = b"1"
    send_changes(a, b)
    b.map(KEY)[b"added"] = b"1"
    b.expire(KEY, 10)
    at(1, *stores)
    c.map(KEY)[b"permanent"] = b"1"
    return stores


def collected(*stores):
    """The fields that each store has after second 10."""
    at(20, *stores)
    for _ in range(2):
        collect_garbage(*stores)
    return {frozenset(db.map(KEY)) for db in stores}


def test_an_expiring_creation_ends_whichever_nodes_have_written_it():
    a, b, c = expiring_and_permanent()
    send_changes(b, a)
    a.map(KEY).increment(b"under the TTL", 1)
    assert collected(a, b, c) == {frozenset({b"permanent"})}


@pytest.mark.parametrize("is_stable", [False, True])
def test_writes_that_have_seen_the_permanent_creation_stay(is_stable):
    a, b, c = stores = expiring_and_permanent()
    (collect_garbage if is_stable else exchange)(*stores)
    for second, db in enumerate((a, b, c, a), 2):
        at(second, *stores)
        db.map(KEY)[b"%d" % second] = b"1"
    assert collected(*stores) == {frozenset({b"permanent", b"2", b"3", b"4", b"5"})}


def test_an_expiring_creation_is_removed_although_the_key_is_written_constantly():
    a, b, c = stores = expiring_and_permanent()
    at(20, *stores)
    for _ in range(2):
        exchange(*stores)
        for db in stores:
            db.report()
    exchange(*stores)
    b.map(KEY)[b"busy"] = b"1"
    b.collect([a.store_id, b.store_id, c.store_id])
    assert set(b.map(KEY)) == {b"permanent", b"busy"}


def test_persist_keeps_an_expiring_creation_that_has_met_a_permanent_one():
    a, _, _ = stores = expiring_and_permanent()
    exchange(*stores)
    assert a.persist(KEY)
    assert collected(*stores) == {frozenset({b"created", b"added", b"permanent"})}


EMPTYINGS = {
    "delete": lambda db: db.delete(KEY),
    "clear": lambda db: db.set(KEY).clear(),
    "remove": lambda db: (db.set(KEY).remove(b"x"), db.set(KEY).remove(b"y")),
    "remove both": lambda db: access.remove_elements(db, KEY, "set", [b"x", b"y"]),
}


@pytest.mark.parametrize("empty", EMPTYINGS.values(), ids=EMPTYINGS)
def test_an_emptied_creation_does_not_make_a_concurrent_one_permanent(empty):
    a, b = sharing(2, keys=())
    a.set(KEY).add(b"x", b"y")
    empty(a)
    at(1, a, b)
    b.set(KEY).add(b"expires")
    b.expire(KEY, 10)
    b.set(KEY).add(b"expires too")
    exchange(a, b)
    assert a.ttl(KEY) == b.ttl(KEY) == 10
    at(20, a, b)
    for _ in range(2):
        collect_garbage(a, b)
    assert a.kind(KEY) == b.kind(KEY) == "none"


def test_a_removal_that_names_a_member_twice_does_not_empty_the_creation():
    a, b = sharing(2, keys=())
    a.set(KEY).add(b"x", b"y")
    access.remove_elements(a, KEY, "set", [b"x", b"x"])
    b.set(KEY).add(b"expires")
    b.expire(KEY, 10)
    at(20, a, b)
    for _ in range(2):
        collect_garbage(a, b)
    assert set(a.set(KEY)) == set(b.set(KEY)) == {b"y"}


@pytest.mark.parametrize("kind", ["counter", "set", "map", "sorted set"])
@pytest.mark.parametrize("deliver", [send_changes, resync])
@pytest.mark.parametrize("deleter", [0, 1], ids=["by the creator", "by another store"])
def test_a_write_that_survives_the_delete_of_its_creation_outlives_a_namesake(kind, deliver, deleter):
    update, read = TYPES[kind]
    creator, other, expiring = stores = sharing(3, keys=())
    update(creator, 1)
    send_changes(creator, other)
    update(stores[1 - deleter], 4)
    stores[deleter].delete(KEY)
    update(expiring, 2)
    expiring.expire(KEY, 10)
    at(20, *stores)
    for sender, receiver in permutations(stores, 2):
        deliver(sender, receiver)
    for _ in range(2):
        collect_garbage(*stores)
    assert [(read(db), db.ttl(KEY)) for db in stores] == [(alone(update, read, 4), None)] * 3


@pytest.mark.parametrize("empty", EMPTYINGS.values(), ids=EMPTYINGS)
def test_a_write_stays_although_the_creator_has_emptied_the_key(empty):
    creator, writer, expiring = stores = sharing(3, keys=())
    creator.set(KEY).add(b"x", b"y")
    send_changes(creator, writer)
    writer.set(KEY).add(b"stays")
    empty(creator)
    expiring.set(KEY).add(b"expires")
    expiring.expire(KEY, 10)
    at(20, *stores)
    for _ in range(2):
        collect_garbage(*stores)
    assert [set(db.set(KEY)) for db in stores] == [{b"stays"}] * 3


@pytest.mark.sample(default=6)
@every_type
@every_path
def test_a_key_of_a_store_that_had_met_no_other_outlives_a_namesake(update, read, meet):
    files = MemoryFiles()
    a, b = open_store(1, now_ms=NOW_MS, files=files), open_store(2, now_ms=NOW_MS)
    update(a, 4)
    a.close()
    a = open_store(1, now_ms=NOW_MS + 1000, files=files)
    update(a, 8)
    at(2, a, b)
    update(b, 1)
    b.expire(KEY, 10)
    at(20, a, b)
    meet(a, b)
    for _ in range(2):
        collect_garbage(a, b)
    assert [(read(db), db.ttl(KEY)) for db in (a, b)] == [(alone(update, read, 4, 8), None)] * 2


def test_a_ttl_applies_to_the_writes_that_it_has_seen_before_their_creation_was_sent():
    creator, writer, expiring = stores = sharing(3, keys=())
    creator.set(KEY).add(b"created")
    stream_changes(creator, writer)
    writer.set(KEY).add(b"added")
    stream_changes(writer, expiring)
    assert expiring.expire(KEY, 10)
    writer.set(KEY).add(b"added later")
    exchange(*stores)
    assert [db.ttl(KEY) for db in stores] == [10] * 3


def test_a_late_write_stays_although_the_creation_has_become_stable_since_a_late_increment():
    a, b = sharing(2, keys=())
    a.map(KEY).increment(b"hits", 1)
    send_changes(a, b)
    b.expire(KEY, 10)
    at(20, a, b)
    created = {a.origin: a.last_timestamp}
    a.map(KEY).increment(b"hits", 1)
    a.raise_horizon(created)
    a.map(KEY)[b"new"] = b"1"
    exchange(a, b)
    assert a.map(KEY)[b"new"] == b.map(KEY)[b"new"] == b"1"


@every_request
def test_a_limiter_ends_although_its_creator_misses_the_ttl(request_):
    a, b = sharing(2, keys=())
    request_(a)
    send_changes(a, b)
    b.expire(KEY, 10)
    at(20, a, b)
    request_(a)
    exchange(a, b)
    assert a.kind(KEY) == b.kind(KEY) == "none"


def test_a_limiter_ends_although_one_store_has_not_collected_the_keys_earlier_type():
    a, b = sharing(2, keys=())
    a.set(KEY).add(b"member")
    a.delete(KEY)
    exchange(a, b)
    a.raise_horizon(a.applied)
    a.compact_all(keep_log=True)
    access.increment(a, KEY, 1)
    send_changes(a, b)
    b.expire(KEY, 10)
    at(20, a, b)
    access.increment(a, KEY, 1)
    exchange(a, b)
    assert a.kind(KEY) == b.kind(KEY) == "none"


@every_request
def test_a_creation_takes_20_bytes_until_it_is_collected(request_):
    db, without = replicas()
    without.enable_lifetime_records(False)
    for each in (db, without):
        request_(each)
    assert 0 < len(db.key_state(STATE)) - len(without.key_state(STATE)) <= 20
    for each in (db, without):
        collect_garbage(each)
    assert len(db.key_state(STATE)) == len(without.key_state(STATE))


@every_request
def test_a_limiter_ends_although_its_creator_had_met_no_other_store(request_):
    a, b = replicas()
    request_(a)
    send_changes(a, b)
    a.expire(KEY, 10)
    at(20, a, b)
    request_(b)
    exchange(a, b)
    assert a.kind(KEY) == b.kind(KEY) == "none"


@pytest.mark.parametrize("setter", [0, 1])
@pytest.mark.parametrize("counts_too", [False, True])
def test_other_writes_that_miss_the_first_ttl_stay(setter, counts_too):
    a, b = stores = sharing(2, keys=())
    a.map(KEY)[b"old"] = b"1"
    send_changes(a, b)
    stores[setter].expire(KEY, 10)
    at(20, a, b)
    stores[1 - setter].map(KEY)[b"new"] = b"1"
    if counts_too:
        stores[1 - setter].map(KEY).increment(b"new", 1)
    exchange(a, b)
    assert [(dict(db.map(KEY)), db.ttl(KEY)) for db in stores] == [({b"new": b"%d" % (1 + counts_too)}, None)] * 2


@every_request
@pytest.mark.parametrize("deliver", [send_changes, resync])
def test_increments_that_miss_the_first_ttl_end_with_it_and_are_journaled(request_, deliver):
    a, b = sharing(2, keys=(), note_conflicts=True)
    request_(a)
    deliver(a, b)
    a.expire(KEY, 10)
    at(20, a, b)
    request_(b)
    kind = b.kind(KEY)
    deliver(a, b)
    deliver(b, a)
    assert a.kind(KEY) == b.kind(KEY) == "none"
    (note,) = (each for each in take_notes(b)[0] if each.key == KEY)
    assert (note.rule, note.kind, note.loser[0], note.expiry_ms) == ("expiry", kind, b.origin, None)
    assert note.loser_value == b"2" if kind == "string" else note.content


@every_request
def test_a_limiter_ends_although_a_region_gets_its_writes_before_its_creation(request_):
    a, b, c = sharing(3, keys=())
    request_(a)
    a.expire(KEY, 10)
    stream_changes(a, b)
    at(1, a, b, c)
    request_(b)
    stream_changes(b, c)
    assert c.ttl(KEY) == 9
    request_(c)
    at(20, a, b, c)
    exchange(a, b, c)
    assert [db.kind(KEY) for db in (a, b, c)] == ["none"] * 3


@pytest.mark.parametrize("setter", [0, 1])
def test_a_limiter_that_begins_with_a_set_ends(setter):
    a, b = stores = sharing(2, keys=())
    a[KEY] = b"0"
    send_changes(a, b)
    stores[setter].expire(KEY, 10)
    at(20, a, b)
    access.increment(stores[1 - setter], KEY, 1)
    exchange(a, b)
    assert a.kind(KEY) == b.kind(KEY) == "none"


def test_increments_of_a_persisted_key_outlive_a_ttl_that_they_have_missed():
    a, b = sharing(2, keys=())
    access.increment(a, KEY, 1)
    a.expire(KEY, 100)
    a.persist(KEY)
    send_changes(a, b)
    a.expire(KEY, 10)
    at(20, a, b)
    access.increment(b, KEY, 100)
    exchange(a, b)
    assert [(db[KEY], db.ttl(KEY)) for db in (a, b)] == [(b"100", None)] * 2


def test_an_expired_creation_does_not_show_beside_what_follows_an_expired_set():
    a, b = sharing(2, keys=())
    a.put(KEY, b"1000", ttl=10)
    at(1, a, b)
    access.increment(b, KEY, 100)
    b.expire(KEY, 20)
    at(30, a, b)
    access.increment(a, KEY, 1)
    exchange(a, b)
    assert a[KEY] == b[KEY] == b"1"


def test_the_removal_of_an_expired_set_does_not_undo_a_persist():
    a, b, c = stores = sharing(3, keys=())
    a.put(KEY, b"1000", ttl=10)
    at(20, *stores)
    access.increment(b, KEY, 1)
    b.expire(KEY, 100)
    send_changes(b, c)
    c.persist(KEY)
    access.increment(b, KEY, 1)
    b.expire(KEY, 100)
    for _ in range(2):
        collect_garbage(*stores)
    assert [(db[KEY], db.ttl(KEY)) for db in stores] == [(b"2", None)] * 3


def test_a_write_outlives_a_ttl_that_a_new_key_got_later():
    a, b = sharing(2, keys=())
    a.set(KEY).add(b"old")
    send_changes(a, b)
    at(2, a, b)
    a.expire(KEY, 10)
    at(20, a, b)
    b.set(KEY).add(b"new")
    exchange(a, b)
    assert [(set(db.set(KEY)), db.ttl(KEY)) for db in (a, b)] == [({b"new"}, None)] * 2


def test_a_write_drops_the_record_of_a_stable_creation():
    a, b = sharing(2, keys=())
    a.set(KEY).add(b"member")
    exchange(a, b)
    a.raise_horizon(a.applied)
    size = len(a.key_state(STATE))
    a.set(KEY).add(b"member")
    assert len(a.key_state(STATE)) < size - 16


def test_a_permanent_counter_outlives_a_concurrent_set_and_what_follows_it():
    a, b = sharing(2, keys=())
    access.increment(a, KEY, 1)
    at(1, a, b)
    b.put(KEY, b"10", ttl=10)
    at(20, a, b)
    access.increment(b, KEY, 100)
    b.expire(KEY, 10)
    for _ in range(2):
        collect_garbage(a, b)
    assert [(db[KEY], db.ttl(KEY)) for db in (a, b)] == [(b"101", None)] * 2
    at(40, a, b)
    assert a[KEY] == b[KEY] == b"1"

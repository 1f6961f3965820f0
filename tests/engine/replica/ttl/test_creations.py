"""A key's creation keeps its own TTL or none, and writes that miss its first TTL do not make it permanent."""

import pytest

from everwrite.bindings import access
from everwrite.bindings.discarded import take_notes
from tests.engine.replica.ttl.test_expiry import alone, every_path, every_type
from tests.engine.replica.ttl.test_lifetime_records import KEY, STATE, at, resync, sharing
from tests.support.stores import collect_garbage, exchange, send_changes, stream_changes

REQUESTS = {
    "counter": lambda db: access.increment(db, KEY, 1),
    "set": lambda db: db.set(KEY).add(b"%d" % db.wall_ms()),
    "hash": lambda db: db.map(KEY).increment(b"hits", 1),
}
every_request = pytest.mark.parametrize("request_", REQUESTS.values(), ids=REQUESTS)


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


def test_a_deleted_creation_leaves_a_concurrent_one_its_ttl():
    a, b = sharing(2, keys=())
    a.set(KEY).add(b"deleted")
    del a[KEY]
    at(1, a, b)
    b.set(KEY).add(b"expires")
    b.expire(KEY, 10)
    exchange(a, b)
    assert a.ttl(KEY) == b.ttl(KEY) == 10


@every_request
@pytest.mark.parametrize("deliver", [send_changes, resync])
def test_writes_that_miss_the_first_ttl_end_with_it_and_are_journaled(request_, deliver):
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
    at(20, a, b, c)
    request_(c)
    exchange(a, b, c)
    assert [db.kind(KEY) for db in (a, b, c)] == ["none"] * 3


def test_a_limiter_that_begins_with_a_set_ends():
    a, b = sharing(2, keys=())
    a[KEY] = b"0"
    send_changes(a, b)
    a.expire(KEY, 10)
    at(20, a, b)
    access.increment(b, KEY, 1)
    exchange(a, b)
    assert a.kind(KEY) == b.kind(KEY) == "none"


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


def test_the_removal_of_an_expired_set_does_not_revive_an_older_creation():
    a, b = sharing(2, keys=())
    access.increment(a, KEY, 1)
    at(1, a, b)
    b.put(KEY, b"10", ttl=10)
    at(20, a, b)
    access.increment(b, KEY, 100)
    b.expire(KEY, 10)
    for _ in range(2):
        collect_garbage(a, b)
    assert [(db[KEY], db.ttl(KEY)) for db in (a, b)] == [(b"100", 10)] * 2

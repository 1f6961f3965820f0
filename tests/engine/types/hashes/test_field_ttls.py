"""TTLs of map fields: hiding, merging across replicas, and collection."""

import random

import pytest

import everwrite
from everwrite.api.database import open_database
from everwrite.bindings import access
from everwrite.tools.doctor import salvage
from tests.support import native
from tests.support.native import copy_key
from tests.support.sampling import seeds
from tests.support.stores import assert_join_laws, exchange, join_state, open_store, send_changes

KEY = b"k"
NOW_MS = 1_800_000_000_000


def expire(db, field, second):
    assert native.field_expire_at(db, KEY, field, second and NOW_MS + second * 1000)


def shown(db):
    """By field, its value and the second at which it expires; all ways to read the map must agree."""
    view = db.map(KEY)
    fields = dict(view.pairs())
    assert len(view) == len(fields)
    assert all(view.get(name) == fields.get(name) for name in (b"a", b"b", b"n"))
    assert db.kind(KEY) == ("map" if fields else "none")
    assert access.keys(db) == ([(KEY, "map")] if fields else [])
    deadlines = {name: native.field_deadline(db, KEY, name) for name in fields}
    return {name: (fields[name], (ms - NOW_MS) // 1000 if ms else None) for name, ms in deadlines.items()}


def at(second, *stores):
    for db in stores:
        db.set_time(NOW_MS + second * 1000)


def merged(a, b):
    everwrite.sync(a, b)
    assert a.digest() == b.digest()
    assert a.verify().ok
    assert b.verify().ok
    assert shown(a) == shown(b)
    return shown(a)


def collect(*stores):
    for _ in range(3):
        for db in stores:
            db.report()
        exchange(*stores)
        for db in stores:
            db.collect([each.store_id for each in stores])


@pytest.fixture
def pair():
    """Two replicas of a map with a text and a counter, which expire at second 10; it is second 5."""
    a, b = (open_store(number, now_ms=NOW_MS) for number in (1, 2))
    a.map(KEY)[b"a"] = b"x"
    a.map(KEY).increment(b"n", 1)
    expire(a, b"a", 10)
    expire(a, b"n", 10)
    everwrite.sync(a, b)
    at(5, a, b)
    return a, b


def test_expired_fields_are_hidden_and_the_key_goes_with_the_last(pair):
    a, _ = pair
    expire(a, b"n", 20)
    a.expire(KEY, 100)
    with a.snapshot() as snapshot:
        at(10, a)
        assert shown(a) == {b"n": (b"1", 20)}
        assert dict(snapshot.map(KEY)) == {b"a": b"x", b"n": b"1"}
    at(20, a)
    assert shown(a) == {}
    assert a.get(KEY) is None
    assert a.why(KEY)["rule"].startswith("expired")
    assert a.map(KEY).increment(b"n", 5) == 5
    assert (shown(a), a.ttl(KEY)) == ({b"n": (b"5", None)}, None)


def test_another_type_can_replace_a_map_whose_fields_have_expired(pair):
    a, b = pair
    at(10, a, b)
    a.set(KEY).add(b"member")
    everwrite.sync(a, b)
    assert set(b.set(KEY)) == {b"member"}
    assert b.next_expiry_ms(0) is None
    assert b.verify().ok


@pytest.mark.parametrize(("first", "second"), [(0, 1), (1, 0)])
def test_the_longest_of_concurrent_ttls_applies_to_the_value_that_it_saw(pair, first, second):
    older, newer = pair[first], pair[second]
    expire(older, b"n", 100)
    expire(older, b"a", 100)
    at(6, newer)
    expire(newer, b"n", 50)
    newer.map(KEY)[b"a"] = b"y"
    at(6, older)
    assert merged(*pair) == {b"a": (b"y", None), b"n": (b"1", 100)}
    at(200, *pair)
    collect(*pair)
    assert merged(*pair) == {b"a": (b"y", None)}


def test_a_ttl_neither_undoes_a_concurrent_write_nor_revives_a_deleted_field(pair):
    a, b = pair
    a.map(KEY)[b"a"] = b"y"
    del a.map(KEY)[b"n"]
    at(6, a, b)
    expire(b, b"a", 50)
    expire(b, b"n", 50)
    assert merged(a, b) == {b"a": (b"y", None)}
    a.map(KEY).increment(b"n", 7)
    assert merged(a, b)[b"n"] == (b"7", None)


def test_the_removal_of_a_ttl_beats_a_concurrent_one(pair):
    a, b = pair
    expire(a, b"a", 0)
    expire(a, b"n", 0)
    expire(b, b"n", 50)
    assert merged(a, b) == {b"a": (b"x", None), b"n": (b"1", None)}


def test_collection_waits_for_an_extension_made_elsewhere(pair):
    a, b = pair
    expire(b, b"a", 1000)
    at(100, a, b)
    a.collect([1, 2])
    a.map(KEY)[b"b"] = b"new"
    assert shown(a) == {b"b": (b"new", None)}
    assert merged(a, b) == {b"a": (b"x", 1000), b"b": (b"new", None)}


@pytest.mark.parametrize("delete", [lambda db: db.map(KEY).pop(b"n"), lambda db: db.delete(KEY)])
def test_increments_that_survive_a_delete_still_expire(pair, delete):
    a, b = pair
    delete(a)
    b.map(KEY).increment(b"n", 2)
    assert merged(a, b)[b"n"] == (b"2", 10)
    at(10, a, b)
    assert shown(a) == {}


def test_a_copy_drops_the_field_ttls_of_its_target(pair):
    a, b = pair
    a.map(b"source")[b"n"] = b"7"
    assert copy_key(a, b"source", KEY)
    a.delete(b"source")
    assert merged(a, b) == {b"n": (b"7", None)}
    a.map(KEY).pop(b"n")
    b.map(KEY).increment(b"n", 2)
    assert merged(a, b) == {b"n": (b"2", None)}


def test_increments_of_an_ended_lifetime_do_not_count_in_the_next(pair):
    a, b = pair
    b.map(KEY).increment(b"n", 2)
    at(11, a, b)
    assert a.map(KEY).increment(b"n", 40) == 40
    assert merged(a, b) == {b"n": (b"40", None)}


def test_fields_keep_their_ttls_when_an_extended_key_is_restored(pair):
    a, b = pair
    expire(a, b"a", 500)
    a.expire(KEY, 2)
    everwrite.sync(a, b)
    a.expire(KEY, 1000)
    at(8, a, b)
    b.map(KEY)[b"b"] = b"new"
    assert merged(a, b) == {b"a": (b"x", 500), b"n": (b"1", 10), b"b": (b"new", None)}


def test_expired_fields_leave_nothing_behind(pair):
    a, b = pair
    for number in range(2500):
        a.map(KEY)[b"%d" % number] = b"x"
        expire(a, b"%d" % number, 6 + number % 7)
    a.expire(KEY, 5)
    a.persist(KEY)
    at(100, a, b)
    collect(a, b)
    collect(a, b)
    for db in pair:
        assert (db.key_count(), db.next_expiry_ms(0)) == (0, None)
        assert db.digest() == open_store(9).digest()
        assert db.verify().ok


@pytest.mark.slow
def test_ttls_and_fractions_survive_restart_backup_and_salvage(tmp_path):
    far = 10**9
    with open_database(tmp_path / "store", "os") as db:
        native.increment_float(db, KEY, b"n", b"1.25")
        expire(db, b"n", far)
        db.compact()
        db.map(KEY)[b"a"] = b"x"
        expire(db, b"a", far + 1)
        db.backup(tmp_path / "backup")
    everwrite.restore(tmp_path / "backup", tmp_path / "restored")
    salvage(tmp_path / "store", tmp_path / "salvaged")
    for name in ("store", "restored", "salvaged"):
        with open_database(tmp_path / name, "os") as db:
            assert shown(db) == {b"a": (b"x", far + 1), b"n": (b"1.25", far)}
            assert db.verify().ok


def random_update(draw, db, now):
    """Make one update. Returns its effect on what `shown` returns: (field, value or increment, expiry second)."""
    field = draw.choice([b"a", b"b", b"n"])
    action = draw.choice(["set", "count", "count", "expire", "expire", "expire", "persist", "remove", "clear"])
    second = now + draw.randint(1, 6)
    if action == "set":
        db.map(KEY)[field] = b"100"
    elif action == "count":
        db.map(KEY).increment(field, 1)
    elif action in ("expire", "persist"):
        native.field_expire_at(db, KEY, field, NOW_MS + second * 1000 if action == "expire" else 0)
    elif action == "remove":
        db.map(KEY).pop(field, None)
    elif draw.random() < 0.3:
        db.delete(KEY)
    else:
        action = "nothing"
    return action, field, second


@pytest.mark.parametrize("seed", seeds(200, 3))
def test_one_store_behaves_like_a_dictionary(seed):
    draw = random.Random(seed)
    db = open_store(1, now_ms=NOW_MS)
    model = {}
    now = 0
    for step in range(300):
        now += draw.random() < 0.4
        at(now, db)
        model = {field: held for field, held in model.items() if held[1] is None or held[1] > now}
        action, field, second = random_update(draw, db, now)
        value, expiry = model.get(field, (b"0", None))
        if action == "set":
            model[field] = b"100", None
        elif action == "count":
            model[field] = b"%d" % (int(value) + 1), expiry
        elif action in ("expire", "persist") and field in model:
            model[field] = value, second if action == "expire" else None
        elif action == "remove":
            model.pop(field, None)
        elif action == "clear":
            model.clear()
        if draw.random() < 0.1:
            db.reap_expired()
        assert shown(db) == model, step
    assert db.verify().ok


@pytest.mark.sample(default=1)
@pytest.mark.parametrize("seed", seeds(300, 6))
def test_random_histories_converge_and_obey_the_join_laws(seed):
    draw = random.Random(seed)
    stores = [open_store(number, now_ms=NOW_MS) for number in (1, 2, 3)]
    now = 0
    for _ in range(120):
        now += draw.random() < 0.2
        at(now, *stores)
        one, other = draw.sample(stores, 2)
        action = draw.randrange(12)
        if action < 3:
            send_changes(other, one)
        elif action == 3:
            join_state(other, one, KEY)
        elif action == 4:
            one.report()
            one.collect([1, 2, 3])
            one.compact(keep_log=True)
        elif action == 5 and draw.random() < 0.3:
            one.expire(KEY, draw.randint(1, 6))
        else:
            random_update(draw, one, now)
        shown(one)
    assert_join_laws(stores, KEY, shown)
    collect(*stores)
    assert len({db.digest() for db in stores}) == 1
    assert shown(stores[0]) == shown(stores[1]) == shown(stores[2])
    assert all(db.verify().ok for db in stores)
    at(now + 100, *stores)
    collect(*stores)
    collect(*stores)
    assert all(db.next_expiry_ms(0) is None and db.verify().ok for db in stores)


def test_a_purge_removes_the_indexes(pair):
    a, _ = pair
    while a.purge(b"\x01", 0, 1000):
        pass
    assert (a.key_count(), a.next_expiry_ms(0)) == (0, None)
    assert a.verify().ok

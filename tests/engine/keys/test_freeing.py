"""A store that defers freeing behaves like one that does not, at every point of the freeing."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any, NamedTuple

import pytest

from everwrite.api.database import Database, open_database
from everwrite.bindings.freeing_steps import pending_frees
from everwrite.errors import NotAnIntegerError
from everwrite.replica.repair.leaf_scan import rebuild
from everwrite.types.streams import stream_access
from tests.support import native
from tests.support.native import MemoryFiles
from tests.support.sampling import seeds
from tests.support.stores import exchange, join_state, open_store, send_changes

SIZE = 1000


class Kind(NamedTuple):
    add: Callable[[Database, list[bytes]], object]
    read: Callable[[Any], list[bytes]]
    entries: int = SIZE
    floors: int = 0  # entries that outlast the freeing


def count_fields(db: Database, names: list[bytes]) -> None:
    db.map(b"k").set(dict.fromkeys(names, b"1"))
    for name in names[::10]:
        native.increment_float(db, b"k", name, b"0.5")


def count_scores(db: Database, names: list[bytes]) -> None:
    for name in names:
        db.sorted_set(b"k").increment(name)


def add_expiring(db: Database, names: list[bytes]) -> None:
    db.map(b"k").set(dict.fromkeys(names, b"1"))
    for name in names:
        native.field_expire_at(db, b"k", name, 5 * 10**12)


def add_entries(db: Database, names: list[bytes]) -> None:
    for name in names:
        native.stream_add(db, b"k", [b"field", name])


def read_entries(db: Database) -> list[bytes]:
    return [items[1] for _, items in stream_access.entries(db, b"k")] if db.kind(b"k") != "none" else []


KINDS = {
    "set": Kind(lambda db, names: db.set(b"k").add(*names), lambda db: list(db.set(b"k"))),
    "map": Kind(lambda db, names: db.map(b"k").set(dict.fromkeys(names, b"1")), lambda db: list(db.map(b"k"))),
    "sorted set": Kind(
        lambda db, names: db.sorted_set(b"k").update(dict.fromkeys(names, 1.0)),
        lambda db: list(db.sorted_set(b"k")),
        2 * SIZE,
    ),
    "sequence": Kind(lambda db, names: db.sequence(b"k").extend(names), lambda db: list(db.sequence(b"k"))),
    "counted map": Kind(count_fields, lambda db: list(db.map(b"k")), floors=SIZE // 10),
    "counted sorted set": Kind(count_scores, lambda db: list(db.sorted_set(b"k")), 2 * SIZE, floors=SIZE),
    "expiring map": Kind(add_expiring, lambda db: list(db.map(b"k")), 3 * SIZE),
    "stream": Kind(add_entries, read_entries, SIZE + 1),
}
NAMES = [b"%04d" % number for number in range(SIZE)]


def deferring(number: int, **options: Any) -> Database:
    db = open_store(number, **options)
    db.defer_freeing()
    return db


def assert_sound(db: Database) -> None:
    report = db.verify()
    assert report.ok, str(report)
    assert db.digest_leaves() == rebuild(db)


@pytest.fixture(params=KINDS)
def kind(request: pytest.FixtureRequest) -> Kind:
    return KINDS[request.param]


@pytest.fixture
def db(kind: Kind) -> Iterator[Database]:
    with deferring(1) as db:
        kind.add(db, NAMES)
        yield db


def test_a_delete_hides_the_entries_and_steps_free_them(db: Database, kind: Kind) -> None:
    del db[b"k"]
    assert (db.key_count(), kind.read(db)) == (0, [])
    for _ in range(kind.entries // 500):
        assert_sound(db)
        assert db.free_deleted(500) == 500
    assert db.free_deleted(500) == 1
    assert db.free_deleted(500) == 0
    assert db.verify().entries == 1 + kind.floors


def test_the_state_of_a_cleared_key_is_that_of_a_completed_clear(db: Database) -> None:
    with open_store(2) as eager, open_store(3) as empty:
        del db[b"k"]
        send_changes(db, eager)
        states = []
        for limit in (1, 700, 4 * SIZE):
            states.append(db.answer(empty.question([b"k"])))
            assert db.free_deleted(limit) > 0
        assert states == 3 * [db.answer(empty.question([b"k"]))] == 3 * [eager.answer(empty.question([b"k"]))]


def test_a_concurrent_increment_counts_from_the_delete() -> None:
    with deferring(1) as db, deferring(2) as writer:
        count_scores(writer, NAMES)
        send_changes(writer, db)
        del db[b"k"]
        assert db.free_deleted(1) == 1
        writer.sorted_set(b"k").increment(NAMES[500], 5)
        exchange(db, writer)
        for each in (db, writer):
            assert list(each.sorted_set(b"k").items()) == [(NAMES[500], 5)]
            assert_sound(each)


@pytest.mark.parametrize("arrives_as_state", [False, True])
def test_a_later_increment_is_reset_too(arrives_as_state: bool) -> None:
    with deferring(1) as db, deferring(2) as writer:
        KINDS["map"].add(db, NAMES)
        send_changes(db, writer)
        writer.map(b"k").increment(b"counter", 3)
        if arrives_as_state:
            join_state(writer, db, b"k")
        send_changes(writer, db)
        del db[b"k"]
        writer.map(b"k").increment(b"counter", 4)
        exchange(db, writer)
        assert dict(db.map(b"k")) == dict(writer.map(b"k")) == {b"counter": b"4"}


def test_deleted_collections_count_as_pending_until_they_are_freed() -> None:
    with deferring(1) as db:
        for key in b"a", b"b":
            db.set(key).add(*(b"%d" % number for number in range(1000)))
            del db[key]
        assert pending_frees(db) == 2
        db.free_deleted(1500)
        assert pending_frees(db) == 1
        db.free_deleted(1500)
        assert pending_frees(db) == 0


def test_a_map_without_increments_is_deleted_unread() -> None:
    with deferring(1) as db:
        KINDS["map"].add(db, NAMES)
        db.map(b"k").set({b"%05d" % number: bytes(100) for number in range(5 * SIZE)})
        db.compact()
        before = db.stats()
        del db[b"k"]
        assert sum(db.stats()[name] - before[name] for name in ("cache_hits", "cache_misses")) < 10


def test_the_index_of_ranks_is_freed_in_steps() -> None:
    with deferring(1) as db:
        KINDS["sorted set"].add(db, NAMES)
        assert db.sorted_set(b"k").rank(NAMES[500]) == 500
        entries = db.verify().entries
        del db[b"k"]
        assert db.free_deleted(2 * SIZE) == 2 * SIZE
        assert_sound(db)
        assert db.free_deleted() == entries - 2 * SIZE - 1 > 0
        assert db.verify().entries == 1


def test_a_field_does_not_inherit_a_cleared_ttl() -> None:
    with deferring(1) as db:
        add_expiring(db, NAMES)
        del db[b"k"]
        db.free_deleted(SIZE + 10)
        db.map(b"k").increment(NAMES[-1])
        assert db.free_deleted() == 0
        db.set_time(6 * 10**12)
        assert dict(db.map(b"k")) == {NAMES[-1]: b"1"}
        assert_sound(db)


def test_a_key_that_is_written_anew_has_only_its_new_elements(db: Database, kind: Kind) -> None:
    del db[b"k"]
    db.free_deleted(10)
    kind.add(db, [b"0500", b"new"])
    assert kind.read(db) == [b"0500", b"new"]
    assert db.free_deleted() == 0
    assert_sound(db)


def test_replicas_defer_too_and_a_concurrent_write_survives(db: Database, kind: Kind) -> None:
    with deferring(2) as follower, deferring(3) as writer:
        exchange(db, follower, writer)
        kind.add(writer, [b"concurrent"])
        del db[b"k"]
        send_changes(db, follower)
        assert follower.free_deleted(10) == 10
        exchange(db, follower, writer)
        for each in (db, follower, writer):
            assert kind.read(each) == [b"concurrent"]
            assert_sound(each)


def test_expiry_defers(db: Database, kind: Kind) -> None:
    db.expire(b"k", 10)
    db.set_time(db.wall_ms() + 20_000)
    db.reap_expired()
    assert (db.key_count(), db.free_deleted(4 * SIZE)) == (0, kind.entries)


def test_freeing_goes_on_after_a_restart(kind: Kind) -> None:
    files = MemoryFiles()
    with deferring(1, files=files) as db:
        kind.add(db, NAMES)
        del db[b"k"]
        db.free_deleted(300)
        db.compact()
    with open_database("/data", "os", background=False, files=files) as db:
        assert kind.read(db) == []
        assert db.free_deleted(3 * SIZE) == kind.entries - 300
        assert_sound(db)


@pytest.mark.sample(default=2)
@pytest.mark.parametrize("seed", seeds(40, 1))
def test_random_histories_match_stores_that_free_at_once(kind: Kind, seed: int) -> None:
    chance = random.Random(seed)
    lazy, eager = [deferring(1), deferring(2)], [open_store(1), open_store(2)]
    for step in range(24):
        at, action, names = chance.randrange(2), chance.randrange(8), chance.sample(NAMES, 3)
        for stores in (lazy, eager):
            for each in stores:
                each.set_time(4 * 10**12 + step)
            db, other = stores[at], stores[1 - at]
            if action < 2:
                kind.add(db, NAMES if action else names)
            elif action < 4 and db.kind(b"k") != "none":
                del db[b"k"]
            elif action == 4:
                send_changes(other, db)
            elif action == 5:
                db.join_states(other.answer(db.question([b"k"])))
            elif action == 6 and db.kind(b"k") == "map":
                with suppress(NotAnIntegerError):  # the field may hold a fraction
                    db.map(b"k").increment(names[0])
        lazy[at].free_deleted(chance.choice((1, 700, 5000)))
        assert [kind.read(each) for each in lazy] == [kind.read(each) for each in eager]
        if kind not in (KINDS["sequence"], KINDS["stream"]):
            assert [each.digest() for each in lazy] == [each.digest() for each in eager]
    exchange(*lazy)
    assert lazy[0].digest() == lazy[1].digest()
    for each in lazy:
        assert_sound(each)
    for each in (*lazy, *eager):
        each.close()

"""Reads cost what the live data costs, however many keys and elements were deleted before, and miss nothing."""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import NamedTuple

import pytest

from everwrite.api.database import Database
from everwrite.api.snapshot import Snapshot
from everwrite.bindings import access
from tests.support.native import MemoryFiles
from tests.support.sampling import FIRST_SEED, seeds, sized
from tests.support.stores import exchange, open_store

KEY = b"queue"
LIVE = 10
CYCLES = sized(3000, 100_000)
NOW_MS = 1_800_000_000_000
# Per cycle: a jump may have to be confirmed by a short run of steps.
VISITS_MAX = 40


class Queue(NamedTuple):
    add: Callable[[Database, bytes], object]
    remove: Callable[[Database, bytes], object]
    read: Callable[[Database | Snapshot], list[bytes]]


def store_of(db: Database | Snapshot) -> Database:
    return db._store if isinstance(db, Snapshot) else db


def all_keys(db: Database | Snapshot) -> list[bytes]:
    return [key for key, _ in access.keys(store_of(db), b"", 1 << 20)]


QUEUES = {
    "set": Queue(
        lambda db, name: db.set(KEY).add(name), lambda db, name: db.set(KEY).discard(name), lambda db: list(db.set(KEY))
    ),
    "map": Queue(
        lambda db, name: db.map(KEY).set({name: b"v"}),
        lambda db, name: db.map(KEY).pop(name),
        lambda db: list(db.map(KEY)),
    ),
    "map of counters": Queue(
        lambda db, name: db.map(KEY).increment(name),
        lambda db, name: db.map(KEY).pop(name),
        lambda db: list(db.map(KEY)),
    ),
    "sorted set": Queue(
        lambda db, name: db.sorted_set(KEY).increment(name),
        lambda db, name: db.sorted_set(KEY).discard(name),
        lambda db: list(reversed(db.sorted_set(KEY))),
    ),
    "sequence": Queue(
        lambda db, name: db.sequence(KEY).append(name),
        lambda db, _: db.sequence(KEY).popleft(),
        lambda db: list(db.sequence(KEY)),
    ),
    "registers": Queue(lambda db, name: db.put(name, b"v"), Database.delete, list),
    "registers in reverse": Queue(
        lambda db, name: db.put(name, b"v"), Database.delete, lambda db: [key for key, _ in db.scan(reverse=True)]
    ),
    "counters": Queue(lambda db, name: db.counter(name).increment(), Database.delete, all_keys),
    "emptied sets": Queue(lambda db, name: db.set(name).add(b"m"), lambda db, name: db.set(name).clear(), all_keys),
}


def visited(db: Database | Snapshot) -> int:
    return store_of(db).statistics()["dead_entries_visited"]


def names_in(order: str) -> Iterator[bytes]:
    rng = random.Random(FIRST_SEED + 1)
    for number in range(1 << 30):
        yield b"%09d" % number if order == "ascending" else rng.randbytes(8)


@pytest.mark.sample(default=3)
@pytest.mark.parametrize("order", ["ascending", "random"])
@pytest.mark.parametrize("kind", QUEUES)
def test_reads_do_not_visit_what_has_passed_through(kind: str, order: str) -> None:
    queue, files, names = QUEUES[kind], MemoryFiles(), names_in(order)
    live: deque[bytes] = deque()

    def cycle(db: Database, count: int) -> None:
        for _ in range(count):
            live.append(next(names))
            queue.add(db, live[-1])
            if len(live) > LIVE:
                queue.remove(db, live.popleft())

    def check(db: Database) -> None:
        for _ in range(3):
            assert sorted(queue.read(db)) == sorted(live)
        before = visited(db)
        for _ in range(100):
            cycle(db, 1)
            assert sorted(queue.read(db)) == sorted(live)
        assert visited(db) - before <= 100 * VISITS_MAX
        with db.snapshot() as snapshot:
            assert sorted(queue.read(snapshot)) == sorted(live)
            assert visited(snapshot) <= CYCLES // 10

    # Nothing is collected, as when a member is away.
    with open_store(1, files=files, memtable_bytes=128 << 10, pack_bytes=0) as db:
        cycle(db, CYCLES)
        check(db)
        assert visited(db) > 0
    with open_store(1, files=files) as db:
        check(db)


def test_deleting_a_churned_collection_visits_only_its_live_elements() -> None:
    with open_store(1) as db:
        members = db.set(KEY)
        members.add(*(b"%d" % number for number in range(CYCLES)))
        members.clear()
        for number in range(50):
            members.add(b"%d" % number)
            members.clear()
        assert visited(db) < CYCLES + 50 * VISITS_MAX


def test_expired_keys_are_skipped_only_while_they_are_expired() -> None:
    names = [b"%05d" % number for number in range(1000)]
    with open_store(1, now_ms=NOW_MS) as db:
        for name in names:
            db.put(name, b"v", ttl=10)
        db.set_time(NOW_MS + 20_000)
        assert list(db) == all_keys(db) == []
        assert visited(db) == len(names)
        db.set_time(NOW_MS + 5_000)
        assert list(db) == all_keys(db) == names


NAMES = [b"%03d" % number for number in range(300)]


def check_against_point_reads(db: Database | Snapshot, rng: random.Random) -> None:
    """Point reads never use dead ranges, so they are the oracle."""
    start = rng.choice(NAMES)
    strings = [b"k" + name for name in NAMES if b"k" + name in db]
    assert [key for key, _ in db.scan(prefix=b"k")] == strings
    assert [key for key, _ in db.scan(prefix=b"k", stop=b"k" + start, reverse=True)] == [
        key for key in reversed(strings) if key < b"k" + start
    ]
    assert [key for key in all_keys(db) if key.startswith(b"k")] == strings
    members, fields, scores, items = db.set(b"s"), db.map(b"m"), db.sorted_set(b"z"), db.sequence(b"l")
    assert list(members) == [name for name in NAMES if name in members]
    assert list(fields) == [name for name in NAMES if name in fields]
    ranked = sorted((name for name in NAMES if name in scores), key=scores.__getitem__)
    assert list(scores) == ranked == list(reversed(scores))[::-1]
    forwards = list(items)
    assert len(forwards) == len(items)
    assert forwards == list(reversed(items))[::-1]


def write_randomly(db: Database, rng: random.Random) -> None:
    first = rng.randrange(len(NAMES))
    names = NAMES[first : first + rng.choice((1, 2, 60))]
    kept = rng.sample(names, min(len(names), rng.choice((0, 0, 1, 2))))
    gone = [name for name in names if name not in kept]
    match rng.randrange(5):
        case 0:
            for name in names:
                db.put(b"k" + name, b"1", ttl=rng.choice((None, None, 1)))
            db.delete_many(b"k" + name for name in gone)
        case 1:
            db.set(b"s").add(*names)
            db.set(b"s").discard(*gone)
        case 2:
            for name in names:
                db.map(b"m").increment(name)
            for name in gone:
                del db.map(b"m")[name]
        case 3:
            db.sorted_set(b"z").update({name: float(int(name) % 7) for name in names})
            db.sorted_set(b"z").discard(*gone)
        case _:
            items = db.sequence(b"l")
            items.discard(*items.insert_all(rng.randint(0, len(items)), names)[len(kept) :])


def roll_back(db: Database, rng: random.Random) -> None:
    def fail() -> None:
        with db.batch() as batch:
            for name in rng.sample(NAMES, 100):
                batch.delete(b"k" + name)
                batch.set(b"s").discard(name)
            batch.delete(rng.choice((b"m", b"z", b"l")))
            batch[b"k" + rng.choice(NAMES)] = b"1"
            del batch[b"missing"]

    with pytest.raises(KeyError):
        fail()


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(200, 3))
def test_skipping_never_hides_a_live_entry(seed: int) -> None:
    rng = random.Random(seed)
    with ExitStack() as stack:
        stores = [stack.enter_context(open_store(n, now_ms=NOW_MS, memtable_bytes=64 << 10)) for n in (1, 2)]
        snapshots: deque[Snapshot] = deque()
        most = 0
        for step in range(300):
            for store in stores:
                store.set_time(NOW_MS + 100 * step)
            db = rng.choice(stores)
            chance = rng.random()
            if chance < 0.7:
                write_randomly(db, rng)
            elif chance < 0.8:
                exchange(*stores)
            elif chance < 0.87:
                roll_back(db, rng)
            elif chance < 0.91:
                snapshots.append(stack.enter_context(db.snapshot()))
            elif chance < 0.94:
                db.delete(rng.choice((b"s", b"m", b"z", b"l")))
            elif chance < 0.98:
                db.maintain()
            else:
                for store in stores:
                    store.report()
                exchange(*stores)
                db.collect([store.store_id for store in stores])
                db.compact(keep_log=True)
            if rng.random() < 0.6:
                check_against_point_reads(rng.choice([db, db, *list(snapshots)[-1:]]), rng)
            most = max(most, db.statistics()["dead_range_bytes"])
        assert most > 1000, "the reads recorded ranges"
        assert all(store.verify().ok for store in stores)

"""Streams as a CRDT: the laws of the join, delivery to groups across regions, and bounded metadata."""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import ExitStack
from itertools import permutations
from pathlib import Path

import msgpack
import pytest

import everwrite
from everwrite.api.database import Database, open_database
from everwrite.bindings import access
from everwrite.types.streams import stream_access
from everwrite.types.streams.stream_access import MIN_ID
from tests.reference.stream_groups import Consumer, Group, Pending, Stream
from tests.support import native
from tests.support.sampling import seeds, sized
from tests.support.stores import exchange, open_store

KEY = b"events"
NOW_MS = 1_800_000_000_000
Regions = list[Database]


@pytest.fixture
def regions() -> Iterator[Regions]:
    with ExitStack() as stack:
        stores = [stack.enter_context(open_store(number, now_ms=NOW_MS)) for number in (1, 2, 3)]
        for store, name in zip(stores, ("us", "eu", "ap"), strict=True):
            stream_access.set_region(store, name)
        yield stores


def entry_id(ms: int, seq: int = 0) -> bytes:
    return ms.to_bytes(8) + seq.to_bytes(8)


def add(store: Database, value: bytes = b"v", ms: int | None = None) -> bytes | None:
    return native.stream_add(store, KEY, [b"f", value], None if ms is None else entry_id(ms))


def values(store: Database) -> list[bytes]:
    return [items[1] for _, items in stream_access.entries(store, KEY)]


def group_of(store: Database) -> Group:
    """The group, created at the stream's start if there is none."""
    stream = Stream(store, KEY)
    if stream.group(b"g") is None:
        created = Group(stream, b"g")
        created.start_at(MIN_ID, 0)
        created.save()
    group = Stream(store, KEY).group(b"g")
    assert group is not None
    return group


def deliver(store: Database, count: int | None = None, consumer: bytes = b"c") -> list[bytes]:
    group = group_of(store)
    entries = group.read(count)
    for reference, _ in entries:
        group.set_pending(Pending(reference, consumer, store.wall_ms(), 1))
        group.set_consumer(consumer, Consumer(store.wall_ms(), store.wall_ms()))
    group.save()
    return [items[1] for _, items in entries]


def pending(store: Database) -> list[bytes]:
    group = group_of(store)
    return [(group.stream.items(each.reference) or [b"", b""])[1] for each in group.pending()]


def acknowledge(store: Database, chosen: slice = slice(None)) -> int:
    group = group_of(store)
    count = group.acknowledge([each.reference[:16] for each in group.pending()][chosen])
    group.save()
    return count


def claim(store: Database, consumer: bytes) -> None:
    group = group_of(store)
    for each in group.pending():
        group.set_pending(each._replace(consumer=consumer, deliveries=each.deliveries + 1))
    group.save()


def elements(store: Database) -> list[tuple[bytes, list[bytes]]]:
    return [(name, found) for name, found, _ in Stream(store, KEY).records(b"")]


def send(sender: Database, receiver: Database) -> None:
    for batch in sender.changes(receiver.applied):
        receiver.apply(batch)


def collect(stores: Regions) -> None:
    exchange(*stores)
    for store in stores:
        store.report()
    exchange(*stores)
    for store in stores:
        store.collect([each.store_id for each in stores])


def act(store: Database, draw: random.Random) -> None:
    stream = Stream(store, KEY)
    match draw.choices(range(11), (8, 3, 4, 3, 1, 1, 1, 1, 1, 1, 0.5))[0]:
        case 0:
            add(store, draw.randbytes(2))
        case 1:
            add(store, draw.randbytes(2), int.from_bytes(stream.summary.last[:8]) + 1)
        case 2:
            deliver(store, draw.randint(1, 3), draw.choice((b"a", b"b")))
        case 3:
            acknowledge(store, slice(draw.randrange(2), None, 2))
        case 4:
            claim(store, draw.choice((b"a", b"b")))
        case 5:
            native.stream_trim(store, KEY, draw.randrange(6))
        case 6:
            stream.delete([reference[:16] for reference, _ in stream.entries()][::3])
        case 7:
            group = group_of(store)
            group.move_to(draw.choice((MIN_ID, stream.summary.last)), None)
            group.save()
        case 8:
            group_of(store).destroy()
        case 9:
            native.stream_write(store, KEY, {}, last=stream.summary.last, added=stream.summary.length + 7)
        case _:
            if stream.exists:
                del store[KEY]


def diverge(stores: Regions, seed: int) -> None:
    draw = random.Random(seed)
    for step in range(90):
        store = draw.choice(stores)
        store.set_time(NOW_MS + step // 4)
        act(store, draw)
        if draw.random() < 0.25:
            send(*draw.sample(stores, 2))


def join_into(target: Database, *stores: Database) -> Database:
    for store in stores:
        target.join_states(store.answer(target.question([KEY])))
    return target


@pytest.mark.parametrize("seed", seeds(100, 4))
def test_the_join_is_commutative_associative_and_idempotent(regions: Regions, seed: int) -> None:
    diverge(regions, seed)
    a, b, c = regions
    with ExitStack() as stack:

        def joined(*stores: Database) -> Database:
            return join_into(stack.enter_context(open_store(9, now_ms=NOW_MS)), *stores)

        results = [joined(*order) for order in permutations(regions)]
        results += [joined(a, joined(b, c)), joined(joined(a, b), joined(a, c), joined(b, c))]
        assert elements(joined(a, joined(a))) == elements(a)
        exchange(*regions)
        for result in results:
            assert (elements(result), result.digest()) == (elements(a), a.digest())


@pytest.mark.parametrize("seed", seeds(100, 6))
def test_random_histories_converge_through_collection_and_compaction(regions: Regions, seed: int) -> None:
    for round_number in range(2):
        diverge(regions, 1000 * round_number + seed)
        collect(regions)
        regions[seed % 3].compact()
    for store in regions:
        stream = Stream(store, KEY)
        assert (elements(store), store.digest()) == (elements(regions[0]), regions[0].digest())
        assert stream.summary.length == len(stream.entries())
        assert stream.summary.length <= stream.summary.added < 1000
        assert stream.exists == bool(elements(store))
        assert store.verify().ok


def test_entries_added_stays_at_least_the_length_when_a_delete_meets_a_lowered_total(regions: Regions) -> None:
    a, b, c = regions
    for _ in range(10):
        add(a)
    native.stream_trim(a, KEY, 1)
    exchange(*regions)
    native.stream_write(b, KEY, {}, added=2)
    del a[KEY]
    add(c)
    add(c)
    exchange(*regions)
    assert [Stream(store, KEY).summary[:2] for store in regions] == [(2, 2)] * 3
    for store in regions:
        add(store)
    exchange(*regions)
    assert [Stream(store, KEY).summary[:2] for store in regions] == [(5, 5)] * 3


@pytest.mark.parametrize("seed", seeds(100, 6))
def test_a_group_delivers_every_entry_and_none_that_it_knows_to_be_acknowledged(regions: Regions, seed: int) -> None:
    draw = random.Random(seed)
    added, delivered = set[bytes](), set[bytes]()
    known: dict[int, set[bytes]] = {store.store_id: set() for store in regions}
    for step in range(120):
        store, other = draw.sample(regions, 2)
        store.set_time(NOW_MS + draw.randrange(50))
        match draw.randrange(6):
            case 0 | 1:
                added.add(b"%d" % step)
                add(store, b"%d" % step)
            case 2:
                new = deliver(store, draw.randint(1, 3))
                assert not known[store.store_id].intersection(new)
                delivered.update(new)
            case 3:
                known[store.store_id].update(pending(store)[::2])
                acknowledge(store, slice(0, None, 2))
            case 4:
                send(store, other)
                known[other.store_id] |= known[store.store_id]
            case _ if step % 4 == 0:
                collect(regions)
                known = {number: set[bytes]().union(*known.values()) for number in known}
            case _:
                claim(store, b"other")
        assert not known[store.store_id].intersection(pending(store))
    exchange(*regions)
    assert group_of(regions[0]).lag() == len(added - delivered)
    assert sorted(deliver(regions[0])) == sorted(added - delivered)
    assert set(pending(regions[0])) == added.difference(*known.values())


def test_generated_ids_differ_between_regions_within_a_millisecond(regions: Regions) -> None:
    ids = [add(store) for _ in range(50) for store in regions]
    exchange(*regions)
    ids += [add(store) for store in regions]
    assert len(set(ids)) == 153


def test_one_region_numbers_as_redis_does(regions: Regions) -> None:
    stream_access.set_region(regions[0], None)
    assert [add(regions[0]) for _ in range(3)] == [entry_id(NOW_MS, seq) for seq in range(3)]


def test_entries_with_the_same_explicit_id_are_both_kept_and_stay_together(regions: Regions) -> None:
    us, eu, _ = regions
    add(us, b"us", 5)
    add(eu, b"eu", 5)
    assert deliver(us) == [b"us"]
    acknowledge(us)
    exchange(*regions)
    assert sorted(values(us)) == [b"eu", b"us"]
    assert len(stream_access.entries(eu, KEY, count=1)) == 2
    assert deliver(eu) == [b"eu"]
    assert Stream(eu, KEY).delete([entry_id(5)]) == 2


def test_a_group_delivers_an_entry_that_arrives_below_its_last_delivered_id(regions: Regions) -> None:
    us, eu, _ = regions
    add(eu, b"early", 1)
    add(us, b"later", 9)
    assert deliver(us) == [b"later"]
    exchange(*regions)
    assert (group_of(us).last_id, group_of(us).lag()) == (entry_id(9), 1)
    assert deliver(us) == [b"early"]
    assert (deliver(us), group_of(us).lag(), group_of(us).entries_read) == ([], 0, 2)


def test_a_writer_that_returns_after_many_foreign_entries_is_found(regions: Regions) -> None:
    us, eu, _ = regions
    add(us, b"first", 1)
    send(us, eu)
    for ms in range(2, 1100):
        add(eu, b"other", ms)
    send(eu, us)
    add(us, b"back", 2000)
    assert deliver(us, 1099) == [b"first"] + [b"other"] * 1098
    assert deliver(us) == [b"back"]


def test_moving_a_group_wins_over_concurrent_reads_and_redelivers_acknowledged_entries(regions: Regions) -> None:
    us, eu, _ = regions
    add(us, b"one")
    add(us, b"two")
    deliver(us, 1)
    acknowledge(us)
    exchange(*regions)
    group = group_of(us)
    group.move_to(MIN_ID, 0)
    group.save()
    deliver(eu)
    exchange(*regions)
    assert deliver(eu) == pending(eu) == [b"one", b"two"]


def test_a_concurrent_entry_survives_a_delete_and_a_trim(regions: Regions) -> None:
    us, eu, ap = regions
    add(us, b"old")
    deliver(us)
    exchange(*regions)
    del us[KEY]
    native.stream_trim(ap, KEY, 0)
    add(eu, b"new")
    exchange(*regions)
    assert (values(us), Stream(us, KEY).summary.length, Stream(us, KEY).groups()) == ([b"new"], 1, [])


@pytest.mark.slow
def test_a_replica_applies_a_trim_of_several_changes_whole(regions: Regions) -> None:
    us, eu, _ = regions
    for _ in range(60_000):
        add(us)
    exchange(us, eu)
    native.stream_trim(us, KEY, 1)
    for batch in us.changes(eu.applied):
        eu.apply(batch)
        assert Stream(eu, KEY).summary.length == 1


def test_an_expired_stream_starts_anew(regions: Regions) -> None:
    us = regions[0]
    add(us, b"old", 9)
    deliver(us)
    us.expire(KEY, 1)
    us.set_time(NOW_MS + 2000)
    assert not Stream(us, KEY).exists
    add(us, b"new", 1)
    assert (values(us), Stream(us, KEY).summary.added, Stream(us, KEY).groups()) == ([b"new"], 1, [])
    assert access.deadline(us, KEY) is None


def test_group_metadata_is_collected(regions: Regions) -> None:
    for _ in range(3):
        for store in regions * 30:
            add(store)
            deliver(store)
            acknowledge(store)
        collect(regions)
    deliver(regions[0])
    group = group_of(regions[0])
    group.set_consumer(b"c", Consumer(0, 0))
    group.save()
    native.stream_trim(regions[0], KEY, 0)
    exchange(*regions)
    assert [name[0] for name, _ in elements(regions[1])] == [0, 2, 3]


def test_writers_without_entries_are_retired(regions: Regions) -> None:
    us = regions[0]
    for number in range(10, 50):
        with open_store(number, now_ms=NOW_MS) as visitor:
            add(join_into(visitor, us), b"%d" % number)
            join_into(us, visitor)
        assert deliver(us) == [b"%d" % number]
        acknowledge(us)
        native.stream_trim(us, KEY, 2)
    summary = Stream(us, KEY).summary
    assert (summary.added, summary.length) == (40, 2)
    assert len(summary.writers) <= 16
    assert len(msgpack.unpackb(native.stream_record(us, KEY, b"\2g")[0], strict_map_key=False)[4]) <= 16


def test_a_copy_has_the_entries_groups_and_concurrent_records(regions: Regions) -> None:
    diverge(regions, 1)
    for store in regions:
        add(store)
        deliver(store)
    exchange(*regions)
    us = regions[0]
    before = elements(us)
    assert native.copy_key(us, KEY, b"copy")
    del us[KEY]
    assert native.copy_key(us, b"copy", KEY)
    assert elements(us) == before
    assert not native.copy_key(us, b"missing", b"target")
    assert us.verify().ok


def test_a_stream_survives_a_restart_a_backup_and_a_resync(tmp_path: Path) -> None:
    with open_database(tmp_path / "data", "os") as store:
        for value in (b"one", b"two", b"three"):
            add(store, value)
        deliver(store, 2)
        before = elements(store)
        store.backup(tmp_path / "backup")
    everwrite.restore(tmp_path / "backup", tmp_path / "restored")
    for name in ("data", "restored"):
        with open_database(tmp_path / name, "os") as store, open_store(7) as new:
            everwrite.sync(store, new)
            assert elements(store) == elements(new) == before
            assert (store.kind(KEY), store.why(KEY)["type"], store.verify().ok) == ("stream", "stream", True)
            assert deliver(new) == [b"three"]


@pytest.mark.slow
def test_a_capped_stream_and_its_group_do_not_slow_down_with_churn(db: Database) -> None:
    def visits(cycles: int) -> int:
        before = db.stats()["dead_entries_visited"]
        for _ in range(cycles):
            add(db)
            native.stream_trim(db, KEY, 10)
            assert len(deliver(db)) == acknowledge(db) == 1
        return int(db.stats()["dead_entries_visited"] - before)

    visits(sized(1500, 50_000))
    assert visits(200) <= 200 * 80

"""Replaying a copy of a store's log to a point in time."""

import random
import struct
from contextlib import ExitStack, closing, suppress
from types import SimpleNamespace

import pytest

from everwrite.api.database import open_database
from everwrite.bindings import access
from everwrite.crdt.batch import CHANGES, decode_batch, encode_batch
from everwrite.crdt.partitions import PartitionSet
from everwrite.crdt.parts import as_body
from everwrite.errors import CorruptionError, NotAnIntegerError, WrongTypeError
from everwrite.integrity.log_archive import Replay, read_frames
from everwrite.replica.receiving.fused_groups import fuse_groups
from everwrite.replica.receiving.whole_writes import edits_as_writes
from everwrite.replica.store import take_timestamp
from tests.simulation.scenarios.transactions import run_pipeline
from tests.support import native
from tests.support.compiled import patch_compiled
from tests.support.native import MemoryFiles
from tests.support.sampling import seeds
from tests.support.stores import join_state, send_changes

START_MS = 1_800_000_000_000
KEYS = [b"k%d" % number for number in range(4)]
EVERYTHING = PartitionSet(b"\xff\xff", 4)


@pytest.fixture
def new_store():
    with ExitStack() as opened:
        yield lambda: opened.enter_context(
            open_database(
                "store", "os", files=MemoryFiles(), background=False, now_ms=START_MS, max_clock_drift_ms=10**6,
                segment_bytes=4096,
            )
        )  # fmt: skip


def log_end(store):
    store.durable_vector_now()
    return store.stats()["log_durable"]


def pieces(store, start=0, size=300):
    gap, end = b"", log_end(store)
    while start < end:
        frames, start, gap, resynced, unfilled = read_frames(store, start, end, size, gap)
        yield frames, resynced, unfilled


def replayed(source, into, cut_ms, snapshot_end=0, partitions=EVERYTHING):
    replay = Replay(into, partitions, 0, snapshot_end, log_end(source), cut_ms)
    for frames, _, _ in pieces(source):
        replay.feed(frames)
        replay.feed(frames)  # stored ranges may overlap
    replay.finish()
    return into


def shown(store):
    return {
        key: store[key] if kind == "string" else native.held_content(store, key, kind)
        for key, kind in access.keys(store)
    }


def write(store, rng):
    key, member = rng.choice(KEYS), b"m%d" % rng.randrange(3)
    with suppress(WrongTypeError, NotAnIntegerError):
        rng.choice(
            [
                lambda: store.counter(key).increment(rng.randrange(1, 100)),
                lambda: store.counter(key).increment(rng.randrange(1, 100)),
                lambda: store.put(key, b"%d" % rng.randrange(100)),
                lambda: store.set(b"s" + key).add(member),
                lambda: store.set(b"s" + key).discard(member),
                lambda: store.map(b"h" + key).increment(member, 3),
                lambda: store.sequence(b"l" + key).append(member),
                lambda: access.delete(store, rng.choice([b"", b"s", b"h", b"l"]) + key),
            ]
        )()


@pytest.mark.parametrize("seed", seeds(300, 4))
def test_every_cut_shows_the_updates_of_all_stores_up_to_it(new_store, seed):
    """The source gets changes late, and by read repair it gets states that run ahead of them."""
    rng = random.Random(seed)
    stores = source, *_ = [new_store() for _ in range(3)]
    oracle, expected = new_store(), {}
    snapshot_ms, snapshot_end = START_MS + rng.randrange(1, 10), 0
    for now_ms in range(START_MS + 1, START_MS + 25):
        for store in stores:
            store.set_time(now_ms)
        for _ in range(8):
            one, other = rng.sample(stores, 2)
            write(one, rng)
            if rng.random() < 0.1:
                send_changes(one, other)
            if rng.random() < 0.4:
                key = rng.choice([b"", b"s", b"h", b"l"]) + rng.choice(KEYS)
                join_state(one, other, key)
            if rng.random() < 0.1:
                one.report()
                one.collect([each.store_id for each in stores])
        if now_ms == snapshot_ms:
            snapshot_end = log_end(source)
        for store in stores:
            send_changes(store, oracle)
        expected[now_ms] = shown(oracle)
    for store in stores[1:]:
        send_changes(store, source)
    assert not any(resynced for _, resynced, _ in pieces(source))
    for cut_ms in rng.sample(range(snapshot_ms, START_MS + 25), 6):
        assert shown(replayed(source, new_store(), cut_ms, snapshot_end)) == expected[cut_ms], cut_ms


def test_a_group_is_cut_as_a_whole(new_store):
    source = new_store()
    source[b"before"] = b"1"
    # The logical part of the clock overflows into the next millisecond within the batch.
    while take_timestamp(source) & 0xFFFF < 0xFFFD:
        pass
    with source.batch() as batch:
        for key in KEYS:
            batch.put(key, b"")
    assert source.last_timestamp >> 16 == START_MS + 1
    assert shown(replayed(source, new_store(), START_MS)) == {b"before": b"1"}


def test_other_partitions_are_left_out(new_store):
    source = new_store()
    source.put_many({b"%d" % number: b"" for number in range(50)})
    wanted = {key for key in source if source.placement.partition_of(key, 4) < 8}
    assert 0 < len(wanted) < 50
    assert set(replayed(source, new_store(), START_MS, partitions=PartitionSet(b"\xff\0", 4))) == wanted


def test_a_resync_and_unfilled_partitions_are_reported_but_skipped_changes_are_not(new_store):
    sender, receiver = new_store(), new_store()
    for number in range(20):
        sender[b"%d" % number] = b""
    stream = sender.open_stream({}, [sender.store_id], b"\1\0", 4)
    receiver.apply(stream.next_batch())
    assert [each[1:] for each in pieces(receiver, size=1) if any(each[1:])] == []
    receiver.mark_unfilled(b"\0\x80", 4)
    assert set().union(*(unfilled for _, _, unfilled in pieces(receiver))) == set(range(15 * 1024, 16 * 1024))
    sender[b"late"] = b""
    for batch in sender.resync_batches(receiver.applied):
        receiver.apply(batch)
    assert any(resynced for _, resynced, _ in pieces(receiver))


def test_undecodable_frames_are_an_error(new_store):
    source = new_store()
    source[b"key"] = b"value"
    [(frames, _, _)] = pieces(source)
    for damaged in (frames[:-1], frames[:9] + b"\0" + frames[10:], frames[:11] + b"\2" + frames[12:]):
        with pytest.raises(CorruptionError):
            Replay(new_store(), EVERYTHING, 0, 0, 1 << 40, START_MS).feed(damaged)


def slow_transaction(author, start_ms, value):
    """A batch with one group, whose two writes are a millisecond apart."""
    after, group = author.last_timestamp, b""
    for now_ms, key in enumerate(KEYS[:2], start_ms):
        author.set_time(now_ms)
        before = author.applied
        author.put(key, value)
        group += decode_batch(*author.changes(before)).body[1:]  # without its length
    return decode_batch(encode_batch(CHANGES, [(author.origin, after, author.last_timestamp)], 2, as_body([group])))


def test_a_fused_group_is_cut_between_the_groups_that_it_was_made_of(new_store):
    author, source = new_store(), new_store()
    batches = [slow_transaction(author, START_MS + 10 * number, b"%d" % number) for number in range(1, 4)]
    fused = fuse_groups(batches, author.origin, 0, author.last_timestamp)
    assert source.apply_batch(fused) is None
    assert source.digest() == author.digest()
    assert source.transaction_positions([source.key_state(b"\2k0")])[author.origin] >> 16 == START_MS + 30
    for cut_ms, value in ((11, b"1"), (20, b"1"), (21, b"2"), (31, b"3")):
        assert shown(replayed(source, new_store(), START_MS + cut_ms)) == dict.fromkeys(KEYS[:2], value)


@pytest.mark.parametrize("half", [b"\1", b"\2"])
def test_a_fused_group_is_also_cut_by_a_store_that_holds_some_of_its_keys(new_store, half):
    author, source, keys = new_store(), new_store(), [b"key %d" % number for number in range(8)]
    for number in (1, 2, 3):
        author.set_time(START_MS + 10 * number)
        with author.batch() as batch:
            for key in keys:
                batch.put(key, b"%d" % number)
    fused = fuse_groups([*map(decode_batch, author.changes({}))], author.origin, 0, author.last_timestamp)
    assert source.apply_batch(author.select_changes(fused, half, 1)[0]) is None
    assert 0 < len(source) < len(keys)
    assert dict(replayed(source, new_store(), START_MS + 25)) == dict.fromkeys(source, b"2")


def test_a_fused_group_is_cut_after_a_void_write(new_store):
    author, source = new_store(), new_store()
    first = slow_transaction(author, START_MS + 10, b"1")
    after = author.last_timestamp
    header = struct.pack("<BQQQ", 0, author.origin, after + 1, 0) + as_body([b"\2void"])
    void = decode_batch(encode_batch(CHANGES, [(author.origin, after, after + 1)], 1, as_body([as_body([header])])))
    last = slow_transaction(author, START_MS + 20, b"2")
    assert source.apply_batch(fuse_groups([first, void, last], author.origin, 0, author.last_timestamp)) is None
    assert shown(replayed(source, new_store(), START_MS + 15)) == dict.fromkeys(KEYS[:2], b"1")


@pytest.mark.parametrize(("room", "appended"), [(1 << 20, [b"1", b"12", b"123"]), (3000, [b"1", b"1", b"123"])])
def test_edits_that_become_writes_are_cut_too_up_to_a_size(new_store, monkeypatch, room, appended):
    patch_compiled(monkeypatch, "everwrite.replica.receiving.whole_writes.INTERMEDIATE_BYTES_MAX", room)
    author, source, base = new_store(), new_store(), b"." * 2000
    author.put(b"k", base)
    node = SimpleNamespace(store=SimpleNamespace(database=author, commit=author.commit))
    for number in (1, 2, 3):
        author.set_time(START_MS + 10 * number)
        run_pipeline(node, [("APPEND", "k", number)])
    with closing(author.open_stream({}, {author.store_id})) as stream:
        fused = decode_batch(fuse_groups([decode_batch(stream.next_batch())], author.origin, 0, author.last_timestamp))
    group = edits_as_writes(fused.body[2:], {}, {b"\2k": (None, None)})  # without its length
    assert source.apply_batch(encode_batch(CHANGES, fused.spans, fused.count, as_body([group]))) is None
    assert [replayed(source, new_store(), START_MS + cut_ms)[b"k"][2000:] for cut_ms in (15, 25, 35)] == appended

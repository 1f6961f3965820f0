"""What lets a server stream cheaply: uncompressed small batches, idle streams, and sending ahead of the fsync."""

from __future__ import annotations

import random
from contextlib import ExitStack
from itertools import islice
from pathlib import Path

import msgpack
import pytest
import zstandard

from everwrite.api.database import Database
from everwrite.crdt.batch import CHANGES, decode_batch, encode_batch
from everwrite.errors import LogCutError
from tests.support import native


@pytest.mark.parametrize("size", [0, 1, 255, 256, 70_000, 128 << 10, (128 << 10) + 1])
def test_an_uncompressed_body_is_a_zstd_frame_as_any_release_reads_it(size: int) -> None:
    body = b"x" * size
    batch = encode_batch(CHANGES, [(1, 2, 3)], 1, body, compress=False)
    frame = msgpack.unpackb(batch[:-4])[5]
    assert zstandard.get_frame_parameters(frame).content_size == size
    assert zstandard.ZstdDecompressor().decompress(frame, max_output_size=size) == body == decode_batch(batch).body
    assert (len(frame) == size + 12) == (size <= 128 << 10)


def test_only_a_batch_below_raw_bytes_is_not_compressed(tmp_path: Path) -> None:
    with Database(tmp_path, "os") as store:
        stream = store.open_stream({})
        for size, raw in ((500, True), (2000, False)):
            store[b"key"] = b"x" * size
            batch = stream.next_batch(raw_bytes=1000)
            assert batch is not None
            assert (b"x" * size in batch) == raw


@pytest.mark.parametrize("gaps", [False, True])
def test_a_stream_is_idle_while_it_can_skip_or_postpone_the_log_of_other_stores(tmp_path: Path, gaps: bool) -> None:
    with Database(tmp_path / "own", "os") as store, Database(tmp_path / "other", "os") as other:
        own, both = (store.open_stream({}, ids) for ids in ([store.store_id], [store.store_id, other.store_id]))

        def receive(size: int) -> None:
            other[b"theirs"] = b"x" * size
            for batch in other.changes(store.applied):
                store.apply(batch)

        if gaps:
            store.note_gap({other.origin + (1 << 16): 1})
        receive(10)
        assert (own.idle(), own.caught_up(), both.idle()) == (True, not gaps, False)
        store[b"ours"] = b""
        assert not own.idle()
        assert own.next_batch() is not None
        receive(10)
        assert own.idle()
        receive(300_000)
        # A log with gaps has to be read, since one of them may concern the receiver.
        assert own.idle() == own.caught_up() == (not gaps)
        assert (own.next_batch(), own.idle()) == (None, True)
        store[b"last"] = b"value"
        assert decode_batch(own.next_batch()).count == 1


@pytest.mark.parametrize("partitions", [None, b"\x01"], ids=["all", "selected"])
def test_a_stream_does_not_read_the_batch_of_a_store_that_it_does_not_want(tmp_path: Path, partitions) -> None:
    with Database(tmp_path / "own", "always") as store, Database(tmp_path / "other", "os") as other:
        own, theirs = (store.open_stream({}, [each.store_id]) for each in (store, other))
        store[b"before"] = b""
        assert decode_batch(own.next_batch()).count == 1
        for number in range(100):
            other[b"%d" % number] = b""
        store.apply_batch(other.open_stream({}, [other.store_id], partitions, 3 if partitions else 0).next_batch(1000))
        assert own.next_batch() is None
        store[b"after"] = b""
        assert decode_batch(own.next_batch(log_bytes=1)).count == 1
        if partitions:
            with pytest.raises(LogCutError):
                theirs.next_batch()
        else:
            assert decode_batch(theirs.next_batch(1000)).count == 100


@pytest.mark.parametrize("seed", range(4))
def test_streams_that_pass_over_other_stores_ranges_lose_nothing(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    with ExitStack() as stack:
        store, *others = writers = [
            stack.enter_context(Database(tmp_path / name, "os", segment_bytes=1 << 16)) for name in "abc"
        ]
        copies = [stack.enter_context(Database(tmp_path / name, "os")) for name in "xyz"]
        streams = [store.open_stream({}, [writer.store_id]) for writer in writers]

        sources = {writer.store_id: writer.open_stream({}, [writer.store_id]) for writer in others}

        def ship(number: int, batches: int) -> None:
            for batch in islice(iter(lambda: streams[number].next_batch(rng.choice([1, 3, 100])), None), batches):
                copies[number].apply(batch)

        for step in range(400):
            writer = rng.choice(writers)
            for number in range(rng.randrange(1, 4)):
                writer[b"%d %d" % (step, number)] = bytes(rng.randrange(1000))
            if writer is not store:
                store.apply(sources[writer.store_id].next_batch())
            # The last stream falls behind all ranges that are remembered.
            ship(rng.randrange(2), rng.randrange(4))
        for number, writer in enumerate(writers):
            ship(number, 10_000)
            assert streams[number].caught_up()
            assert set(copies[number]) == (set(writer) if number else set(store).difference(*others))


def test_a_stream_reuses_the_large_batches_of_the_stream_ahead(tmp_path: Path) -> None:
    with Database(tmp_path, "os") as store:
        ahead, behind, unrelated = (store.open_stream({}, ids) for ids in ([store.store_id], [store.store_id, 7], [7]))
        made = []
        for size in (10, 10, 2000, 2000, 10):
            store[b"key"] = bytes(size)
            made.append(ahead.next_batch(raw_bytes=1000))
        batches = list(iter(lambda: behind.next_batch(raw_bytes=1000), None))
        assert [decode_batch(batch).count for batch in batches] == [2, 1, 1, 1]
        assert batches[1] is made[2]
        assert batches[2] is made[3]
        assert (behind.sent, behind.changes, behind.body_bytes) == (ahead.sent, 5, ahead.body_bytes)
        while not unrelated.caught_up():
            assert unrelated.next_batch(raw_bytes=1000) is None


@pytest.mark.parametrize("seed", range(4))
def test_streams_that_reuse_batches_hand_out_exactly_what_they_want(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    with ExitStack() as stack:
        store, other, *copies = (
            stack.enter_context(Database(tmp_path / name, "os", segment_bytes=1 << 16)) for name in "abxyz"
        )
        wanted = [[store.store_id], [store.store_id], [store.store_id, other.store_id]]
        streams = [store.open_stream({}, ids) for ids in wanted]
        source = other.open_stream({}, [other.store_id])

        def ship(number: int) -> None:
            if (batch := streams[number].next_batch(rng.choice([2, 100, 100]), raw_bytes=500)) is not None:
                copies[number].apply(batch)

        for step in range(400):
            writer = rng.choice([store, store, store, other])
            writer[b"%d" % step] = bytes(rng.randrange(1000))
            if writer is other:
                store.apply(source.next_batch())
            ship(rng.choice([0, 0, 0, 1, 2]))
        for number, stream in enumerate(streams):
            while not stream.caught_up():
                ship(number)
        assert set(copies[0]) == set(copies[1]) == set(store) - set(other)
        assert copies[2].digest() == store.digest()


def test_only_an_eager_stream_hands_out_what_is_not_durable(tmp_path: Path) -> None:
    with Database(tmp_path, "always") as store:
        patient, eager = store.open_stream({}), store.open_stream({})
        eager.set_eager(True)
        syncs = store.statistics()["syncs"]
        store.system_set(b"name", b"value", wait=False)
        batch = eager.next_batch()
        assert batch is not None
        assert (patient.next_batch(), store.statistics()["syncs"]) == (None, syncs)
        store.commit()
        assert patient.next_batch() == batch


def test_reaping_can_leave_the_fsync_to_the_next_commit(tmp_path: Path) -> None:
    with Database(tmp_path, "always", now_ms=1_700_000_000_000, background=False) as store:
        native.put(store, b"key", b"value", 1_700_000_000_001)
        store.set_time(1_700_000_001_000)
        syncs = store.statistics()["syncs"]
        assert store.reap_expired(commit=False) == 1
        assert store.statistics()["syncs"] == syncs
        store.commit()
        assert store.statistics()["syncs"] == syncs + 1

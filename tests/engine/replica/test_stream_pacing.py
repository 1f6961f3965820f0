"""What lets a server stream cheaply: uncompressed small batches, idle streams, and sending ahead of the fsync."""

from __future__ import annotations

from pathlib import Path

import msgpack
import pytest
import zstandard

from everwrite import Database
from everwrite.bindings import access
from everwrite.crdt.batch import CHANGES, decode_batch, encode_batch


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
        access.put(store, b"key", b"value", 1_700_000_000_001)
        store.set_time(1_700_000_001_000)
        syncs = store.statistics()["syncs"]
        assert store.reap_expired(commit=False) == 1
        assert store.statistics()["syncs"] == syncs
        store.commit()
        assert store.statistics()["syncs"] == syncs + 1

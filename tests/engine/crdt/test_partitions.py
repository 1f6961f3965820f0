"""Partitions in the engine: which one a key is in, and streams of some of them."""

from __future__ import annotations

from pathlib import Path

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from everwrite.api.database import open_database
from everwrite.crdt.batch import CHANGES, SELECTED, decode_batch, encode_batch
from everwrite.crdt.digest import partition_of
from everwrite.crdt.partitions import PartitionSet
from everwrite.errors import LogCutError, ProtocolError
from tests.reference.digest import hash64

BITS = 4


def bitmap_of(partitions: set[int], bits: int = BITS) -> bytes:
    return sum(1 << p for p in partitions).to_bytes(((1 << bits) + 7) // 8, "little")


def keys_in(partitions: set[int], count: int, bits: int = BITS) -> list[bytes]:
    found: list[bytes] = []
    number = 0
    while len(found) < count:
        key = b"k%d" % number
        if partition_of(key, bits) in partitions:
            found.append(key)
        number += 1
    return found


@given(st.binary(max_size=70), st.integers(0, 14))
@example(b"", 14)
def test_a_partition_is_the_upper_bits_of_the_keys_hash(key: bytes, bits: int) -> None:
    assert partition_of(key, bits) == hash64(b"\x02" + key, 0) >> 64 - bits


@pytest.mark.parametrize("length", range(40))
def test_keys_of_any_length_have_the_partition_that_the_digest_gives_them(length: int) -> None:
    key = bytes(range(200, 200 + length))
    assert partition_of(key, 14) == hash64(b"\x02" + key, 0) >> 50


def test_what_is_no_set_of_partitions_is_refused() -> None:
    for bitmap, bits in ((b"", 3), (b"\0\0", 3), (b"\2", 0), (b"\x10", 2), (b"\0", 4), (b"\0", -1), (b"\0" * 4096, 15)):
        with pytest.raises(ValueError, match="partition"):
            PartitionSet(bitmap, bits)
    with pytest.raises(ValueError, match="bits"):
        partition_of(b"k", 15)
    some = PartitionSet(bitmap_of({0, 5}), BITS)
    assert [p for p in range(1 << BITS) if p in some] == [0, 5]
    assert some.leaves() == [*range(1024), *range(5 * 1024, 6 * 1024)]


def test_a_stream_of_some_partitions_brings_their_keys_and_moves_on_over_the_rest(tmp_path: Path) -> None:
    with open_database(tmp_path / "a", "os") as one, open_database(tmp_path / "b", "os") as other:
        wanted, unwanted = keys_in({3, 9}, 30), keys_in(set(range(16)) - {3, 9}, 100)
        for key in unwanted[:50] + wanted + unwanted[50:]:
            one[key] = key
        with one.batch() as group:
            group[wanted[0]] = b"together"
            group[unwanted[0]] = b"together"
        one.commit()
        stream = one.open_stream({}, {one.store_id}, bitmap_of({3, 9}), BITS)
        (batch,) = iter(stream.next_batch, None)
        assert stream.changes == 31
        assert decode_batch(batch).kind == SELECTED
        other.apply(batch)
        other.apply(batch)
        assert dict(other.items()) == {key: key for key in wanted} | {wanted[0]: b"together"}
        assert other.applied[one.origin] == one.newest_timestamp == stream.sent[one.origin]


def test_positions_pass_over_what_is_skipped_and_stay_there(tmp_path: Path) -> None:
    with open_database(tmp_path / "a", "os") as one, open_database(tmp_path / "b", "os") as other:
        (wanted,), unwanted = keys_in({0}, 1), keys_in({1}, 1)
        stream = one.open_stream({}, {one.store_id}, bitmap_of({0}), BITS)
        assert stream.next_batch() is None
        for number in range(5000):
            one[unwanted[0]] = b"%d" % number
        one.commit()
        sizes = []
        while (batch := stream.next_batch()) is not None:
            other.apply(batch)
            sizes.append((decode_batch(batch).count, other.applied[one.origin] == one.newest_timestamp))
        assert sizes == [(0, False), (0, True)]
        one[wanted] = b"1"
        one.commit()
        batch = stream.next_batch()
        assert batch is not None
        assert decode_batch(batch).kind == CHANGES
        other.apply(batch)
        applied = dict(other.applied)
    with open_database(tmp_path / "b", "os") as other:
        assert dict(other.applied) == applied
        assert dict(other) == {wanted: b"1"}


def test_positions_are_told_together_when_empty_batches_are_not_asked_for(tmp_path: Path) -> None:
    with open_database(tmp_path / "a", "os") as one, open_database(tmp_path / "b", "os") as other:
        (wanted,), (unwanted,) = keys_in({0}, 1), keys_in({1}, 1)
        stream = one.open_stream({}, {one.store_id}, bitmap_of({0}), BITS)
        for _ in range(3):
            one[unwanted] = b"1"
            one.commit()
            assert stream.next_batch(empty=False) is None
            assert stream.passed
            assert stream.sent == {}
        one[wanted] = b"2"
        one.commit()
        batch = stream.next_batch(empty=False)
        assert batch is not None
        assert not stream.passed
        other.apply(batch)
        assert other.applied[one.origin] == one.newest_timestamp == stream.sent[one.origin]
        for _ in range(5000):
            one[unwanted] = b"1"
        one.commit()
        batch = stream.next_batch(empty=False)
        assert batch is not None
        assert decode_batch(batch).count == 0
        other.apply(batch)
        assert stream.next_batch(empty=False) is None
        assert stream.last_timestamp == one.newest_timestamp
        other.apply(stream.next_batch() or b"")
        assert other.applied[one.origin] == one.newest_timestamp


def test_a_log_that_was_filtered_is_not_passed_on_as_a_whole(tmp_path: Path) -> None:
    paths = (tmp_path / name for name in "abc")
    one, other, third = (open_database(path, "os") for path in paths)
    with one, other, third:
        keys = keys_in({1}, 3) + keys_in({0}, 1) + keys_in({1}, 4)[3:] + keys_in({0}, 2)[1:]
        for key in keys:
            one[key] = key
        one.commit()
        stream = one.open_stream({}, {one.store_id}, bitmap_of({0}), BITS)
        other.apply(stream.next_batch() or b"")
        other[b"own"] = b"1"
        other.commit()
        with pytest.raises(LogCutError):
            list(iter(other.open_stream({}).next_batch, None))
        own = other.open_stream({}, {other.store_id})
        third.apply(own.next_batch() or b"")
        assert dict(third) == {b"own": b"1"}


def test_a_batch_that_holds_less_than_it_announces_is_refused_unless_it_was_selected(tmp_path: Path) -> None:
    with open_database(tmp_path / "a", "os") as one, open_database(tmp_path / "b", "os") as other:
        one[keys_in({0}, 1)[0]] = b"1"
        one[keys_in({1}, 1)[0]] = b"2"
        one.commit()
        envelope = decode_batch(one.open_stream({}, None, bitmap_of({0}), BITS).next_batch() or b"")
        assert envelope.kind == SELECTED
        with pytest.raises(ProtocolError, match="announce"):
            other.apply(encode_batch(CHANGES, list(envelope.spans), envelope.count, envelope.body))


def test_a_noted_gap_sends_those_to_a_resync_who_would_miss_something(tmp_path: Path) -> None:
    with open_database(tmp_path / "a", "os") as one, open_database(tmp_path / "b", "os") as other:
        one[b"k"] = b"1"
        one.note_gap(one.applied)
        one[b"k"] = b"2"
        one.commit()
        applied = dict(one.applied)
        one.note_gap({})
        stream = one.open_stream({})
        with pytest.raises(LogCutError):
            stream.next_batch()
        for batch in one.resync_batches({}):
            other.apply(batch)
        one[b"k"] = b"3"
        one.commit()
        other.apply(one.open_stream(other.applied).next_batch() or b"")
        assert dict(other) == {b"k": b"3"}
    with open_database(tmp_path / "a", "os") as one:
        # It says nothing of what this store holds itself.
        assert one.applied[one.origin] > applied[one.origin]
        one.note_gap({7: 1 << 60})
        assert 7 not in one.applied

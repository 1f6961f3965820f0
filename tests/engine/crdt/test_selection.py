"""Batches that are divided for several receivers, beside a twin that takes them apart in plain Python."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from everwrite.api.database import Database, open_database
from everwrite.crdt.batch import CHANGES, SELECTED, STATES, decode_batch, encode_batch
from everwrite.crdt.digest import partition_of
from everwrite.crdt.horizons import Horizon
from everwrite.crdt.selection import drop_covered, select_changes
from everwrite.errors import GapError, ProtocolError
from tests.engine.crdt.test_partitions import BITS, bitmap_of, keys_in
from tests.support.native import MemoryFiles
from tests.support.sampling import examples

EVERYTHING = bitmap_of(set(range(16)))


def slices(data: bytes) -> Iterator[bytes]:
    """Byte strings, each behind its length as a varint."""
    at = 0
    while at < len(data):
        size = shift = 0
        more = True
        while more:
            more, size, shift = data[at] > 127, size | (data[at] & 127) << shift, shift + 7
            at += 1
        yield data[at : at + size]
        at += size


def changes(batch: bytes) -> list[list[bytes]]:
    """The changes of a batch, by groups."""
    return [list(slices(group)) for group in slices(decode_batch(batch).body)]


def is_wanted(change: bytes, partitions: set[int]) -> bool:
    key = next(slices(change[25:]))
    return key[0] != 2 or partition_of(key[1:], BITS) in partitions


def opened(store_id: int) -> Database:
    return open_database("/data", "os", files=MemoryFiles(), background=False, store_id=store_id)


KEYS = [key for partition in range(6) for key in keys_in({partition}, 2)]
PARTITIONS = st.sets(st.integers(0, 5))


@settings(max_examples=examples(60), deadline=None)
@given(
    st.lists(st.tuples(st.lists(st.sampled_from(KEYS), min_size=1, max_size=4), st.booleans()), max_size=25),
    PARTITIONS,
    st.integers(1, 9),
)
def test_a_receiver_gets_the_changes_of_its_partitions_and_the_whole_position(
    writes: list[tuple[list[bytes], bool]], partitions: set[int], most: int
) -> None:
    with opened(1) as one, opened(2) as other:
        for number, (keys, system) in enumerate(writes):
            if system:
                one.system_set(b"name", b"%d" % number)
            with one.batch() as group:
                for key in keys:
                    group[key] = b"%d" % number
        one.commit()
        stream = one.open_stream({}, {one.store_id}, EVERYTHING, BITS)
        passed = None
        while (batch := stream.next_batch(most)) is not None:
            selected, count = select_changes(batch, bitmap_of(partitions), BITS, passed)
            left = [[each for each in group if is_wanted(each, partitions)] for group in changes(batch)]
            assert changes(selected) == [group for group in left if group]
            assert count == decode_batch(selected).count == sum(map(len, left))
            passed = None if count else selected
            if count:
                other.apply(selected)
                assert other.applied[one.origin] == stream.sent[one.origin]
        if passed is not None:
            other.apply(passed)
        assert other.applied.get(one.origin, 0) == one.newest_timestamp
        wanted = {key: value for key, value in one.items() if partition_of(key, BITS) in partitions}
        assert dict(other.items()) == wanted


def test_what_is_all_wanted_stays_as_it_is() -> None:
    with opened(1) as one:
        one[KEYS[0]] = b"1"
        one.commit()
        batch = one.open_stream({}, {1}).next_batch()
        assert batch is not None
        assert decode_batch(batch).kind == CHANGES
        assert select_changes(batch, EVERYTHING, BITS)[0] is batch


def test_a_gap_behind_what_was_passed_over_stays_one() -> None:
    with opened(1) as one, opened(2) as other:
        stream = one.open_stream({}, {1})
        batches = []
        for _ in range(3):
            one[KEYS[0]] = b"1"
            one.commit()
            batches.append(stream.next_batch() or b"")
        passed, count = select_changes(batches[0], bitmap_of({5}), BITS)
        assert count == 0
        third, _ = select_changes(batches[2], bitmap_of({0}), BITS, passed)
        with pytest.raises(GapError):
            other.apply(third)
        # One that begins again further back, as a stream does after a change of what it carries, leaves nothing out.
        again, _ = select_changes(one.open_stream({}, {1}).next_batch() or b"", bitmap_of({0}), BITS, passed)
        other.apply(again)
        assert dict(other.items()) == {KEYS[0]: b"1"}


def test_garbage_and_other_batches() -> None:
    states = encode_batch(STATES, [], 0, b"")
    assert select_changes(states, EVERYTHING, BITS) == (states, 0)
    for body in (b"\x05", b"\x01\x05", b"\x02\x01\x00", bytes(range(60))):
        with pytest.raises(ProtocolError):
            select_changes(encode_batch(SELECTED, [], 1, body), EVERYTHING, BITS)
    with pytest.raises(ValueError, match="bitmap"):
        select_changes(states, b"", BITS)


def test_covered_user_changes_are_dropped_and_passed_over() -> None:
    with opened(1) as author, opened(2) as receiver:
        author.system_set(b"name", b"value")
        author[b"covered"] = b"v"
        covered = dict(author.applied)
        author[b"later"] = b"v"
        author.commit()
        batch = author.open_stream({}, {1}).next_batch() or b""
        assert drop_covered(batch, Horizon({receiver.origin: 1 << 60})) is batch
        receiver.apply(drop_covered(batch, Horizon(covered)))
        assert list(receiver) == [b"later"]
        assert receiver.system_get(b"name") == b"value"
        assert receiver.applied[author.origin] == author.last_timestamp

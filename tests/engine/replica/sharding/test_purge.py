"""Partitions that a store lacks: marks, purges, and what comes back after them."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

import everwrite
from everwrite.api.database import Database, open_database
from everwrite.crdt.batch import SELECTED_CLAIM, decode_batch, encode_batch
from everwrite.errors import LogCutError, ProtocolError
from everwrite.reconcile import Initiator, Responder
from everwrite.replica.checkpoint import flushed_horizon
from everwrite.replica.repair.leaf_scan import rebuild
from tests.engine.crdt.test_partitions import BITS, bitmap_of, keys_in
from tests.support import native
from tests.support.native import MemoryFiles

START_MS = 1_700_000_000_000
ALL = set(range(1 << BITS))


def purged(db: Database, partitions: set[int], keys_max: int = 1000) -> int:
    looked = 0
    while each := db.purge(bitmap_of(partitions), BITS, keys_max):
        looked += each
    return looked


def reconcile(one: Database, other: Database, partitions: set[int] = ALL) -> None:
    asking, answering = Initiator(one, bitmap_of(partitions), BITS), Responder(other)
    message: bytes | None = asking.start()
    while message is not None:
        message = asking.receive(answering.receive(message))


def follow(one: Database, other: Database, partitions: set[int] = ALL) -> None:
    """Bring `other` what it lacks of what `one` wrote in these partitions."""
    one.commit()
    stream = one.open_stream(other.applied, {one.store_id}, bitmap_of(partitions), BITS)
    while (batch := stream.next_batch()) is not None:
        while (need := other.apply_batch(batch)) is not None:
            other.supply_state(need, one.key_state(need.namespace_key))


def fill(db: Database, keys: list[bytes]) -> None:
    for number, key in enumerate(keys):
        match number % 6:
            case 0:
                db[key] = b"v" * 30
            case 1:
                db.counter(key).increment(number)
            case 2:
                db.set(key).add(*(b"%d" % each for each in range(40)))
            case 3:
                db.map(key)[b"f"] = b"1"
                db.map(key).increment(b"n", number)
            case 4:
                db.sorted_set(key).update({b"%d" % each: float(each) for each in range(200)})
                db.sorted_set(key).rank(b"100")
            case 5:
                db.put(key, b"short", ttl=100)


@pytest.mark.sample(default=1)
@pytest.mark.parametrize("keys_max", [1, 7, 1000])
def test_a_purge_takes_out_all_of_its_partitions_and_nothing_else(keys_max: int) -> None:
    files = MemoryFiles()
    with open_database("/a", files=files, background=False, now_ms=START_MS, memtable_bytes=16 << 10) as db:
        fill(db, keys_in(ALL, 150))
        kept = {key: kind for key, kind in db._keys(b"") if key not in keys_in({2, 7}, 200)}
        assert 0 < len(kept) < 150
        wanted = [db.partition_digest(p, BITS) for p in range(16)]
        shown = db.snapshot()
        before = dict(shown)
        assert purged(db, {2, 7}, keys_max) > 0
        assert dict(db._keys(b"")) == kept
        assert [db.partition_digest(p, BITS) for p in range(16)] == [
            bytes(16) if p in (2, 7) else wanted[p] for p in range(16)
        ]
        assert db.digest_leaves() == rebuild(db)
        assert db.verify().ok
        assert dict(shown) == before
        shown.close()
        keys, sizes = native.partition_sizes(db, BITS)
        assert [p for p in range(16) if keys[p] == 0] == [p for p in range(16) if sizes[p] == 0] == [2, 7]
        assert sum(keys) == len(kept)
        assert db.unfilled_partitions(BITS) == bitmap_of({2, 7})
        db.compact_all()
        assert db.statistics()["tables"] == 1
        assert db.verify().ok
        assert db.purge(bitmap_of({2, 7}), BITS, 1000) > 0
        assert db.purge(bitmap_of({2, 7}), BITS, 1000) == 0
    with open_database("/a", files=files, background=False, now_ms=START_MS) as db:
        assert dict(db._keys(b"")) == kept
        assert db.unfilled_partitions(BITS) == bitmap_of({2, 7})
        db.mark_filled(bitmap_of({2}), BITS)
        assert db.unfilled_partitions(BITS) == bitmap_of({7})


@pytest.mark.parametrize("flush", [False, True])
def test_a_crash_in_the_middle_leaves_a_purge_that_can_go_on(flush: bool) -> None:
    files = MemoryFiles()
    db = open_database("/a", files=files, background=False, now_ms=START_MS)
    fill(db, keys_in(ALL, 200))
    if flush:
        db.compact_all()
    for _ in range(3):
        assert db.purge(bitmap_of(ALL - {3}), BITS, 30) > 0
    held = dict(db._keys(b""))
    leaves = db.digest_leaves()
    files.crash()
    db = open_database("/a", files=files, background=False, now_ms=START_MS)
    assert dict(db._keys(b"")) == held
    assert db.digest_leaves() == leaves == rebuild(db)
    assert db.unfilled_partitions(BITS) == bitmap_of(ALL - {3})
    assert db.verify().ok
    purged(db, ALL - {3})
    assert {key for key, _ in db._keys(b"")} == set(keys_in({3}, 200)) & set(keys_in(ALL, 200))
    db.close()


def test_what_was_purged_is_filled_again_as_in_a_store_that_never_had_it(tmp_path: Path) -> None:
    with open_database(tmp_path / "a", "os") as one, open_database(tmp_path / "b", "os") as other:
        keys = keys_in({4}, 24)
        fill(one, keys)
        follow(one, other)
        one.set(keys[2]).remove(b"7")
        del one[keys[0]]
        follow(one, other)
        assert one.digest() == other.digest()
        old = one.open_stream({}, {one.store_id}).next_batch()
        purged(other, {4})
        assert len(other) == 0
        # Late and repeated batches bring nothing back.
        other.apply(old or b"")
        assert len(other) == 0
        one.set(keys[2]).add(b"new")
        one.counter(keys[1]).increment()
        # A delta that builds on what was purged is pulled with all that it builds on.
        follow(one, other)
        assert sorted(other.set(keys[2])) == sorted(one.set(keys[2]))
        assert other.counter(keys[1]).value == one.counter(keys[1]).value
        reconcile(other, one, {4})
        other.mark_filled(bitmap_of({4}), BITS)
        assert other.digest() == one.digest()
        assert other.verify().ok
        other[keys[0]] = b"again"
        one.set(keys[2]).add(b"newer")
        follow(one, other)
        follow(other, one)
        assert other.digest() == one.digest()
        assert dict(other) == dict(one)


def test_a_purge_is_not_taken_for_deletes_behind_the_horizon(tmp_path: Path) -> None:
    with open_database(tmp_path / "a", "os") as one, open_database(tmp_path / "b", "os") as other:
        keys = keys_in({4}, 12)
        fill(one, keys)
        everwrite.sync(one, other)
        horizon = dict(one.applied)
        for db in (one, other):
            db.raise_horizon(horizon)
        shown = one.digest()
        purged(other, {4})
        reconcile(other, one, {4})
        assert one.digest() == shown == other.digest()
        purged(other, {4})
        reconcile(one, other, {4})
        assert one.digest() == shown == other.digest()
        # Said to be filled, what is missing was deleted: the horizon says so.
        purged(other, {4})
        other.mark_filled(bitmap_of({4}), BITS)
        reconcile(other, one, {4})
        assert keys[0] not in one


def test_compaction_leaves_the_contexts_of_unfilled_partitions_alone(tmp_path: Path) -> None:
    with open_database(tmp_path / "a", "os") as db:
        (unfilled,), (filled,) = keys_in({1}, 1), keys_in({2}, 1)
        db.mark_unfilled(bitmap_of({1}), BITS)
        for key in (unfilled, filled):
            db[key] = b"1"
            del db[key]
        db.raise_horizon(db.applied)
        db.compact_all()
        keys, _ = native.partition_sizes(db, BITS)
        assert (keys[1], keys[2]) == (1, 0)
        db.mark_filled(bitmap_of({1}), BITS)
        db.compact_all()
        assert native.partition_sizes(db, BITS)[0] == [0] * 16


def check_counts_anew(one: Database, other: Database, keys: list[bytes]) -> None:
    """What a counter, a field and a member come to at both when `one` begins to count them anew."""
    one.counter(keys[0]).increment(1)
    one.counter(keys[0]).increment(2)
    one.map(keys[1]).increment(b"n", 1)
    one.sorted_set(keys[2]).increment(b"m", 1.0)
    follow(one, other)
    for db in (one, other):
        assert db.counter(keys[0]).value == 3
        assert db.map(keys[1])[b"n"] == b"1"
        assert db.sorted_set(keys[2]).score(b"m") == 1.0


def test_totals_that_went_with_a_purge_don_t_count_against_new_ones(tmp_path: Path) -> None:
    with open_database(tmp_path / "a", "os") as one, open_database(tmp_path / "b", "os") as other:
        keys = keys_in({4}, 3)
        other.counter(keys[0]).increment(10)
        other.map(keys[1]).increment(b"n", 10)
        other.sorted_set(keys[2]).increment(b"m", 10.0)
        follow(other, one)
        for key in keys:
            del one[key]
        # Of a key of which nothing is alive, reconciling brings nothing: `other` forgets that it ever counted.
        purged(other, {4})
        reconcile(other, one, {4})
        other.mark_filled(bitmap_of({4}), BITS)
        follow(one, other, ALL - {4})
        check_counts_anew(other, one, keys)


def test_totals_that_were_collected_before_a_partition_became_unfilled_begin_anew(tmp_path: Path) -> None:
    with open_database(tmp_path / "a", "os") as one, open_database(tmp_path / "b", "os") as other:
        keys = keys_in({4}, 3)
        other.counter(keys[0]).increment(10)
        other.map(keys[1]).increment(b"n", 10)
        other.sorted_set(keys[2]).increment(b"m", 10.0)
        everwrite.sync(one, other)
        for key in keys:
            del one[key]
        for _ in range(2):
            one[b"round"] = b""
            everwrite.sync(one, other)
            other.collect([one.store_id])
        # `one` keeps the old totals and their floors.
        other.compact()
        assert native.partition_sizes(other, BITS)[0][4] == 0
        other.mark_unfilled(bitmap_of({4}), BITS)
        check_counts_anew(other, one, keys)


def test_a_clear_in_an_unfilled_partition_clears_nothing_that_never_came(tmp_path: Path) -> None:
    with open_database(tmp_path / "a", "os") as one, open_database(tmp_path / "b", "os") as other:
        (key,) = keys_in({4}, 1)
        other.mark_unfilled(bitmap_of({4}), BITS)
        one.set(key).add(b"theirs")
        other.set(key).add(b"own")
        follow(one, other, ALL - {4})
        follow(other, one)
        other.raise_horizon(other.applied)
        other.set(key).clear()
        follow(other, one)
        assert list(one.set(key)) == [b"theirs"]


def collections_without_rows(one: Database, other: Database) -> list[bytes]:
    """Keys that both have written, whose heads collection has left no rows, in a partition unfilled in `other`."""
    keys = keys_in({4}, 3)
    for name, db in ((b"1", one), (b"2", other)):
        db.set(keys[0]).add(name)
        db.map(keys[1])[name] = b"v"
        db.map(keys[1]).increment(b"n" + name, 1)
        db.sorted_set(keys[2]).increment(name, 1.0)
    everwrite.sync(one, other)
    for db in (one, other):
        db.raise_horizon(dict(one.applied))
        db.compact()
    assert [other.why(key)["context"] for key in keys] == [{}] * 3
    other.mark_unfilled(bitmap_of({4}), BITS)
    return keys


@pytest.mark.parametrize("by", ["changes", "states"])
def test_what_was_collected_in_a_partition_before_it_became_unfilled_is_cleared_there(tmp_path: Path, by: str) -> None:
    files = MemoryFiles()
    one = open_database(tmp_path / "a", "os")
    other = open_database("/data", files=files, background=False)
    with one:
        keys = collections_without_rows(one, other)
        other.set(keys[0]).clear()
        del other[keys[1]]
        other.sorted_set(keys[2]).discard(b"1")
        other.commit()
        files.crash()
        with open_database("/data", files=files, background=False) as reopened:
            if by == "changes":
                follow(reopened, one)
                for batch in reopened.changes(one.applied):
                    one.apply(batch)
            else:
                reconcile(one, reopened, {4})
            for db in (one, reopened):
                assert db.kind(keys[0]) == db.kind(keys[1]) == "none"
                assert list(db.sorted_set(keys[2])) == [b"2"]
                assert db.verify().ok


def test_states_of_an_unfilled_partition_have_their_elements_in_their_contexts(tmp_path: Path) -> None:
    paths = (tmp_path / name for name in "abc")
    one, other, third = (open_database(path, "os") for path in paths)
    with one, other, third:
        keys = collections_without_rows(one, other)
        reconcile(third, other, {4})
        assert third.digest() == one.digest()
        # Only what lies in its context does a clear take.
        for key in keys:
            del third[key]
        assert len(third) == 0
        reconcile(third, one)
        assert len(one) == 0
        # Nor does a change build on what the receiver has, and doesn't know to have.
        one.set(keys[0]).add(b"3")
        follow(one, other)
        assert b"3" in other.set(keys[0])


def test_a_change_in_an_unfilled_partition_builds_on_what_was_collected_there(tmp_path: Path) -> None:
    paths = (tmp_path / name for name in "abc")
    one, other, third = (open_database(path, "os") for path in paths)
    with one, other, third:
        keys = collections_without_rows(one, other)
        third.mark_unfilled(bitmap_of({4}), BITS)
        for batch in other.resync_batches({}, {other.store_id}, bitmap_of(ALL - {4}), BITS):
            third.apply(batch)
        other.set(keys[0]).add(b"3")
        other.map(keys[1])[b"3"] = b"v"
        other.sorted_set(keys[2]).increment(b"3", 1.0)
        # It can't take these alone: they would say that it has seen, and no longer has, what was written before.
        follow(other, third)
        reconcile(third, one, {4})
        assert one.digest() == other.digest() == third.digest()
        assert sorted(one.set(keys[0])) == [b"1", b"2", b"3"]


def test_a_resync_of_some_partitions_claims_the_given_origins_only(tmp_path: Path) -> None:
    paths = (tmp_path / name for name in "abc")
    one, other, third = (open_database(path, "os") for path in paths)
    with one, other, third:
        wanted, unwanted = keys_in({3}, 4), keys_in({5}, 4)
        for key in wanted + unwanted:
            one[key] = b"1"
            other[key + b"'"] = b"2"
        for batch in other.changes({}):
            one.apply(batch)
        for batch in one.resync_batches({}, {one.store_id}, bitmap_of({3}), BITS):
            third.apply(batch)
        # Written by `other`, it isn't what the resync is about.
        assert dict(third) == dict.fromkeys(wanted, b"1")
        assert dict(third.applied) == {one.origin: one.newest_timestamp}
        third[b"own"] = b"3"
        third.commit()
        one[wanted[0]] = b"4"
        one[unwanted[0]] = b"4"
        one.commit()
        follow(one, third, {3})
        assert third[wanted[0]] == b"4"
        # Its own log serves those who follow nothing else of it.
        assert decode_batch(third.open_stream({}, {third.store_id}).next_batch() or b"").count == 1
        with pytest.raises(LogCutError):
            list(iter(third.open_stream({}).next_batch, None))


def test_a_resync_behind_the_horizon_settles_only_the_partitions_it_is_about(tmp_path: Path) -> None:
    with open_database(tmp_path / "a", "os") as one, open_database(tmp_path / "b", "os") as other:
        keys = keys_in({3}, 3) + keys_in({5}, 3) + keys_in({7}, 3)
        for key in keys:
            one[key] = b"1"
        follow(one, other)
        for key in keys:
            del one[key]
        one.commit()
        one.raise_horizon(one.applied)
        one.compact_all()
        one.mark_unfilled(bitmap_of({5}), BITS)
        with pytest.raises(LogCutError):
            one.open_stream(other.applied, {one.store_id}, bitmap_of({3, 5}), BITS)
        for batch in one.resync_batches(other.applied, {one.store_id}, bitmap_of({3, 5}), BITS):
            other.apply(batch)
        # Of 7 nothing was asked, and of 5 the sender itself may lack what there is.
        assert sorted(other) == sorted(keys[3:])
        assert other.horizon == {}
        assert one.open_stream(other.applied, {one.store_id}, bitmap_of({3, 5}), BITS).next_batch() is None


def test_a_selected_claim_whose_partitions_make_no_sense_is_refused(tmp_path: Path) -> None:
    with open_database(tmp_path / "a", "os") as one, open_database(tmp_path / "b", "os") as other:
        one[b"k"] = b"1"
        for body in (b"", b"\4", b"\4\1", b"\xff\1\1", b"\4\1\1\1"):
            with pytest.raises(ProtocolError, match="claim"):
                other.apply(encode_batch(SELECTED_CLAIM, [(one.origin, 0, one.newest_timestamp)], 0, body))
        assert dict(other.applied) == {}


def test_a_partition_that_becomes_unfilled_while_tables_are_merged_keeps_its_contexts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with open_database(tmp_path / "a", "os") as db:
        for key in keys_in({1, 2}, 40):
            db[key] = b"1"
            del db[key]
        db.raise_horizon(db.applied)

        def interrupt(*_):  # the step has its horizon, and is about to write
            monkeypatch.undo()
            db.mark_unfilled(bitmap_of({1}), BITS)

        before = native.partition_sizes(db, BITS)[0]
        monkeypatch.setattr("everwrite.storage.compactor.Compactor._resume", interrupt)
        db.compact()
        assert native.partition_sizes(db, BITS)[0] == before
        db.compact()
        assert native.partition_sizes(db, BITS)[0] == [0, before[1], *[0] * 14]
        db.mark_filled(bitmap_of({1}), BITS)
        db.compact()
        assert native.partition_sizes(db, BITS)[0] == [0] * 16


def test_nothing_is_collected_that_a_restart_would_miss_while_a_partition_is_unfilled_once_more(tmp_path: Path) -> None:
    files = MemoryFiles()
    with open_database("a", "os", background=False, files=files) as db:
        (key,) = keys_in({1}, 1)
        db[key] = b"1"
        del db[key]
        db.raise_horizon(db.applied)
        db.compact()
        assert flushed_horizon(db._keyspace)
        db.mark_unfilled(bitmap_of({1}), BITS)
        db.mark_filled(bitmap_of({1}), BITS)
        # From here a restart goes through a time in which the horizon didn't speak for the partition.
        assert not flushed_horizon(db._keyspace)
        db.commit()
        files.crash()
    with open_database("a", "os", background=False, files=files) as db:
        assert not flushed_horizon(db._keyspace)
        db.compact()
        assert flushed_horizon(db._keyspace)


LOOK_BESIDE_A_THREAD = """
import sys
import threading
from everwrite.api.database import open_database
from everwrite.replica.repair.leaf_scan import keys_in_leaves

looked = threading.Event()
with open_database(sys.argv[1], "os") as db:
    for number in range(500):
        db[b"%d" % number] = b"v"

    def read() -> None:
        while not looked.is_set():
            db.horizon

    reader = threading.Thread(target=read)
    reader.start()
    for _ in range(2000):
        keys_in_leaves(db._keyspace, [1, 2, 3])
    looked.set()
    reader.join()
"""


@pytest.mark.slow
def test_a_look_for_keys_never_waits_for_the_lock_with_the_gil(tmp_path: Path) -> None:
    # A process of its own, since a deadlock couldn't be got rid of in this one.
    subprocess.run([sys.executable, "-c", LOOK_BESIDE_A_THREAD, tmp_path / "db"], check=True, timeout=120)


def test_a_resync_of_everything_says_nothing_of_partitions_that_are_yet_to_be_filled(tmp_path: Path) -> None:
    paths = (tmp_path / name for name in "abc")
    one, other, third = (open_database(path, "os") for path in paths)
    with one, other, third:
        held, lacking = keys_in({3}, 3), keys_in({5}, 3)
        for key in held + lacking:
            one[key] = b"1"
        follow(one, other)
        del one[held[0]]
        other[held[1]] = b"2"
        follow(other, one)
        one.raise_horizon(one.applied)
        one.compact_all()
        # What is left of 5 there, or comes back, has nothing of the horizon in its contexts.
        purged(one, {5})
        reconcile(one, other, {5})
        third.mark_unfilled(bitmap_of(ALL), BITS)
        for receiver in (other, third):
            with pytest.raises(LogCutError):
                one.open_stream(receiver.applied, {one.store_id})
            for batch in one.resync_batches(receiver.applied, {one.store_id}):
                receiver.apply(batch)
            assert sorted(set(receiver) - {*lacking}) == sorted(held[1:])
            # What others wrote they tell themselves.
            assert one.open_stream(receiver.applied, {one.store_id}).next_batch() is None
        reconcile(third, other, {5})
        assert sorted(other) == sorted(third) == sorted(held[1:] + lacking)


def test_a_resync_begins_anew_when_a_partition_is_let_go_of_meanwhile(tmp_path: Path) -> None:
    with open_database(tmp_path / "a", "os") as one, open_database(tmp_path / "b", "os") as other:
        keys = keys_in({3}, 3) + keys_in({5}, 3)
        for key in keys:
            one[key] = b"1" * (1 << 20)
        follow(one, other)
        one[keys[0]] = b"2"
        one.commit()
        one.raise_horizon(one.applied)
        batches = one.resync_batches(other.applied, {one.store_id}, bitmap_of({3, 5}), BITS)
        other.apply(next(batches))
        purged(one, {5})
        for batch in batches:
            other.apply(batch)
        assert sorted(other) == sorted(keys)

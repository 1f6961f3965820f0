"""States that are sent from a snapshot, received into a file, and joined into a memtable in files."""

from __future__ import annotations

import errno
import shutil
from pathlib import Path
from random import Random

import pytest

import everwrite
from everwrite.api.database import open_database
from everwrite.bindings.committed_view import CommittedView
from everwrite.crdt.batch import STATES, encode_batch
from everwrite.crdt.parts import as_body
from everwrite.errors import GapError, ReadOnlyError
from everwrite.reconcile import Initiator, Responder
from everwrite.replica.repair.leaf_scan import finished, rebuild
from everwrite.replica.repair.state_parts import StateParts
from everwrite.replica.repair.state_stream import StateStream
from everwrite.replica.sending.resync_cursor import ResyncCursor
from tests.support.kinds import SAMPLES
from tests.support.native import MemoryFiles, WatchedFiles
from tests.support.small_parts import use_small_parts

NOW_MS = 1_700_000_000_000
KEY = b"large"


@pytest.fixture(autouse=True)
def small(monkeypatch):
    use_small_parts(monkeypatch, 1000)


def open_store(store_id, files=None):
    return open_database(
        "/data", "os", files=files or MemoryFiles(), background=False, store_id=store_id, now_ms=NOW_MS
    )


def with_large_set(store_id=1):
    db, rng = open_store(store_id), Random(store_id)
    db.set(KEY).add(*(rng.randbytes(100) for _ in range(300)))
    return db


def join_parts(db, parts):
    while not parts.prepare():
        pass
    assert db.join_states(list(parts)) == 1


@pytest.mark.parametrize("kind", ["set", "map", "hyperloglog", "sorted set", "sequence", "stream", "json", "bloom"])
def test_parts_join_as_the_whole_state_does_and_ignore_later_writes(kind):
    write, sender = SAMPLES[kind].write, open_store(1)
    # Another type at the same key, so that parts cross from one kind to the next.
    other = with_large_set(4)
    for number in range(60):
        write(sender, KEY, number)
    sender.join_states([other.key_state(b"\2" + KEY)])
    whole, parts = sender.key_state(b"\2" + KEY), sender.outgoing_state(b"\2" + KEY)
    assert isinstance(parts, StateParts)
    parts.prepare()
    del sender[KEY]
    sender.compact()
    one, twin = open_store(2), open_store(2)
    for db in (one, twin):
        write(db, KEY, 100)
    join_parts(one, parts)
    twin.join_states([whole])
    assert max(map(len, parts)) < 4000
    assert one.key_state(b"\2" + KEY) == twin.key_state(b"\2" + KEY)
    assert one.digest_leaves() == rebuild(one) == twin.digest_leaves()


def test_a_stream_sends_a_large_state_once_after_absent_keys():
    def batches(keys):
        stream, sent = StateStream(with_large_set(), 1000), []
        while keys:
            batch, taken = finished(stream.collect(keys))
            sent += [batch] if batch else []
            keys = keys[taken:]
        return sent

    assert len(batches([b"absent", b"absent too", KEY])) == len(batches([KEY])) > 1


def test_parts_of_a_committed_view_outlive_it():
    sender, receiver = with_large_set(), open_store(2)
    sender.compact()
    sender.set(KEY).add(b"only in the log")
    view = CommittedView(sender, b"")
    parts = view.state_before(b"\2" + KEY, sender.origin, sender.last_timestamp, True)
    del view
    sender.set(KEY).add(b"later")
    sender.compact()
    join_parts(receiver, parts)
    assert set(receiver.set(KEY)) == set(sender.set(KEY)) - {b"later"}
    sender.close()
    with pytest.raises(everwrite.ClosedError):
        parts[0]


def test_a_resync_resumes_at_any_batch_while_its_key_changes():
    sender, receiver, cursor = with_large_set(), open_store(2), ResyncCursor()
    expected, applied = set(sender.set(KEY)), 0
    while not receiver.applied:
        assert len(receiver.set(KEY)) in (0, 300)
        batches = sender.resync_batches({}, cursor=cursor)
        receiver.apply(next(batches))
        next(batches, None)  # lost with the connection
        applied += 1
        if not receiver.applied:
            assert cursor.rewind(receiver.unfinished_transfers()[cursor.id])
            sender.set(KEY).add(b"%d" % applied)
    assert 30 < applied < 70
    assert set(receiver.set(KEY)) == expected
    assert receiver.unfinished_transfers() == {}


def converse(asking, answering, steps, *, resumes=True):
    """Returns whether the reconciliation has ended within so many round trips."""
    one = Initiator(asking, received=answering.unfinished_transfers() if resumes else None)
    other = Responder(answering, received=asking.unfinished_transfers() if resumes else None)
    message = one.start()
    for _ in range(steps):
        message = message and one.receive(other.receive(message))
    return message is None


@pytest.mark.parametrize("pushes", [False, True])
def test_a_reconciliation_continues_a_state_that_an_earlier_one_has_begun(pushes):
    sender, receiver = with_large_set(), open_store(2)
    pair = (sender, receiver) if pushes else (receiver, sender)
    assert not any(converse(*pair, 15, resumes=False) for _ in range(5))
    assert any(converse(*pair, 15) for _ in range(5))
    assert receiver.digest() == sender.digest()


@pytest.mark.parametrize("pushes", [False, True])
@pytest.mark.parametrize("skipped", [10, 1000])
def test_a_reconciliation_starts_a_state_again_if_the_parts_that_it_skips_are_gone(pushes, skipped):
    sender, receiver = with_large_set(), open_store(2)
    asking, answering = (sender, receiver) if pushes else (receiver, sender)
    converse(asking, answering, 15)
    [name] = receiver.unfinished_transfers()
    one, other = Initiator(asking, received={name: skipped}), Responder(answering, received={name: skipped})
    receiver.set_time(NOW_MS + 3_600_000)
    message = one.start()
    while message is not None:
        message = one.receive(other.receive(message))
    assert receiver.digest() == sender.digest()


def test_a_full_disk_refuses_the_state_and_the_claim():
    disk, full = MemoryFiles(), False
    receiver = open_store(2, WatchedFiles(disk, lambda call, *_: errno.ENOSPC if full and call == "write" else None))
    sender = with_large_set()
    *states, claim = sender.resync_batches({})
    for batch in states[:-5]:
        receiver.apply(batch)
    full = True
    with pytest.raises(ReadOnlyError, match="no space for a key state"):
        receiver.apply(states[-5])
    full = False
    for batch in states[-5:]:
        receiver.apply(batch)
    with pytest.raises(GapError):
        receiver.apply(claim)
    assert receiver.key_count() == 0
    for batch in sender.resync_batches({}):
        receiver.apply(batch)
    assert receiver.digest() == sender.digest()


def mapped_scratch_files(folder: Path) -> int:
    return sum(
        f"{folder}/tables/{0:016d}.table.tmp" in line for line in Path("/proc/self/maps").read_text().split("\n")
    )


@pytest.mark.slow
@pytest.mark.skipif(not Path("/proc/self/maps").exists(), reason="needs Linux")
def test_the_memtable_grows_into_files_until_it_is_flushed(tmp_path, monkeypatch):
    use_small_parts(monkeypatch, 100_000)
    sender, rng = open_store(1), Random(1)
    # More entries than may stay unsorted, and values that are stored apart from their entries.
    fields = {rng.randbytes(8): b"" for _ in range(70_000)} | {b"%d" % n: rng.randbytes(5000) for n in range(50)}
    sender.map(KEY).set(fields)
    parts = sender.outgoing_state(b"\2" + KEY)
    while not parts.prepare():
        pass
    with open_database(tmp_path / "db", background=False) as db:
        for index, part in enumerate(parts):
            db.apply(encode_batch(STATES, [], 1, as_body([part]), resync=1, index=index))
        assert mapped_scratch_files(tmp_path / "db") == 1
        assert not list((tmp_path / "db").glob("tables/*.tmp"))
        shutil.copytree(tmp_path / "db", tmp_path / "crashed")
        changed = {b"1": bytes(9000), b"2": b"small"}
        db.map(KEY).set(changed)
        assert dict(db.map(KEY).items()) == fields | changed
        db.compact()
        assert dict(db.map(KEY).items()) == fields | changed
        assert db.map(KEY)[b"2"] == b"small"  # the latest lookup holds on to its memtable
        assert mapped_scratch_files(tmp_path / "db") == 0
    with open_database(tmp_path / "crashed", background=False) as db:
        assert mapped_scratch_files(tmp_path / "crashed") == 1
        assert dict(db.map(KEY).items()) == fields

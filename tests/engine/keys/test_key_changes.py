"""The stream of key changes names every change of a user's key, or resets its consumer."""

from random import Random

import pytest

import everwrite
from everwrite.api.database import open_database
from everwrite.keys.changes.change_cursor import ChangeCursor
from everwrite.replica.log.ordered_writes import OrderedWrites
from everwrite.replica.space.shredding import drop_keys
from everwrite.server.requests.routing.hot_cache import hash_of_key
from tests.simulation.checkers.shadow import Shadow
from tests.support.native import MemoryFiles


def open_store(store_id=1, durability="os"):
    return open_database("/data", durability, files=MemoryFiles(), background=False, store_id=store_id)


def named(cursor, limit=4096):
    return [key for key, _, _ in cursor.next_changes(limit)]


def test_local_writes_and_purges():
    store = open_store()
    store[b"before"] = b"1"
    cursor = ChangeCursor(store)
    store[b"string"] = b"1"
    store.set(b"set").add(b"member")
    store.system_set(b"internal", b"1")
    del store[b"before"]
    drop_keys(store, [b"set"])
    assert [(key, bool(timestamp), live) for key, timestamp, live in cursor.next_changes()] == [
        (b"string", True, True), (b"set", True, True), (b"before", True, False), (b"set", False, False),
    ]  # fmt: skip
    store[b"k"] = b"1"
    assert cursor.next_hashes() == hash_of_key(b"k").to_bytes(8, "little")
    cursor.close()
    store[b"k"] = b"2"
    assert (cursor.next_changes(), cursor.next_hashes()) == ([], b"")


def test_replication_repair_and_resync():
    sender, receiver = open_store(1), open_store(2)
    cursor = ChangeCursor(receiver)
    sender[b"k"] = b"1"
    for batch in sender.changes(receiver.applied):
        receiver.apply(batch)
    assert cursor.next_changes() == [(b"k", 0, True)]
    sender[b"asked"] = b"1"
    receiver.join_states(sender.answer(receiver.question([b"asked"])))
    assert named(cursor) == [b"asked"]
    sender[b"resynced"] = b"1"
    for batch in sender.resync_batches(receiver.applied):
        receiver.apply(batch)
    assert b"resynced" in named(cursor)


def test_an_undone_transaction_leaves_no_record():
    store = open_store()
    cursor = ChangeCursor(store)
    store[b"text"] = b"not a number"

    def transaction():
        with store.batch() as batch:
            batch[b"undone"] = b"1"
            batch.counter(b"text").increment(1)

    with pytest.raises(everwrite.NotAnIntegerError):
        transaction()
    store[b"after"] = b"1"
    assert named(cursor) == [b"text", b"after"]


def test_a_rollback_resets_once():
    store = open_store()
    writes, cursor = OrderedWrites(store), ChangeCursor(store)
    writes.set_ordering(True)
    store[b"void"] = b"1"
    assert writes.set_void([(store.origin, 0, store.newest_timestamp, b"\1")], 0)
    assert cursor.next_changes() is None
    store[b"after"] = b"1"
    assert named(cursor) == [b"after"]


def test_a_durable_cursor_waits_for_the_sync():
    store = open_store(durability="always")
    store[b"k"] = b"1"
    durable, eager = ChangeCursor(store), ChangeCursor(store, durable=False)
    drop_keys(store, [b"k"])
    assert (named(durable), named(eager)) == ([], [b"k"])
    store.commit()
    assert named(durable) == [b"k"]


def test_consumers_read_at_their_own_pace_and_only_a_stalled_one_is_reset():
    store, random = open_store(), Random(1)
    stalled = ChangeCursor(store, backlog_bytes=4096)
    seen = {ChangeCursor(store): [] for _ in range(3)}
    keys = [b"%d" % number * random.randrange(9) for number in range(3000)]
    for key in keys:
        store[key] = b"1"
        cursor = random.choice([*seen])
        seen[cursor] += named(cursor, random.randrange(7))
    assert [found + named(cursor) for cursor, found in seen.items()] == [keys] * 3
    assert (stalled.next_hashes(), stalled.next_hashes()) == (None, b"")


@pytest.mark.parametrize(("lazy", "lost"), [(False, b"old"), (False, b"new"), (True, b"new")])
def test_the_simulators_shadow_notices_a_missing_record_right_after_a_restart(lazy, lost):
    store = open_store()
    store[b"old"] = b"1"
    shadow = Shadow(store, lazy=lazy)
    shadow.step()
    store[b"new"] = b"1"
    shadow.step()
    drop_keys(store, [lost])
    shadow.cursor.next_changes()
    with pytest.raises(AssertionError, match="missed a change"):
        shadow.step(scan=True)

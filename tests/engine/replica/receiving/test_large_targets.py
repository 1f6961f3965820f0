"""A small change or state that meets a large key takes steps, with the same result as in one."""

from __future__ import annotations

import pytest

from everwrite.crdt.batch import STATES, encode_batch
from everwrite.crdt.need import Joining
from everwrite.crdt.parts import as_body
from everwrite.replica.receiving.state_records import apply_and_record, has_deferred_joins, join_deferred
from everwrite.replica.repair.exchange import join_in_steps, join_state_batch
from everwrite.replica.repair.leaf_scan import rebuild
from tests.support.compiled import patch_compiled
from tests.support.kinds import SAMPLES
from tests.support.native import MemoryFiles
from tests.support.small_parts import use_small_parts
from tests.support.stores import open_store, replayed, send_changes

KEY = b"large"
MEMBERS = [b"member %05d" % number for number in range(1200)]


@pytest.fixture(autouse=True)
def small(monkeypatch):
    use_small_parts(monkeypatch, 2000)
    patch_compiled(monkeypatch, "everwrite.replica.receiving.large_targets.FREED_WHILE_WAITING", 100)


def pair():
    sender, receiver = (open_store(number, files=MemoryFiles(), now_ms=1_700_000_000_000) for number in (1, 2))
    join_in_steps(receiver)
    receiver.defer_freeing()
    return sender, receiver


def count_steps(apply):
    steps = 0
    while isinstance(cause := apply(), Joining):
        while cause.step():
            steps += 1
    return steps


def assert_same(sender, receiver):
    assert receiver.digest() == sender.digest() == replayed(receiver).digest()
    assert (receiver.digest_leaves(), receiver.verify().damages) == (rebuild(receiver), [])


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["set", "map", "sorted set", "sequence", "stream"])
def test_a_write_to_a_deleted_collection_waits_while_that_is_freed_in_steps(kind):
    sender, receiver = pair()
    for key in (b"another", KEY):
        for number in range(4000):
            SAMPLES[kind].write(sender, key, number)
    send_changes(sender, receiver)
    del sender[b"another"], sender[KEY]
    SAMPLES[kind].write(sender, KEY, 1)
    [batch] = sender.changes(receiver.applied)
    assert count_steps(lambda: receiver.apply_batch(batch)) >= 12
    assert receiver.free_deleted(1000) == 1000, "the other key has not held up the write"
    assert_same(sender, receiver)


def test_a_write_to_a_small_deleted_collection_does_not_wait():
    sender, receiver = pair()
    sender.set(KEY).add(*MEMBERS)
    send_changes(sender, receiver)
    del sender[KEY]
    sender.set(KEY).add(b"new")
    assert [receiver.apply_batch(batch) for batch in sender.changes(receiver.applied)] == [None]
    assert_same(sender, receiver)


def diverged(is_deleted):
    """The sender has a small state of a key that is large at the receiver, or was until a delete."""
    sender, receiver = pair()
    receiver.set(KEY).add(*MEMBERS)
    if is_deleted:
        del receiver[KEY]
    sender.set(KEY).add(b"remote")
    sender[b"small"] = b"1"
    return sender, receiver, as_body([sender.key_state(b"\2" + key) for key in (KEY, b"small")])


@pytest.mark.parametrize("is_deleted", [False, True])
@pytest.mark.parametrize("is_recorded", [False, True])
def test_a_resync_goes_on_while_a_small_state_is_joined_into_a_large_key(is_recorded, is_deleted):
    _, receiver, body = diverged(is_deleted)
    batch = encode_batch(STATES, [], 2, body, resync=7, index=0)
    assert (apply_and_record(receiver, batch) if is_recorded else receiver.apply_batch(batch)) is None
    assert (receiver[b"small"], b"remote" in receiver.set(KEY), has_deferred_joins(receiver)) == (b"1", False, True)
    added = []
    while join_deferred(receiver):
        if len(added) < 20:
            added.append(b"meanwhile %d" % len(added))
            receiver.set(KEY).add(added[-1])
    assert added
    assert set(receiver.set(KEY)) == {b"remote", *added, *(() if is_deleted else MEMBERS)}
    assert replayed(receiver).digest() == receiver.digest()
    assert (receiver.digest_leaves(), receiver.verify().damages) == (rebuild(receiver), [])


def test_a_claim_waits_for_such_a_join():
    sender, receiver, _ = diverged(False)
    steps = [count_steps(lambda batch=batch: receiver.apply_batch(batch)) for batch in sender.resync_batches({})]
    assert (steps[0], steps[-1] > 10) == (0, True)
    assert (len(receiver.set(KEY)), receiver.applied[sender.origin]) == (1201, sender.last_timestamp)


def test_anti_entropy_joins_such_a_state_in_steps():
    _, receiver, body = diverged(False)
    assert count_steps(lambda: join_state_batch(receiver, body, 2, "scope", in_steps=True)) > 10
    assert (len(receiver.set(KEY)), receiver[b"small"]) == (1201, b"1")

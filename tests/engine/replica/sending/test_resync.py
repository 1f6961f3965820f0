"""Whole states for a receiver that the log no longer serves: only the one they were made for may believe the claim."""

from __future__ import annotations

import math

import pytest

from everwrite import GapError, ProtocolError, StorageError
from everwrite.api.database import Database, open_database
from everwrite.crdt.batch import decode_batch, encode_batch
from everwrite.server.replication.protocol.protocol import Identity, Role, State
from everwrite.server.replication.protocol.receiver import Receiver
from everwrite.server.replication.protocol.session import Session
from everwrite.server.replication.protocol.settings import ReplicationSettings
from everwrite.server.replication.protocol.wire.messages import Batch, Message, Relayed, Resync, ResyncEnd
from tests.support.native import MemoryFiles


def open_store(store_id: int) -> Database:
    return open_database("/data", "os", files=MemoryFiles(), background=False, store_id=store_id)


def test_states_and_their_claim_bring_a_store_up_to_date() -> None:
    sender, receiver = open_store(1), open_store(2)
    sender[b"k"] = b"v"
    sender.set(b"s").add(b"x")
    for batch in sender.resync_batches(receiver.applied):
        receiver.apply(batch)
    assert receiver[b"k"] == b"v"
    assert list(receiver.set(b"s")) == [b"x"]
    assert receiver.applied == sender.applied


def test_a_state_whose_context_does_not_cover_an_element_is_refused() -> None:
    sender, receiver = open_store(1), open_store(2)
    sender.set(b"s").add(b"x")
    states = decode_batch(next(sender.resync_batches({})))
    # The last mention of the origin is the element's dot.
    before, _, after = states.body.rpartition(sender.origin.to_bytes(8, "little"))
    body = before + (9 << 16).to_bytes(8, "little") + after
    with pytest.raises(ProtocolError, match="malformed batch"):
        receiver.apply(encode_batch(states.kind, states.spans, states.count, body, resync=states.resync))
    assert len(receiver) == 0


def test_a_claim_is_not_for_a_store_that_lacks_what_was_left_out() -> None:
    sender, near, far = open_store(1), open_store(2), open_store(3)
    sender[b"old"] = b"1"
    for batch in sender.changes(near.applied):
        near.apply(batch)
    sender[b"new"] = b"2"
    # `near` has the old key, so it isn't among the states.
    *states, claim = sender.resync_batches(near.applied)
    for batch in states:
        far.apply(batch)
    with pytest.raises(GapError) as refusal:
        far.apply(claim)
    assert (refusal.value.origin, refusal.value.held) == (sender.origin, 0)
    assert refusal.value.required == near.applied[sender.origin]
    assert dict(far.applied) == {}
    for batch in sender.changes(far.applied):
        far.apply(batch)
    assert dict(far) == {b"old": b"1", b"new": b"2"}


def test_states_of_one_resync_do_not_complete_the_claim_of_another() -> None:
    sender, near, far = open_store(1), open_store(2), open_store(3)
    sender[b"old"] = b"1"
    for batch in sender.changes(near.applied):
        near.apply(batch)
    sender[b"new"] = b"2"
    *for_near, _ = sender.resync_batches(near.applied)
    *_, claim_for_far = sender.resync_batches(far.applied)
    for batch in for_near:
        far.apply(batch)
    with pytest.raises(GapError):
        far.apply(claim_for_far)
    assert dict(far.applied) == {}


# Keys that a batch of a resync may be about, at most.
BATCH_KEYS = 5000


def test_a_resync_goes_on_in_steps_where_few_keys_differ() -> None:
    """Whoever sends it has heartbeats to send in between."""
    sender, receiver = open_store(1), open_store(2)
    sender.put_many((b"old%05d" % number, b"v") for number in range(4 * BATCH_KEYS))
    for batch in sender.changes(receiver.applied):
        receiver.apply(batch)
    sender[b"zz"] = b"new"
    *states, claim = sender.resync_batches(receiver.applied)
    assert len(states) >= 4
    for batch in [*states, claim]:
        receiver.apply(batch)
    assert receiver[b"zz"] == b"new"
    assert receiver.applied == sender.applied


def test_a_stream_stops_where_much_of_the_log_is_not_for_its_receiver() -> None:
    sender, other, receiver = open_store(1), open_store(2), open_store(3)
    stream = sender.open_stream({}, {sender.store_id})
    # With two origins in each batch, the stream has to read their changes.
    sender[b"k"] = b"first"
    other.apply(stream.next_batch())
    receiver.apply(next(iter(sender.changes({}))))
    for number in range(200):
        other[b"%05d" % number] = bytes(10_000)
    for batch in other.changes(sender.applied):
        sender.apply(batch)
    sender[b"k"] = b"v"
    pauses = 0
    while not stream.caught_up():
        batch = stream.next_batch(log_bytes=500_000)
        if batch is not None:
            receiver.apply(batch)
        pauses += batch is None
    assert pauses >= 3
    assert dict(receiver) == {b"k": b"v"}


def forgetful_sender(receiver: Database, author: Database) -> Database:
    """A store that has deleted and forgotten all that the receiver has, and a key that only the author still has."""
    sender = open_store(1)
    sender.put_many((b"old%05d" % number, b"v") for number in range(2 * BATCH_KEYS))
    for batch in sender.changes(receiver.applied):
        receiver.apply(batch)
    author[b"first"] = b"v"
    for batch in author.changes(sender.applied):
        sender.apply(batch)
    sender.clear()
    sender[b"new"] = b"v"
    sender.collect()
    sender.compact()
    return sender


def test_what_a_sender_has_forgotten_goes_in_steps_also_what_comes_in_between() -> None:
    receiver, author = open_store(2), open_store(3)
    sender = forgetful_sender(receiver, author)
    *states, claim = sender.resync_batches(receiver.applied)
    for batch in states:
        receiver.apply(batch)
    before = receiver.applied
    assert receiver.settle(claim)
    assert BATCH_KEYS < len(receiver) < 2 * BATCH_KEYS
    # Its place in the order of keys has been passed; nobody will tell of its end again.
    for batch in author.changes(receiver.applied):
        receiver.apply(batch)
    assert receiver[b"first"] == b"v"
    steps = 0
    while receiver.settle(claim):
        steps += 1
    assert steps >= 2
    assert receiver.applied == {**before, **author.applied}
    assert receiver.apply_batch(claim) is None
    assert dict(receiver) == {b"new": b"v"}
    assert receiver.applied == sender.applied
    assert receiver.digest() == sender.digest()


def test_a_crash_in_the_middle_of_the_end_of_a_resync_is_harmless() -> None:
    files = MemoryFiles()
    receiver = open_database("/data", files=files, background=False, store_id=2)
    sender = forgetful_sender(receiver, open_store(3))
    *states, claim = sender.resync_batches(receiver.applied)
    for batch in states:
        receiver.apply(batch)
    before = receiver.applied
    assert receiver.settle(claim)
    receiver.commit_log()
    left = dict(receiver)
    files.crash("all")
    receiver = open_database("/data", files=files, background=False, store_id=2)
    assert dict(receiver) == left
    assert receiver.applied == before
    with pytest.raises(GapError):
        receiver.settle(claim)
    for batch in sender.resync_batches(receiver.applied):
        receiver.apply(batch)
    assert dict(receiver) == {b"new": b"v"}
    assert receiver.digest() == sender.digest()


def test_the_last_part_of_a_state_can_be_repeated_after_a_failed_read() -> None:
    files = MemoryFiles()
    sender = open_store(1)
    receiver = open_database("/data", "os", files=files, background=False, mapped_reads=False, block_cache_bytes=0)
    receiver[b"large"] = b"old"
    receiver.compact()
    for field in b"a", b"b":
        sender.map(b"large")[field] = bytes(1 << 20)
    *first, last, claim = sender.resync_batches({})
    assert first
    for batch in first:
        receiver.apply_batch(batch)
    files.fail("read", path=".table", times=-1)
    with pytest.raises(StorageError):
        receiver.apply_batch(last)
    files.heal()
    for batch in last, claim:
        receiver.apply_batch(batch)
    assert receiver.applied.items() >= dict(sender.applied).items()


def test_what_is_relayed_while_a_resync_ends_takes_nothing_of_it() -> None:
    sender, receiver = open_store(1), open_store(2)
    sender.put_many((b"old%06d" % number, b"v") for number in range(10_000))
    for batch in sender.changes(receiver.applied):
        receiver.apply(batch)
    sender.clear()
    sender[b"new"] = b"v"
    sender.collect()
    sender.compact()
    session = Session(1, Role.RECEIVER, Identity("test", "eu", "eu-0"), 0.0)
    session.state = State.STREAMING
    link = Receiver(session, receiver, ReplicationSettings(window_bytes=1), 0, None, apply_states=None, on_blocked=id)

    def take(message: Message) -> None:
        session.step(type(message))
        link.handle(message)

    take(Resync("far behind"))
    batches = list(sender.resync_batches(receiver.applied))
    for number, batch in enumerate(batches, 1):
        take(Batch(number, 0, 0, batch))
    take(ResyncEnd(len(batches)))
    assert link.settle_at < math.inf  # in portions
    claimed = dict(sender.applied)
    for number in range(3):
        before = dict(sender.applied)
        sender[b"later%d" % number] = b"v"
        for batch in sender.changes(before):
            link.relay(Relayed(sender.store_id, b"", 1, sender.last_timestamp, batch))
    while link.settle_at < math.inf:
        link.settle(0.0)
    assert receiver.applied.items() >= claimed.items()
    assert receiver[b"new"] == b"v"
    assert len(receiver) == 1

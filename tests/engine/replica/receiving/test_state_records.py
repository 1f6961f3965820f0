"""States that a gateway receives are records of its log, which the replicas of its region replay."""

from __future__ import annotations

import pytest

from everwrite.crdt.batch import CHANGES, CLAIM_RECORD, RECORD, STATES, decode_batch, encode_batch
from everwrite.crdt.need import Dependency, Joining, Need
from everwrite.crdt.parts import as_body, split_state
from everwrite.errors import LogCutError, ProtocolError
from everwrite.replica.receiving.state_records import apply_and_record, has_deferred_joins, join_deferred, set_recording
from everwrite.replica.repair.exchange import join_in_steps
from everwrite.replica.repair.read_repair import Conversation
from tests.support.compiled import patch_compiled
from tests.support.native import MemoryFiles
from tests.support.small_parts import use_small_parts
from tests.support.stores import open_store, send_changes

NOW_MS = 1_700_000_000_000
REMOTE, GATEWAY, REPLICA, OTHER = 1, 2, 3, 4
MEMBERS = [b"member %05d" % number for number in range(300)]


@pytest.fixture(autouse=True)
def small(monkeypatch):
    use_small_parts(monkeypatch, 500)
    patch_compiled(monkeypatch, "everwrite.replica.sending.resync.RESYNC_BATCH_BYTES", 500)


def node(number, files=None):
    db = open_store(number, files=files or MemoryFiles(), now_ms=NOW_MS)
    join_in_steps(db)
    set_recording(db, True)
    return db


def remote_with_keys(count=40):
    db = node(REMOTE)
    for number in range(count):
        db[b"key %03d" % number] = b"value %d" % number
    return db


def until_applied(apply, *arguments):
    while isinstance(cause := apply(*arguments), Joining):
        while cause.step():
            pass
    return cause


def record(gateway, batches):
    for batch in batches:
        assert until_applied(apply_and_record, gateway, batch) is None
    gateway.commit_log()


class Link:
    """A stream within a region, whose receiver acknowledges each batch."""

    def __init__(self, sender, receiver, store_ids=(REMOTE, GATEWAY)):
        self.receiver, self.acked, self.kinds = receiver, dict(receiver.applied), []
        self.stream = sender.open_stream(self.acked, store_ids)
        self.stream.replay_records(self.acked)

    def run(self, batches=None):
        while batches != len(self.kinds) and (batch := self.stream.next_batch()) is not None:
            self.kinds.append(decode_batch(batch).kind)
            assert until_applied(self.receiver.apply_in_order, batch, ()) is None
            self.receiver.commit_log()
            self.acked.update(self.receiver.applied)
        return self


def test_a_replica_replays_a_resync_between_the_gateways_writes_and_then_follows_the_log():
    remote, gateway, replica = remote_with_keys(), node(GATEWAY), node(REPLICA)
    for number, batch in enumerate(remote.resync_batches(gateway.applied)):
        record(gateway, [batch])
        gateway[b"local %d" % number] = b"1"
    remote[b"later"] = b"1"
    send_changes(remote, gateway)
    link = Link(gateway, replica).run()
    assert link.kinds[:4] == [RECORD, CHANGES, RECORD, CHANGES]
    assert link.kinds[-2:] == [CLAIM_RECORD, CHANGES]
    assert (replica.digest(), replica.applied) == (gateway.digest(), gateway.applied)
    assert replica[b"key 039"] == b"value 39"


def test_a_replica_relays_the_records_of_a_dead_gateway():
    remote, gateway, ahead, behind = remote_with_keys(), node(GATEWAY), node(REPLICA), node(OTHER)
    record(gateway, remote.resync_batches({}))
    Link(gateway, ahead).run()
    Link(gateway, behind).run(2)
    assert len(Link(ahead, behind).run().kinds) >= 2
    assert (behind.digest(), behind.applied) == (remote.digest(), gateway.applied)


def test_another_region_gets_only_the_markers():
    remote, gateway, third = remote_with_keys(), node(GATEWAY), node(OTHER)
    record(gateway, remote.resync_batches({}))
    stream = gateway.open_stream({}, [GATEWAY])
    while (batch := stream.next_batch()) is not None:
        assert decode_batch(batch).kind not in (RECORD, CLAIM_RECORD)
        assert third.apply_batch(batch) is None
    assert (len(third), third.applied) == (0, {gateway.origin: gateway.last_timestamp})


def test_a_stream_waits_at_a_claim_that_its_receiver_replays_from_another_link():
    remote, gateway, leader, follower = remote_with_keys(), node(GATEWAY), node(REPLICA), node(OTHER)
    record(gateway, remote.resync_batches({}))
    Link(gateway, leader).run()
    leader[b"after the claim"] = b"1"
    link = Link(leader, follower, (REMOTE, REPLICA)).run()
    assert link.stream.awaits_claim
    Link(gateway, follower).run()
    link.acked.update(follower.applied)
    link.run()
    assert follower.digest() == leader.digest()


def test_a_replica_that_lacks_a_record_refuses_the_claim_and_needs_a_resync():
    remote, gateway, replica = remote_with_keys(), node(GATEWAY), node(REPLICA)
    batches = list(remote.resync_batches({}))
    record(gateway, batches[:1])
    assert replica.apply_batch(gateway.open_stream({}, [GATEWAY]).next_batch()) is None  # the marker alone
    record(gateway, batches[1:])
    with pytest.raises(LogCutError):
        Link(gateway, replica).run()
    assert replica.applied == {gateway.origin: gateway.last_timestamp}
    assert b"key 000" not in replica


@pytest.mark.parametrize("flushed", [False, True])
def test_both_stores_count_their_records_again_after_a_restart(flushed):
    files = MemoryFiles(), MemoryFiles()
    remote, gateway, replica = remote_with_keys(), node(GATEWAY, files[0]), node(REPLICA, files[1])
    batches = list(remote.resync_batches({}))
    record(gateway, batches[:1])
    Link(gateway, replica).run()
    if flushed:
        replica.compact_all(True)
    record(gateway, batches[1:3])
    Link(gateway, replica).run()
    gateway.close()
    replica.close()
    gateway, replica = node(GATEWAY, files[0]), node(REPLICA, files[1])
    assert gateway.unfinished_transfers() == replica.unfinished_transfers() == {decode_batch(batches[0]).resync: 3}
    record(gateway, batches[3:])
    Link(gateway, replica).run()
    assert (replica.digest(), replica.applied) == (remote.digest(), gateway.applied)


def test_a_large_key_is_joined_beside_the_stream_and_before_the_claim():
    files = MemoryFiles()
    remote, gateway, replica = node(REMOTE), node(GATEWAY), node(REPLICA, files)
    remote.set(b"large").add(*MEMBERS)
    *states, claim = remote.resync_batches({})
    for batch in states:
        assert apply_and_record(gateway, batch) is None
    gateway[b"local"] = b"1"
    link = Link(gateway, replica).run()
    assert (b"local" in replica, b"large" in replica, has_deferred_joins(replica)) == (True, False, True)
    record(gateway, [claim])
    link.run()
    assert sorted(replica.set(b"large")) == MEMBERS
    replica.close()
    assert node(REPLICA, files).digest() == gateway.digest()


def test_a_write_to_a_large_key_waits_for_the_replicas_join_instead_of_a_pull():
    remote, gateway, replica = node(REMOTE), node(GATEWAY), node(REPLICA)
    remote.set(b"large").add(*MEMBERS)
    record(gateway, list(remote.resync_batches({}))[:-1])
    while join_deferred(gateway):
        pass
    gateway.set(b"large").remove(MEMBERS[0])
    Link(gateway, replica).run()
    assert sorted(replica.set(b"large")) == MEMBERS[1:]


def test_a_restart_among_the_parts_of_a_key_makes_the_replica_refuse_the_claim():
    files = MemoryFiles()
    remote, gateway, replica = node(REMOTE), node(GATEWAY), node(REPLICA, files)
    remote.set(b"large").add(*MEMBERS)
    record(gateway, batches := list(remote.resync_batches({})))
    Link(gateway, replica).run(len(batches) - 4)
    replica.close()
    replica = node(REPLICA, files)
    with pytest.raises(LogCutError):
        Link(gateway, replica).run()
    assert remote.origin not in replica.applied


def test_a_replica_settles_its_own_keys_by_a_recorded_horizon():
    remote, gateway, replica = remote_with_keys(), node(GATEWAY), node(REPLICA)
    send_changes(remote, replica)
    del remote[b"key 007"]
    remote.raise_horizon(remote.applied)
    remote.compact_all()
    record(gateway, remote.resync_batches({}))
    stream = gateway.open_stream({**replica.applied, **remote.applied}, [GATEWAY])
    stream.replay_records({})
    while (batch := stream.next_batch()) is not None:
        assert until_applied(replica.apply_in_order, batch, ()) is None
    assert b"key 007" not in replica
    assert (replica.digest(), replica.horizon) == (remote.digest(), remote.horizon)


def test_a_replica_needs_no_pull_for_a_write_that_builds_on_a_repaired_state():
    remote, gateway, replica = node(REMOTE), node(GATEWAY), node(REPLICA)
    remote.set(b"tags").add(b"a", b"b")
    gateway.join_piece(remote.answer(gateway.question([b"tags"])), Conversation(recorded=True))
    gateway.set(b"tags").remove(b"a")
    assert isinstance(node(OTHER).apply_batch(gateway.open_stream({}, [GATEWAY]).next_batch()), Need)
    Link(gateway, replica).run()
    assert list(replica.set(b"tags")) == [b"b"]


def test_a_repaired_state_waits_for_the_transaction_that_it_is_part_of():
    remote, gateway, replica = node(REMOTE), node(GATEWAY), node(REPLICA)
    with remote.batch() as batch:
        batch.put(b"x", b"-1")
        batch.put(b"y", b"1")
    send_changes(remote, gateway)
    remote[b"x"] = b"-2"
    gateway.join_piece(remote.answer(gateway.question([b"x"])), Conversation(recorded=True))
    gateway.commit_log()
    data = Link(gateway, replica, [GATEWAY]).stream.next_batch()
    assert isinstance(replica.apply_in_order(data, ()), Dependency)
    assert b"x" not in replica
    Link(gateway, replica, [REMOTE]).run()
    assert replica.apply_in_order(data, ()) is None
    assert (replica[b"x"], replica[b"y"]) == (b"-2", b"1")


def test_a_replica_gets_the_state_that_the_gateway_has_pulled():
    third, remote, gateway, replica = node(OTHER), node(REMOTE), node(GATEWAY), node(REPLICA)
    third.set(b"tags").add(b"a", b"b")
    send_changes(third, remote)
    remote.set(b"tags").remove(b"a")
    batch = remote.open_stream({}, [REMOTE]).next_batch()
    need = gateway.apply_batch(batch)
    gateway.supply_state(need, remote.key_state(need.namespace_key))
    assert gateway.apply_batch(batch) is None
    gateway.commit_log()
    assert replica.apply_batch(Link(gateway, replica).stream.next_batch()) is None
    assert list(replica.set(b"tags")) == [b"b"]
    assert replica.statistics()["pulled_bytes_kept"] == 0


def test_a_part_must_be_alone_in_its_record():
    remote, replica = node(REMOTE), node(REPLICA)
    remote.set(b"large").add(*MEMBERS)
    parts = split_state(remote.key_state(b"\2large"))[:2]
    with pytest.raises(ProtocolError, match="not alone"):
        replica.apply_batch(encode_batch(RECORD, [(remote.origin, 0, 5)], 2, as_body(parts), resync=1))
    assert replica.applied == {}


@pytest.mark.parametrize(
    ("kind", "spans", "body"),
    [
        (RECORD, [], b""),
        (RECORD, [(1 << 16, 5, 5)], b""),
        (RECORD, [(1 << 16, 0, 5)], b"\3abc"),
        (CLAIM_RECORD, [(1 << 16, 0, 5)], b"no batch"),
        (CLAIM_RECORD, [(1 << 16, 0, 5)], encode_batch(STATES, [], 0, b"")),
    ],
)
def test_a_malformed_record_changes_nothing(kind, spans, body):
    replica = node(REPLICA)
    with pytest.raises(ProtocolError, match="malformed batch"):
        replica.apply_batch(encode_batch(kind, spans, 0, body))
    assert replica.applied == {}

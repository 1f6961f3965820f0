"""The answers to pulls while a leader has uncommitted writes."""

from everwrite.server.replication.protocol.catchup.committed_states import CommittedStates
from everwrite.server.replication.protocol.wire.messages import Pull
from tests.engine.replica.log.test_ordered_writes import BITS, leader, partition_of


def test_a_pull_that_outlasts_the_want_of_its_partition_gets_no_uncommitted_state():
    db, writes, tail = leader()
    db[b"string"] = b"uncommitted"
    db[b"counter"] = b"committed"
    stuck = 1 << partition_of(b"string", BITS)
    writes.set_uncommitted([(*tail[:3], stuck.to_bytes(2, "little"))], BITS)
    states, wanted = CommittedStates(db), (0xFFFF ^ stuck).to_bytes(2, "little")
    pull = Pull(b"\2string", db.origin, db.last_timestamp)
    assert states.new_view(wanted).state_before(pull.key, pull.origin, pull.timestamp) == db.key_state(pull.key)
    assert states.answer(0.0, pull, states.number(pull), wanted) is None

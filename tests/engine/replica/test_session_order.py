"""What is written after something was seen: whoever reads it, in whatever store, has seen that, too."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any

from everwrite.api.database import Database, open_database
from everwrite.crdt.tokens import merge, positions_in
from everwrite.replica.repair.read_repair import seen_by_writers, write_after
from everwrite.server.common.placement.ring import RingNode, initial_ring
from everwrite.server.replication.protocol.peer import PeerTable
from everwrite.server.replication.protocol.protocol import Identity
from everwrite.server.replication.protocol.reports import announce_origin
from everwrite.server.requests.sessions.causal_sessions import Sessions
from tests.support.stores import open_store


def bring(one: Database, other: Database) -> None:
    """Let the log of a store get to another one, with its own updates alone."""
    batches = one.open_stream(other.applied, [one.store_id])
    while (batch := batches.next_batch(1000, 1 << 20)) is not None:
        while (need := other.apply_batch(batch)) is not None:
            other.supply_state(need, one.key_state(need.namespace_key))
    batches.close()


def three() -> tuple[Database, Database, Database]:
    first, second, third = (open_store(number, now_ms=1_700_000_000_000) for number in (1, 2, 3))
    return first, second, third


def test_what_a_peer_may_yet_send_of_a_node_that_has_left_is_not_passed_over() -> None:
    here, gone = open_store(1), open_store(2)
    announce_origin(gone, Identity("test", "us", "us-a"))
    bring(gone, here)
    gone[b"question"] = b"?"
    here[b"answer"] = b"!"
    write_after(here, [b"answer"], {gone.origin: gone.last_timestamp})
    here[b"answer"] = b"!!"
    peers = PeerTable("eu", [])
    peer = peers.settle(Identity("test", "us", "us-b"))
    rings = {"us": initial_ring("us", [RingNode("us-b")], 16, 1)}
    others: Any = SimpleNamespace(servers={})
    sessions = Sessions(here, others, others, lambda: rings, peers.ahead)
    peer.told(3 << 16, dict(gone.applied))
    assert gone.origin not in sessions.seen({}, [b"answer"]), "who has it isn't connected"
    peer.receiver = others
    assert sessions.seen({}, [b"answer"])[gone.origin] == gone.last_timestamp
    peer.told(4 << 16, dict(here.applied))
    assert gone.origin not in sessions.seen({}, [b"answer"]), "nobody has it"


def seen(store: Database, key: bytes) -> dict[int, int]:
    """What a session has seen that reads the key."""
    return merge(positions_in(store.question([key])), seen_by_writers(store, [key]))


def test_who_reads_it_has_seen_what_its_writer_had() -> None:
    first, second, third = three()
    first.put(b"read", b"1")
    bring(first, second)
    token = seen(second, b"read")
    write_after(second, [b"written"], token)
    second.put(b"written", b"2")
    bring(second, third)
    assert third.get(b"written") == b"2"
    assert third.get(b"read") is None
    assert seen(third, b"written")[first.origin] == token[first.origin]
    # Nothing is lost of what comes later.
    bring(second, first)
    first.put(b"written", b"3")
    bring(first, third)
    assert (third.get(b"read"), third.get(b"written")) == (b"1", b"3")


def test_it_may_be_of_the_same_key() -> None:
    first, second, third = three()
    first.map(b"k")[b"answer"] = b""
    bring(first, third)
    first.map(b"k")[b"question"] = b"1"
    bring(first, second)
    write_after(second, [b"k"], seen(second, b"k"))
    second.map(b"k")[b"answer"] = b"2"
    bring(second, third)
    assert dict(third.map(b"k").items()) == {b"answer": b"2"}
    assert seen(third, b"k")[first.origin] == first.last_timestamp


def test_a_set_keeps_what_others_have_added() -> None:
    first, second, third = three()
    first.set(b"s").add(b"one")
    first.put(b"read", b"1")
    bring(first, second)
    write_after(second, [b"s"], seen(second, b"read"))
    second.set(b"s").add(b"two")
    bring(second, third)
    # The log of the first is late: whoever reads the set now knows what to wait for.
    assert seen(third, b"s")[first.origin] == first.last_timestamp
    bring(first, third)
    assert set(third.set(b"s")) == {b"one", b"two"}
    second.set(b"s").remove(b"one")
    bring(second, third)
    assert set(third.set(b"s")) == {b"two"}


def test_what_a_writer_had_seen_is_no_update_of_the_key() -> None:
    """Were it part of the key's context, updates under way would be taken for known, and lost."""
    first, second, third = three()
    first.put(b"other", b"1")
    first.put(b"k", b"1")
    late = seen(first, b"other")
    # The second store is told of the token alone, and has nothing of the first.
    write_after(second, [b"k"], {first.origin: first.last_timestamp})
    second.set(b"k").add(b"m")
    bring(second, third)
    bring(first, third)
    bring(first, second)
    for store in second, third:
        assert store.get(b"other") == b"1"
        assert positions_in(store.question([b"k"])) == {
            first.origin: first.last_timestamp,
            second.origin: second.last_timestamp,
        }
    assert late[first.origin] < first.last_timestamp


def test_states_bring_it_and_a_store_keeps_it(tmp_path: Path) -> None:
    first, second, third = three()
    first.put(b"read", b"1")
    bring(first, second)
    token = seen(second, b"read")
    write_after(second, [b"k"], token)
    second.put(b"k", b"2")
    third.join_states(second.answer(third.question([b"k"])))
    assert seen_by_writers(third, [b"k"]) == token
    with open_database(tmp_path / "store") as kept:
        bring(second, kept)
    with open_database(tmp_path / "store") as kept:
        assert seen_by_writers(kept, [b"absent", b"k"]) == token
        assert kept[b"k"] == b"2"


def test_what_every_store_has_is_let_go() -> None:
    first, second, _ = three()
    first.put(b"read", b"1")
    bring(first, second)
    write_after(second, [b"k", b"gone"], seen(second, b"read"))
    second.put(b"k", b"2")
    second.put(b"gone", b"2")
    second.delete(b"gone")
    second.raise_horizon(second.applied)
    assert seen_by_writers(second, [b"k", b"gone"]) == {}
    second.compact()
    assert second.stats()["table_entries"] == 2, "of the keys there are, and nothing else"
    before = second.last_timestamp
    write_after(second, [b"k"], seen(second, b"read"))
    assert second.last_timestamp == before


def test_nothing_is_written_for_what_comes_first_anyway() -> None:
    first, second, _ = three()
    first.put(b"read", b"1")
    bring(first, second)
    second.put(b"own", b"1")
    before = second.last_timestamp
    write_after(second, [b"k"], {second.origin: before})
    assert second.last_timestamp == before
    write_after(second, [b"k"], seen(second, b"read"))
    after = second.last_timestamp
    assert before < after
    write_after(second, [b"k"], seen(second, b"read"))
    assert second.last_timestamp == after

"""A region of several nodes: who counts as a replica, what they hold, and what they are asked. No I/O."""

from __future__ import annotations

from itertools import pairwise

import pytest

from everwrite.errors import ReadOnlyError
from everwrite.server.common.placement.ring import quorum_of
from everwrite.server.replication.protocol.ring.membership import Membership
from everwrite.server.replication.protocol.settings import ReplicationSettings
from everwrite.server.replication.protocol.wire.messages import Ask, Batch, Heartbeat
from everwrite.server.replication.replicator.region import Completeness
from tests.support.doubles.fake_store import EPOCH_MS, FakeStore
from tests.support.replication import Network, Node, errors, messages, one_region, two_regions

SETTINGS = ReplicationSettings()


def shown(node: Node) -> tuple[int, int, bool]:
    last = node.region[-1]
    return len(last.members), last.living, last.recovering


def held(node: Node, replicas: int) -> int:
    """The newest timestamp up to which so many members hold the node's own updates."""
    return sorted(node.region[-1].acked, reverse=True)[replicas - 1]


def test_a_quorum_is_a_majority() -> None:
    assert [quorum_of(replicas) for replicas in range(1, 8)] == [1, 2, 2, 3, 3, 4, 4]


# -- the view -----------------------------------------------------------------------------------------


def test_a_node_alone_is_a_region_that_holds_everything() -> None:
    _, us, _ = two_regions()
    assert [shown(us)] == [(1, 1, False)]
    assert us.region[-1].acked == (2**64 - 1,)
    assert not list(us.store.system_items(b"replica/"))


def test_nodes_of_a_region_find_each_other() -> None:
    _, nodes = one_region(3)
    assert [shown(node) for node in nodes] == [(3, 3, False)] * 3


def test_a_change_leaves_at_once_and_those_behind_it_with_the_acknowledgement() -> None:
    network, [a, b, c] = one_region(3, settings=ReplicationSettings(report_interval=60.0))
    a.set(b"first", b"")
    network.run(0.05)  # past the report that follows
    before = len(messages(a, Batch))
    for number in range(30):
        a.set(b"%d" % number, b"")
    assert [batch.changes for *_, batch in messages(a, Batch)[before:]] == [1, 1]
    network.run(0.0011)
    assert b.store.get(b"0") == c.store.get(b"0") == b""
    network.run(0.0025)
    assert [batch.changes for *_, batch in messages(a, Batch)[before:]] == [1, 1, 29, 29]
    assert b.store.get(b"29") == c.store.get(b"29") == b""


def test_many_changes_do_not_wait_for_an_acknowledgement() -> None:
    _, [a, _] = one_region(2)
    before = len(messages(a, Batch))
    for number in range(1 + SETTINGS.flush_changes):
        a.set(b"%d" % number, b"")
    assert [batch.changes for *_, batch in messages(a, Batch)[before:]] == [1, SETTINGS.flush_changes]


def test_a_replica_that_no_quorum_waits_for_gets_few_batches_and_misses_nothing() -> None:
    network, (a, b, c) = one_region(3)

    def write(awaited: tuple[str, ...] | None) -> int:
        timestamp = a.store.set(b"k", b"v", None)
        a.perform(a.replicator.local_write(network.now, awaited))
        network.run(0.005)
        return timestamp

    def held(node: Node) -> int:
        return node.store.applied[a.store.origin]

    for _ in range(100):
        assert write((b.identity.node,)) <= held(b)
    assert c.replicator.statistics()["received_batches"] < 20
    assert write((c.identity.node,)) <= held(c)
    assert write(None) <= min(held(b), held(c))
    last = write((b.identity.node,))
    network.run(network.settings.relaxed_interval)
    assert held(c) >= last


def test_peers_keep_up_unless_one_has_lacked_a_change_for_long() -> None:
    network, (a, b) = one_region(2)
    a.set(b"k", b"1")
    assert a.replicator.peers_keep_up(network.now)
    network.cut(a.name, b.name)
    a.set(b"k", b"2")
    for seconds in (1.5, 2 * network.settings.dead_after):
        network.run(seconds)
        assert not a.replicator.peers_keep_up(network.now)
    network.heal(a.name, b.name)
    network.run_until(lambda: a.replicator.peers_keep_up(network.now))
    assert b.store.applied[a.store.origin] == a.store.last_timestamp


def test_many_relaxed_followers_wait_longer_unless_they_ask() -> None:
    network, [a, b, c, d] = one_region(4)
    for _ in range(2):
        timestamp = a.store.set(b"k", b"v", None)
        a.perform(a.replicator.local_write(network.now, (b.identity.node,)))
        network.run(network.settings.relaxed_interval / 10)
    network.run(network.settings.relaxed_interval)
    assert max(node.store.applied[a.store.origin] for node in (c, d)) < timestamp
    c.ask([b"other"], 3, 1.0)
    network.run(network.settings.relaxed_interval / 5)
    assert d.store.applied[a.store.origin] < timestamp <= c.store.applied[a.store.origin]
    network.run(network.settings.relaxed_interval)
    assert d.store.applied[a.store.origin] >= timestamp


def test_nothing_waits_for_the_acknowledgements_of_a_slow_link() -> None:
    network, [a, b] = one_region(2)
    network.heal(a.name, b.name, 0.05)
    a.set(b"first", b"")
    network.run(0.5)
    before = len(messages(a, Batch))
    for number in range(3):
        a.set(b"%d" % number, b"")
    assert len(messages(a, Batch)) == before + 3


def test_the_heartbeats_of_a_region_fall_in_step() -> None:
    network, nodes = one_region(3)
    for node, seconds in zip(nodes, (0.07, 0.06, 3.0), strict=True):
        node.halt()
        node.boot()
        network.run(seconds)
    since = network.now
    network.run(2.0)
    times = sorted(at for node in nodes for at, _ in messages(node, Heartbeat) if at > since)
    assert sum(later - earlier > 0.01 for earlier, later in pairwise(times)) <= 10
    # Five a second from each sender, and at most one from each receiver.
    assert 6 * 10 <= len(times) <= 6 * (11 + 2)


def test_batches_and_acknowledgements_cause_no_housekeeping(monkeypatch: pytest.MonkeyPatch) -> None:
    network, nodes = one_region(3)
    looks: list[float] = []
    for node in nodes:
        look = node.replicator.filling.note_changes
        monkeypatch.setattr(node.replicator.filling, "note_changes", lambda now, f=look: looks.append(now) or f(now))
    for number in range(200):
        timestamp = nodes[0].set(b"%d" % number, b"")
        network.run(0.005)
        assert number == 0 or held(nodes[0], 3) >= timestamp
    # Heartbeats and timers of one second, beside 1,400 events of data.
    assert len(looks) < 150


def test_a_quorum_holds_what_a_majority_has_committed() -> None:
    network, [a, b, c] = one_region(3)
    network.cut(a.name, c.name)
    timestamp = a.set(b"key", b"value")
    network.run(0.01)
    assert held(a, 2) >= timestamp > held(a, 3)
    network.heal(a.name, c.name, 0.001)
    network.run_until(lambda: held(a, 3) >= timestamp)
    assert b.store.get(b"key") == c.store.get(b"key") == b"value"


def test_what_is_applied_and_not_committed_is_not_held() -> None:
    network, [a, b] = one_region(2)
    network.commit_seconds = 0.1
    timestamp = a.set(b"key", b"value")
    network.run(0.09)
    assert b.store.get(b"key") is not None
    assert held(a, 2) < timestamp
    network.run(0.02)
    assert held(a, 2) >= timestamp


def test_a_lost_connection_counts_at_once() -> None:
    network, [a, b, _] = one_region(3)
    b.halt()
    network.run(0.0011)
    assert shown(a) == (3, 2, False)
    b.boot()
    network.run_until(lambda: shown(a) == (3, 3, False), seconds=1.0)


def test_a_silent_replica_is_suspected_long_before_its_connection_ends() -> None:
    network, [a, b, _] = one_region(3)
    network.cut(a.name, b.name)
    silent = network.run_until(lambda: shown(a) == (3, 2, False))
    assert 0.5 < silent < 1.0
    [status] = [status for status in a.replicator.statuses(network.now) if status["node"] == "us-b-0"]
    assert status["connected"]
    assert status["alive"] is False
    assert status["phi"] >= 8.0
    network.heal(a.name, b.name, 0.001)
    network.run_until(lambda: shown(a) == (3, 3, False), seconds=8.0)


def test_a_node_that_stood_still_itself_suspects_nobody() -> None:
    network, [a, *_] = one_region(3)
    network.now += 5.0
    for peer in a.replicator.peers:
        for link in (peer.receiver, peer.sender):
            assert link is not None
            link.session.heard_at = network.now  # else the connections time out
    a.call("timer")
    assert shown(a) == (3, 3, False)
    # From here on silence counts again.
    for _ in range(6):
        network.now += 0.19
        a.call("timer")
    assert shown(a) == (3, 1, False)


def test_peers_of_other_regions_are_no_replicas() -> None:
    network, us, _ = two_regions()
    [status] = us.replicator.statuses(network.now)
    assert status["alive"] is None
    assert status["phi"] is not None


def test_nodes_that_count_differently_refuse_each_other() -> None:
    network = Network()
    network.region_of = dict.fromkeys(("us-a", "us-b", "us-c"), "us")
    a = network.add("us-a", [])
    b, c = network.add("us-b", ["us-a", "us-c"]), network.add("us-c", ["us-a", "us-b"])
    network.run(3.0)
    for node in (b, c):
        assert errors(node)["peer_region_mismatch"] > 0
        assert shown(node) == (3, 1, True)
    assert errors(a)["region_mismatch"] > 0
    told = next(log for log in a.logs if log.event == "region_mismatch")
    assert "says that its region is us-a-0, us-b-0, us-c-0, and this node that it is us-a-0: configure" in told.message


# -- asking -------------------------------------------------------------------------------------------


def cut_off(network: Network, a: Node, b: Node) -> None:
    """Let `b` have no batches of `a`: both connections stand, and the log stays with `a`."""
    for peer in a.replicator.peers:
        if peer.node == b.identity.node:
            assert peer.sender is not None
            peer.sender.unacked_bytes = 1 << 40
    assert network.delay(a, b) is not None


def test_what_another_replica_knows_more_is_there_when_the_question_is_answered() -> None:
    network, [a, b] = one_region(2)
    cut_off(network, a, b)
    a.set(b"key", b"value")
    token = b.ask([b"key", b"absent"], 1, 1.0)
    network.run(0.0015)
    assert token not in b.answered
    assert b.store.get(b"key") is None
    network.run(0.001)
    assert b.answered == {token: 1}
    assert b.store.get(b"key") == b"value"
    assert a.store.applied[a.store.origin] > b.store.applied[a.store.origin]
    assert b.replicator.statistics()["repairs"] == 1
    assert b.replicator.statistics()["answers"] == 1
    assert a.replicator.statistics()["answers_given"] == 1


def test_however_many_ask_at_once_all_get_an_answer() -> None:
    network, [a, b] = one_region(2)
    cut_off(network, a, b)
    keys = [b"%d" % number for number in range(500)]
    for key in keys:
        a.set(key, b"value")
    tokens = [b.ask([key], 1, 1.0) for key in keys]
    network.run(0.01)
    assert b.answered == dict.fromkeys(tokens, 1)
    assert all(b.store.get(key) == b"value" for key in keys)
    assert len(messages(b, Ask)) == SETTINGS.asks_max + 1


def test_what_was_joined_gets_committed() -> None:
    network, [a, b] = one_region(2)
    cut_off(network, a, b)
    a.set(b"key", b"value")
    b.ask([b"key"], 1, 1.0)
    network.run(0.0021)
    commits = b.store.commits
    network.run(0.001)
    assert b.store.commits == commits + 1


def test_a_large_answer_comes_in_pieces_and_others_go_on() -> None:
    network, [a, b] = one_region(2)
    cut_off(network, a, b)
    keys = [b"%d" % number for number in range(40)]
    for key in keys:
        a.set(key, bytes(100_000))
    token = b.ask(keys, 1, 1.0)
    network.run(0.01)
    assert b.answered == {token: 1}
    assert all(b.store.get(key) for key in keys)


def test_a_replica_that_answers_nothing_is_given_up_at_the_deadline() -> None:
    network, [a, b] = one_region(2)
    network.cut(a.name, b.name)
    token = a.ask([b"key"], 1, 0.05)
    network.run(0.049)
    assert a.answered == {}
    network.run(0.002)
    assert a.answered == {token: 0}


def test_only_those_are_asked_who_may_be() -> None:
    network, [a, b, c] = one_region(3)
    for wanted in (b, c, c, b):
        token = a.ask([b"key"], 1, 1.0, (wanted.identity.node,))
        connection = a.sent[-1][1]
        assert a.reached[connection] is wanted
        network.run(0.01)
        assert a.answered[token] == 1
    # Nobody else answers for one that is lost.
    token = a.ask([b"key"], 1, 1.0, (b.identity.node,))
    b.halt()
    network.run(0.01)
    assert a.answered[token] == 0
    assert len(messages(a, Ask)) == 5


def test_who_is_no_member_any_more_answers_nothing() -> None:
    network, [a, b, c] = one_region(3)
    for link in (b, c):
        network.heal(a.name, link.name, 0.1)
    peers = {peer.node: peer for peer in a.replicator.peers}
    token = a.ask([b"key"], 2, 1.0)
    a.replicator.region.set_members(network.now, [peers[c.identity.node]])
    a.call("local_write")
    assert a.answered == {token: 0}
    assert a.region[-1].members == ("us-a-0", "us-c-0")
    network.run(0.5)
    token = a.ask([b"key"], 1, 1.0)
    network.run(0.5)
    assert a.answered[token] == 1
    a.replicator.region.set_members(network.now, [peers[b.identity.node], peers[c.identity.node]])
    token = a.ask([b"key"], 2, 1.0)
    network.run(0.5)
    assert a.answered[token] == 2
    assert a.region[-1].members == ("us-a-0", "us-b-0", "us-c-0")


def test_a_lost_replica_is_replaced() -> None:
    network, [a, b, c] = one_region(3)
    token = a.ask([b"key"], 1, 1.0)
    at, connection, _ = a.sent[-1]
    assert at == network.now
    asked = next(end.other.node for number, end in a.ends.items() if number == connection and end.other)
    assert asked in (b, c)
    asked.halt()
    network.run(0.01)
    assert a.answered == {token: 1}
    assert len(messages(a, Ask)) == 2


def test_another_replica_is_asked_when_one_is_slow() -> None:
    network, [a, b, c] = one_region(3)
    for _ in range(20):
        a.ask([b"key"], 1, 1.0)
        network.run(0.01)
    before = len(messages(a, Ask))
    for other in (b, c):
        network.heal(a.name, other.name, 0.3)
    token = a.ask([b"key"], 1, 5.0)
    assert len(messages(a, Ask)) == before + 1
    network.run(0.003)
    assert len(messages(a, Ask)) == before + 2
    network.run(0.7)
    assert a.answered[token] == 1
    assert a.replicator.statistics()["asks_speculative"] == 1


# -- positions instead of large states ------------------------------------------------------------------


def test_of_a_large_key_the_log_brings_what_is_lacked() -> None:
    network, [a, b] = one_region(2)
    a.store.large = {b"key"}
    timestamp = a.set(b"key", b"value")
    assert b.store.get(b"key") is None
    token = b.ask([b"key", b"other"], 1, 1.0)
    network.run_until(lambda: token in b.answered)
    assert b.answered == {token: 1}
    assert b.store.get(b"key") == b"value"
    assert b.store.applied[a.store.origin] >= timestamp
    assert (b.replicator.statistics()["repairs"], b.replicator.statistics()["asks_for_states"]) == (0, 0)


def test_when_the_log_does_not_bring_it_the_state_is_sent_whatever_its_size() -> None:
    network, [a, b] = one_region(2)
    cut_off(network, a, b)
    a.store.large = {b"key"}
    a.set(b"key", b"value")
    token = b.ask([b"key"], 1, 1.0)
    network.run(SETTINGS.position_wait)
    assert token not in b.answered
    network.run(0.01)
    assert b.answered == {token: 1}
    assert b.store.get(b"key") == b"value"
    assert (b.replicator.statistics()["repairs"], b.replicator.statistics()["asks_for_states"]) == (1, 1)
    assert [ask.whole for _, ask in messages(b, Ask) if isinstance(ask, Ask)] == [False, True]


def test_a_position_that_was_passed_over_is_not_held(monkeypatch: pytest.MonkeyPatch) -> None:
    network, [a, b] = one_region(2)
    monkeypatch.setattr(Membership, "anywhere_sharded", property(lambda _: True, lambda *_: None), raising=False)
    cut_off(network, a, b)
    a.store.large = {b"key"}
    a.set(b"key", b"value")
    b.store.applied[a.store.origin] = a.store.applied[a.store.origin]
    token = b.ask([b"key"], 1, 1.0)
    network.run(SETTINGS.position_wait)
    assert b.answered == {token: 1}
    assert b.store.get(b"key") == b"value"
    # Once it holds the key, it is asked for again and not sent.
    b.set(b"other", b"value")
    question = b.store.question([b"key"])
    assert b.store.renew_question(question) == question
    assert a.store.answer_piece(question, 1 << 20)[0] == []


def test_a_replica_that_is_lost_while_its_positions_are_waited_for_is_replaced() -> None:
    network, [a, b, c] = one_region(3)
    for other in (a, c):
        cut_off(network, other, b)
        other.store.large = {b"key"}
    a.set(b"key", b"value")
    network.run(0.01)
    token = b.ask([b"key"], 1, 1.0)
    network.run(0.005)
    assert token not in b.answered
    asked = next(node for node in (a, c) if b.ends[b.sent[-1][1]].other in node.ends.values())
    asked.halt()
    network.run(SETTINGS.position_wait + 0.02)
    assert b.answered == {token: 1}
    assert b.store.get(b"key") == b"value"


def test_a_question_that_is_over_asks_for_no_state() -> None:
    network, [a, b] = one_region(2)
    cut_off(network, a, b)
    a.store.large = {b"key"}
    a.set(b"key", b"value")
    token = b.ask([b"key"], 1, SETTINGS.position_wait / 2)
    network.run(4 * SETTINGS.position_wait)
    assert b.answered == {token: 0}
    assert b.replicator.statistics()["asks_for_states"] == 0


def test_a_full_disk_of_who_asks_costs_no_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    network, [a, b] = one_region(2)
    cut_off(network, a, b)
    a.set(b"key", b"value")

    def fail(states: object, conversation: object) -> int:
        raise ReadOnlyError("the disk is full")

    monkeypatch.setattr(b.store, "join_piece", fail)
    token = b.ask([b"key"], 1, 1.0)
    network.run(0.01)
    assert b.answered == {token: 0}
    assert shown(b) == (2, 2, False)


def test_a_cancelled_question_is_not_answered() -> None:
    network, [a, _] = one_region(2)
    token = a.ask([b"key"], 1, 0.05)
    a.replicator.region.cancel(token)
    network.run(0.2)
    assert a.answered == {}


def test_a_node_that_stops_ends_its_questions() -> None:
    network, [a, b] = one_region(2)
    network.cut(a.name, b.name)
    token = a.ask([b"key"], 1, 10.0)
    a.perform(a.replicator.stop(network.now))
    assert a.answered == {token: 0}


# -- recovering ---------------------------------------------------------------------------------------


def test_a_new_node_needs_all_others_of_three_to_know_that_it_is_complete() -> None:
    network = Network()
    network.region_of = dict.fromkeys(("us-a", "us-b", "us-c"), "us")
    a, b = network.add("us-a", ["us-b", "us-c"]), network.add("us-b", ["us-a", "us-c"])
    network.run(3.0)
    assert a.region[-1].recovering
    assert b.region[-1].recovering
    assert not any(message.complete for _, message in messages(a, Heartbeat) if isinstance(message, Heartbeat))
    c = network.add("us-c", ["us-a", "us-b"])
    network.run_until(lambda: [shown(node) for node in (a, b, c)] == [(3, 3, False)] * 3, seconds=6.0)


def test_a_node_that_loses_nothing_needs_nobody() -> None:
    _, nodes = one_region(3)
    for node in nodes:
        node.halt()
    nodes[0].store.crash()
    nodes[0].boot()
    assert not nodes[0].region[-1].recovering


def test_what_a_node_has_written_since_it_started_is_nothing_to_wait_for() -> None:
    store = FakeStore(1, lambda: EPOCH_MS)
    completeness = Completeness(store, "us", 1)
    committed = dict(store.applied)
    timestamp = store.set(b"key", b"value")
    completeness.told(0, {store.origin: timestamp})
    assert completeness.check(committed)
    assert completeness.complete


def test_a_node_that_may_have_lost_its_end_counts_again_when_it_has_it_back() -> None:
    network, [a, b, c] = one_region(3)
    network.cut(a.name, b.name)
    a.store.durability = c.store.durability = "os"
    a.set(b"key", b"value")
    network.run(0.01)
    assert c.store.get(b"key") == b"value"
    c.halt()
    network.run(0.1)
    c.store.lose(1)
    c.store.crash()
    network.cut(a.name, c.name)
    c.boot()
    network.run(6.0)
    # b has never heard of the write: as long as a is away c can't know that it was acknowledged.
    assert c.region[-1].recovering
    assert shown(b)[1] == 1
    network.heal(a.name, c.name, 0.001)
    network.run_until(lambda: not c.region[-1].recovering)
    assert c.store.get(b"key") == b"value"
    network.run_until(lambda: shown(b)[1] == 2, seconds=0.1)

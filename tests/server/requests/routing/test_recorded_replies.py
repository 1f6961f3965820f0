"""Forwarded writes whose leader fails, and writes at ONE behind uncommitted ones."""

import pytest

from everwrite.replica.log.ordered_writes import OrderedWrites
from everwrite.server.replication.protocol.wire.request_flags import RECORD_READS, WOULD_DEFER
from everwrite.server.requests.homes.home_table import ARRIVING
from tests.support.doubles.leased import BITS, PARTITIONS, Leased
from tests.support.doubles.leveled import HELD, silent
from tests.support.serving import request, ticking

PIPELINE = request("GET", "n") + request("INCR", "n") + request("INCRBY", "n", "2")
DEPOSED = b"-WRITETIMEOUT the leader lost its lease before this write was acknowledged\r\n"


@pytest.fixture
def node(tmp_path):
    with ticking(tmp_path, records=True) as host:
        node = Leased(host)
        node.log = host.reply_log
        node.frontend.cluster.set_tenures({0: (10, 50), 1: (11, 100), 2: (12, 200)})
        yield node


def forwarded(node, peer):
    node.follow(1)
    peer.send(PIPELINE)
    node.tick(lambda: node.sent)
    return node.sent.pop()


@pytest.mark.parametrize("failure", ["crash", "deposed"])
def test_the_client_gets_the_recovered_replies_and_the_rest_runs_at_the_successor(node, failure):
    with node.host.connect() as peer:
        batch = forwarded(node, peer)
        assert (batch.tenure, batch.flags) == (100, RECORD_READS)
        if failure == "crash":
            node.frontend.batches.forward_lost(batch.number, sent=True)
        else:
            node.frontend.batches.forwarded(batch.number, b"$-1\r\n" + DEPOSED, refused="not the leader")
        assert [each[:3] for each in node.frontend.batches.unanswered()] == [(batch.number, 11, 100)]
        node.follow(2)
        node.tick()
        assert not node.sent
        node.frontend.batches.resolve(batch.number, {0: b"$-1\r\n", 1: b":1\r\n"}, complete=True)
        [again] = node.sent
        assert (again.member, again.tenure, again.text) == (2, 200, request("INCRBY", "n", "2"))
        node.frontend.batches.forwarded(again.number, b":3\r\n")
        assert [peer.reply() for _ in range(3)] == [b"$-1\r\n", b":1\r\n", b":3\r\n"]


@pytest.mark.parametrize(("replies", "complete"), [({}, False), ({1: b":1"}, True)])
def test_a_write_with_an_unknown_outcome_is_not_sent_again(node, replies, complete):
    with node.host.connect() as peer:
        node.frontend.batches.resolve(forwarded(node, peer).number, replies, complete=complete)
        assert [peer.reply().split()[0] for _ in range(3)] == [b"-READTIMEOUT", b"-WRITETIMEOUT", b"-WRITETIMEOUT"]
        assert not node.sent


@pytest.mark.parametrize("complete", [False, True])
def test_a_read_without_a_record_is_not_repeated_after_its_clients_later_write(node, complete):
    with node.host.connect() as peer:
        node.frontend.batches.resolve(forwarded(node, peer).number, {1: b":1\r\n", 2: b":3\r\n"}, complete=complete)
        assert not node.sent
        assert [peer.reply().split()[0] for _ in range(3)] == [b"-READTIMEOUT", b":1", b":3"]


@pytest.mark.parametrize("keys", [[b"a"], [b"b"], [b"a", b"b", b"c"]])
def test_an_unanswered_command_names_the_partitions_of_all_its_keys(node, keys):
    partitions = {node.host.store.placement.partition_of(key, BITS) for key in keys}
    assert len(partitions) == len(keys)
    node.follow(1)
    with node.host.connect() as peer:
        peer.send(request("DEL", *keys))
        node.tick(lambda: node.sent)
        [(*_, commands)] = node.frontend.batches.unanswered()
        assert commands == [(0, sum(1 << each for each in partitions), True)]


def test_a_pipeline_without_an_effect_is_repeated_whole(node):
    with node.host.connect() as peer:
        node.frontend.batches.resolve(forwarded(node, peer).number, {}, complete=True)
        assert [each.text for each in node.sent] == [PIPELINE]


@pytest.mark.parametrize(("flags", "reads"), [(0, []), (RECORD_READS, [(1, b"$-1\r\n")])])
def test_the_leader_records_replies_by_their_place_in_the_batch(node, flags, reads):
    node.lead()
    node.frontend.batches.serve_forward(1, 2, 2, 0, request("NOSUCH") + PIPELINE, flags=flags, request_id=7, tenure=50)
    node.tick(lambda: node.count("clients_held"))
    *_, records = node.log.find(0.0, node.host.store.origin, [7])
    assert [(index, reply) for _, index, _, reply in records] == [*reads, (2, b":1\r\n"), (3, b":3\r\n")]


def test_a_batch_for_an_earlier_tenure_is_refused(node):
    node.lead()
    node.frontend.batches.serve_forward(1, 2, 2, 0, PIPELINE, request_id=7, tenure=49)
    node.tick(lambda: node.served)
    [(_, replies, _, refused, _)] = node.served
    assert refused
    assert not replies
    assert b"n" not in node.host.store


@pytest.mark.parametrize("home", [ARRIVING, ARRIVING + 1])
def test_a_recorded_write_is_refused_instead_of_waiting_for_its_home(node, home):
    node.lead()
    node.frontend.set_homes({b"n": home})
    node.frontend.batches.serve_forward(1, 2, 2, 0, PIPELINE + request("INCR", "global"), request_id=7, tenure=50)
    node.acknowledge()
    node.tick(lambda: node.served)
    assert [each[1:4] for each in node.served] == [(b"$-1\r\n", False, WOULD_DEFER)]
    assert b"global" not in node.host.store


@pytest.mark.parametrize("crashes", [False, True])
def test_a_write_that_the_leader_defers_is_sent_once_more_without_recovery(node, crashes):
    with node.host.connect() as peer:
        node.frontend.batches.forwarded(forwarded(node, peer).number, b"$-1\r\n", refused=WOULD_DEFER)
        again = node.sent.pop()
        assert (again.member, again.tenure, again.text) == (1, 0, PIPELINE.removeprefix(request("GET", "n")))
        if crashes:
            node.frontend.batches.forward_lost(again.number, sent=True)
        else:
            node.frontend.batches.forwarded(again.number, b":1\r\n:3\r\n")
        expected = [b"-WRITETIMEOUT"] * 2 if crashes else [b":1", b":3"]
        assert [peer.reply().split()[0] for _ in range(3)] == [b"$-1", *expected]
        assert not node.sent
        assert forwarded(node, peer).tenure == 100


@pytest.mark.parametrize("before", [b"", request("SET", "k", "a")])
def test_a_compare_and_set_is_left_to_python_at_a_node_without_the_key(node, before):
    others, deferred = [0b110] * PARTITIONS, []
    node.frontend.cluster.set_ring(2, BITS, bytes(2), others, others, [0] * PARTITIONS)
    node.acknowledge()
    node.frontend.cluster.set_routes([[1, 2]] * PARTITIONS)
    node.follow(1)
    node.host.deferred = lambda _client, words, _level: deferred.append(words)
    with node.host.connect() as peer:
        peer.send(before + request("EW.CAS", "k", "a", "b"))
        if before:
            node.tick(lambda: node.sent)
            batch = node.sent.pop()
            assert (batch.text, deferred) == (before, [])
            node.frontend.batches.forwarded(batch.number, b"+OK\r\n")
        node.tick(lambda: deferred or node.sent)
        assert (deferred, node.sent) == ([[b"SET", b"k", b"b", b"IFEQ", b"a"]], [])


def test_a_write_at_one_waits_for_a_quorum_only_behind_an_uncommitted_write_of_its_key(node):
    store = node.host.store
    OrderedWrites(store).set_uncommitted([(store.origin, 0, HELD, b"\xff\xff")], BITS)
    node.lead()
    with node.host.connect() as peer:
        peer.send(request("INCR", "n"))
        node.tick(lambda: node.count("clients_held"))
        for token, key in enumerate(("n", "other"), 1):
            node.frontend.batches.serve_forward(token, 1, 2, 0, request("INCR", key))
        node.tick(lambda: node.served)
        assert [each[:2] for each in node.served] == [(2, b":1\r\n")]
        assert [store.why(key)["context"][store.origin] & 1 for key in (b"n", b"other")] == [1, 0]
        assert silent(peer)
        node.acknowledge()
        node.tick(lambda: len(node.served) == 2)
        assert node.served[1][:2] == (1, b":2\r\n")

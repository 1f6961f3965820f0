"""Group commit across the leaders of a sharded region, and the choice of the followers that complete quorums."""

import select
import time

import pytest

from everwrite.crdt.digest import partition_of
from everwrite.crdt.tokens import encode_token
from everwrite.server.requests.routing.waves import Waves
from tests.support import eventually
from tests.support.doubles.leased import BITS, PARTITIONS, Leased
from tests.support.doubles.leveled import HELD, silent
from tests.support.serving import request, ticking

MS = 1_000_000
# By partition, in turn. This node, member 0, leads the first two; member 2 shares both.
REPLICAS = [(0, 1, 2), (0, 2, 3), (1, 2, 3), (2, 3, 4)]


def departed(clients=10, batches=4):
    waves = Waves()
    waves.gathered = clients
    waves.depart(1000 * MS, batches, clients)
    return waves


def test_a_few_writes_wait_for_no_other_leader():
    assert not departed(clients=7).holds(1000 * MS, 4)


def test_a_wave_waits_for_the_answers_to_the_last_and_for_its_clients():
    waves = departed()
    waves.gathered = 2
    assert waves.holds(1003 * MS, 3)
    waves.gathered = 11
    assert waves.holds(1004 * MS, 0)
    waves.gathered = 12
    assert not waves.holds(1004 * MS, 0)


@pytest.mark.parametrize(
    ("answered_ms", "unanswered", "until_ms"),
    [(1, 4, 20), (1, 3, 20), (2, 2, 6), (2, 1, 6), (10, 1, 20), (4, 0, 5)],
    ids=["no answer", "one answer", "half", "a straggler", "all slow", "clients that do not return"],
)
def test_the_wait_is_bounded(answered_ms, unanswered, until_ms):
    waves = departed()
    assert waves.holds((1000 + answered_ms) * MS, unanswered)
    assert waves.until_ns == (1000 + until_ms) * MS
    assert waves.holds(waves.until_ns - 1, unanswered)
    assert not waves.holds(waves.until_ns, unanswered)


class Sharded(Leased):
    """One of five nodes."""

    def __init__(self, host):
        super().__init__(host)
        replicas = REPLICAS * (PARTITIONS // len(REPLICAS))
        masks = [sum(1 << member for member in members) for members in replicas]
        self.frontend.cluster.set_ring(2, BITS, b"\x33\x33", masks, masks, [0] * PARTITIONS)
        self.frontend.cluster.set_members(0b11111, [HELD, 2, 1, 2, 0])
        self.frontend.cluster.set_routes([list(members) for members in replicas])
        self.frontend.cluster.set_reachable(0b11110)
        self.frontend.cluster.set_leaders(True, (0x3333, 0x3333, 0x3333, 0), {1: 0x4444, 2: 0x8888}, {})
        self.renew(3600)


@pytest.fixture
def node(tmp_path):
    with ticking(tmp_path) as host:
        yield Sharded(host)


def key_in(replica_set):
    keys = (b"key:%d" % number for number in range(1000))
    return next(key for key in keys if partition_of(key, BITS) % len(REPLICAS) == replica_set)


@pytest.fixture
def clients(node):
    """Two idle clients, behind a wave of a third that stays unanswered."""
    with node.host.connect() as first, node.host.connect() as second, node.host.connect() as third:
        third.send(request("HELLO", 3))
        node.tick(lambda: not silent(third))
        third.sock.recv(1 << 16)
        first.send(request("INCR", key_in(2)) * 8)
        node.tick(lambda: node.sent)
        yield second, third


def serve_until(node, done):
    """Tick only when the frontend asks for it."""
    while not done():
        assert select.select([node.frontend.fileno()], [], [], 30)[0]
        node.frontend.serve()


def test_held_writes_leave_by_the_timer_and_run_once_in_order(node, clients):
    clients[0].send(request("INCR", key_in(0)) * 2)
    clients[1].send(request("INCR", key_in(3)))
    serve_until(node, lambda: len(node.sent) == 2 and node.count("clients_held"))
    assert [(batch.member, batch.count) for batch in node.sent] == [(1, 8), (2, 1)]
    assert silent(clients[0])
    node.frontend.cluster.set_acked(2, HELD)
    node.tick(lambda: not silent(clients[0]))
    assert [clients[0].reply() for _ in range(2)] == [b":1\r\n", b":2\r\n"]


def test_all_batches_for_one_leader_leave_together(node, clients):
    def answer_oldest():
        serve_until(node, lambda: node.sent)
        batch = node.sent.pop(0)
        node.frontend.batches.forwarded(batch.number, b":1\r\n" * batch.count)

    def sent_with_the_answer(first):
        while node.count("forwards_waiting"):
            answer_oldest()
        for waiting, client in enumerate((first, *clients), 1):
            client.send(request("INCR", key_in(2)))
            node.tick(lambda waiting=waiting: node.count("forwards_waiting") == waiting and node.sent)
        held = len(node.sent) == 1
        answer_oldest()
        return held and sorted(batch.protocol for batch in node.sent)

    with node.host.connect() as first:
        # In an attempt that stalls, the batches leave by their timer.
        eventually(lambda: sent_with_the_answer(first) == [2, 3])


def test_a_held_write_that_is_answered_as_not_run_is_never_sent(node, clients):
    clients[0].send(request("EW.DEADLINE", 8) + request("INCR", key_in(3)))
    node.tick(lambda: node.count("forwards_waiting") == 9 or node.count("forwards_expired"))
    eventually(lambda: time.sleep(0.01) or node.frontend.expire() or node.count("forwards_expired"))
    node.tick()
    assert clients[0].reply() == b"+OK\r\n"
    assert clients[0].reply().startswith(b"-WRITETIMEOUT" if node.sent[1:] else b"-UNAVAILABLE")


def test_a_slow_follower_is_replaced_by_others(node):
    with node.host.connect() as peer:
        peer.send(request("SET", key_in(0), "v") + request("SET", key_in(1), "v"))
        node.tick(lambda: node.count("clients_held"))
        node.tick(lambda: node.frontend.awaited_members() == 0b1010)
        node.frontend.cluster.set_acked(2, HELD)
        assert [peer.reply() for _ in range(2)] == [b"+OK\r\n"] * 2


def test_the_follower_that_shares_most_partitions_is_awaited(node):
    def awaited():
        with node.host.connect() as peer:
            node.frontend.cluster.set_routes([[0]] * PARTITIONS, moved=list(range(5)))  # forgets who was slow
            held = node.host.store.last_timestamp
            node.frontend.cluster.set_members(0b11111, [HELD, held, max(held - 1, 0), held, 0])
            peer.send(request("SET", key_in(0), "v") + request("SET", key_in(1), "v"))
            node.tick(lambda: node.count("clients_held"))
            members = node.frontend.awaited_members()
            node.frontend.cluster.set_acked(2, node.host.store.last_timestamp)
            return members

    # An attempt that stalls makes the follower look slow.
    eventually(lambda: awaited() == 0b100)


def test_a_follower_that_is_far_behind_is_not_awaited(node):
    node.host.store.put(b"earlier", b"v")
    held = node.host.store.last_timestamp
    node.frontend.cluster.set_members(0b11111, [HELD, held, held - (1000 << 16), held, 0])
    with node.host.connect() as peer:
        peer.send(request("SET", key_in(0), "v"))
        node.tick(lambda: node.count("clients_held"))
        assert node.frontend.awaited_members() == 0b10


def test_the_write_of_a_session_goes_to_all_nodes_at_once(node):
    with node.host.connect() as peer:
        peer.send(request("EW.TOKEN", encode_token({})) + request("SET", key_in(0), "v"))
        node.tick(lambda: node.count("clients_held"))
        assert node.frontend.awaited_members() == 0b11110

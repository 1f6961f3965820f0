"""Commands of other nodes' keys in the tick: gathered, sent, tried again, answered in order; the test carries them."""

from __future__ import annotations

import select
import socket
import struct
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from everwrite.crdt.digest import partition_of
from everwrite.errors import ProtocolError
from everwrite.server.common.settings.consistency import Level
from everwrite.server.requests.reactor.frontend import TICK_MORE
from tests.support import eventually
from tests.support.sampling import examples
from tests.support.serving import Peer, Serving, request, ticking

BITS = 4
PARTITIONS = 1 << BITS
MIB = 1 << 20
READ_TIMEOUT = b"-READTIMEOUT "
UNKNOWN = b"-WRITETIMEOUT "
UNAVAILABLE = b"-UNAVAILABLE "


class Batch(NamedTuple):
    number: int
    member: int
    level: int
    protocol: int
    timeout_ns: int
    count: int
    text: bytes
    flags: int
    tenure: int = 0
    clients: bytes = b""


def bitmap(partitions: set[int]) -> bytes:
    return sum(1 << partition for partition in partitions).to_bytes(PARTITIONS // 8, "little")


class Node:
    """One node of a region of three, member 0 by its own count; what it sends is in `sent`."""

    def __init__(self, host: Serving) -> None:
        self.host = host
        self.frontend = host.frontend
        self.sent: list[Batch] = []
        self.served: list[tuple[int, bytes, bool, str, int]] = []
        host.peers.send_batch = lambda *batch: self.sent.append(Batch(*batch))
        host.peers.on_served = lambda *reply: self.served.append(reply)
        host.peers.ask = lambda *_: None
        self.frontend.set_levels(consistency=Level.ONE, timeout_seconds=3600)
        self.frontend.cluster.set_reachable(0b110)
        self._epoch = 0
        self.route(set(), [[1, 2]] * PARTITIONS)

    def route(self, serving: set[int], coordinators: list[list[int]], moved: list[int] | None = None) -> None:
        self._epoch += 1
        masks = [sum(1 << member for member in members) for members in coordinators]
        self.frontend.cluster.set_ring(self._epoch, BITS, bitmap(serving), masks, masks, [0] * PARTITIONS)
        self.frontend.cluster.set_members(0b111, [(1 << 64) - 1, 0, 0])
        self.frontend.cluster.set_routes(coordinators, moved=moved)

    def tick(self, until: Callable[[], object] = lambda: True) -> None:
        def settled() -> bool:
            state = self.frontend.tick()
            readable, _, _ = select.select([self.frontend.fileno()], [], [], 0)
            return not state & TICK_MORE and not readable and bool(until())

        eventually(settled)

    def count(self, name: str) -> int:
        return int(self.frontend.statistics()[name])

    def keys_of(self, wanted: set[int], number: int = 1) -> list[bytes]:
        """Keys that lie in one of these partitions."""
        keys = (b"key:%d" % i for i in range(100_000))
        found = [key for key in keys if partition_of(key, BITS) in wanted]
        return found[:number]


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Node]:
    with ticking(tmp_path) as host:
        yield Node(host)


def silent(peer: Peer) -> bool:
    return not select.select([peer.sock], [], [], 0)[0]


def test_a_command_of_another_nodes_key_is_sent_there_as_it_came(node: Node) -> None:
    with node.host.connect() as peer:
        command = request("SET", b"k\r\n\0", b"v" * 1000)
        peer.send(command)
        node.tick(lambda: node.sent)
        assert node.sent[0][1:4] == (1, Level.ONE, 2)
        assert node.sent[0].count == 1
        assert node.sent[0].text == command
        assert silent(peer)
        assert len(node.host.store) == 0
        node.frontend.batches.forwarded(node.sent[0].number, b"+OK\r\n")
        assert peer.reply() == b"+OK\r\n"
        assert node.count("forwards_waiting") == 0


def test_replies_come_in_order_though_the_targets_answer_in_any(node: Node) -> None:
    there, here = set(range(8)), set(range(8, 16))
    node.route(set(), [[1] if partition in there else [2] for partition in range(PARTITIONS)])
    keys = [key for pair in zip(node.keys_of(there, 3), node.keys_of(here, 3), strict=True) for key in pair]
    with node.host.connect() as peer:
        peer.send(b"".join(request("GET", key) for key in keys) + request("PING") + request("GET", keys[0]))
        node.tick(lambda: len(node.sent) == 2)
        by_member = {batch.member: batch for batch in node.sent}
        assert by_member[1].text == b"".join(request("GET", key) for key in keys[::2])
        assert by_member[2].text == b"".join(request("GET", key) for key in keys[1::2])
        node.frontend.batches.forwarded(by_member[2].number, b":1\r\n:3\r\n:5\r\n")
        assert silent(peer)
        node.frontend.batches.forwarded(by_member[1].number, b":0\r\n:2\r\n$3\r", more=True)
        node.frontend.batches.forwarded(by_member[1].number, b"\nfor\r\n")
        node.tick(lambda: len(node.sent) == 3)
        assert [peer.reply() for _ in range(7)] == [
            b":0\r\n", b":1\r\n", b":2\r\n", b":3\r\n", b"$3\r\nfor\r\n", b":5\r\n", b"+PONG\r\n",
        ]  # fmt: skip
        node.frontend.batches.forwarded(node.sent[2].number, b"$-1\r\n")
        assert peer.reply() == b"$-1\r\n"


def test_a_tick_sends_one_batch_to_each_target_level_and_protocol(node: Node) -> None:
    with node.host.connect() as one, node.host.connect() as other, node.host.connect() as third:
        third.send(request("EW.CONSISTENCY", "ALL") + request("GET", "k"))
        one.send(request("GET", "a"))
        other.send(request("INCR", "b") + request("INCR", "c"))
        node.tick(lambda: sum(batch.count for batch in node.sent) == 4)
        texts = {(batch.level, batch.text) for batch in node.sent}
        assert (Level.ALL, request("GET", "k")) in texts
        for batch in node.sent:
            node.frontend.batches.forwarded(batch.number, b":7\r\n" * batch.count)
        assert [one.reply(), other.reply(), other.reply()] == [b":7\r\n"] * 3
        assert [third.reply(), third.reply()] == [b"+OK\r\n", b":7\r\n"]


def test_what_is_served_here_runs_here(node: Node) -> None:
    node.route({0, 1, 2}, [[0, 1]] * 3 + [[1, 2]] * (PARTITIONS - 3))
    mine, other = node.keys_of({0, 1, 2}, 2), node.keys_of({3})[0]
    with node.host.connect() as peer:
        peer.send(
            request("SET", mine[0], "x") + request("GET", other) + request("MGET", *mine) + request("PING")
            + request("GET", other, "more")
        )  # fmt: skip
        node.tick(lambda: node.sent)
        assert peer.reply() == b"+OK\r\n"
        assert silent(peer)
        node.frontend.batches.forwarded(node.sent[0].number, b"$1\r\ny\r\n")
        node.tick()
        assert [peer.reply(), peer.reply(), peer.reply()] == [
            b"$1\r\ny\r\n", b"*2\r\n$1\r\nx\r\n$-1\r\n", b"+PONG\r\n",
        ]  # fmt: skip
        assert peer.reply() == b"-ERR wrong number of arguments for 'get' command\r\n"


def test_a_refused_batch_goes_to_another_coordinator_from_where_it_stopped(node: Node) -> None:
    with node.host.connect() as peer:
        peer.send(request("SET", "k", 1) + request("INCR", "k") + request("INCR", "k"))
        node.tick(lambda: node.sent)
        node.frontend.batches.forwarded(node.sent[0].number, b"+OK\r\n", refused="not mine")
        assert node.sent[1].member == 2
        assert node.sent[1].text == request("INCR", "k") * 2
        node.frontend.batches.forwarded(node.sent[1].number, b":2\r\n:3\r\n")
        assert [peer.reply() for _ in range(3)] == [b"+OK\r\n", b":2\r\n", b":3\r\n"]
        assert node.count("forwards_refused") == 1
        assert node.count("forwards_retried") == 2


def test_what_all_have_refused_is_tried_again_when_the_ring_changes_or_after_a_while(node: Node) -> None:
    with node.host.connect() as peer:
        peer.send(request("GET", "k"))
        node.tick(lambda: node.sent)
        node.frontend.batches.forwarded(node.sent[0].number, b"", refused="not mine")
        node.frontend.batches.forwarded(node.sent[1].number, b"", refused="not mine")
        assert [batch.member for batch in node.sent] == [1, 2]
        node.route(set(), [[2]] * PARTITIONS)
        assert [batch.member for batch in node.sent] == [1, 2, 2]
        node.frontend.batches.forwarded(node.sent[2].number, b"", refused="not yet")

        def tried_again() -> bool:
            node.frontend.expire()
            return len(node.sent) == 4

        eventually(tried_again)
        # Now it is this node's own.
        node.route(set(range(PARTITIONS)), [[0]] * PARTITIONS)
        node.frontend.batches.forwarded(node.sent[3].number, b"", refused="not any more")
        node.tick(lambda: node.count("forwards_waiting") == 0)
        assert peer.reply() == b"$-1\r\n"


def test_of_a_lost_target_reads_go_elsewhere_and_writes_are_unknown(node: Node) -> None:
    with node.host.connect() as peer:
        key, other = node.keys_of({1})[0], node.keys_of({2})[0]
        peer.send(request("GET", key) + request("GET", other) + request("SET", key, "v") + request("GET", key))
        node.tick(lambda: node.sent)
        node.frontend.batches.forward_lost(node.sent[0].number, sent=True)
        # What was read before the write may show it now.
        assert node.sent[1].member == 2
        assert node.sent[1].text == request("GET", other) + request("GET", key)
        node.frontend.batches.forwarded(node.sent[1].number, b"$-1\r\n$1\r\nv\r\n")
        assert peer.reply().startswith(READ_TIMEOUT)
        assert peer.reply() == b"$-1\r\n"
        assert peer.reply().startswith(UNKNOWN)
        assert peer.reply() == b"$1\r\nv\r\n"
        # What was never sent is as good as new.
        peer.send(request("SET", "k", "w"))
        node.tick(lambda: len(node.sent) == 3)
        node.frontend.batches.forward_lost(node.sent[2].number, sent=False)
        assert node.sent[3].text == request("SET", "k", "w")
        node.frontend.batches.forwarded(node.sent[3].number, b"+OK\r\n")
        assert peer.reply() == b"+OK\r\n"


def test_without_anyone_to_reach_commands_are_refused_at_once(node: Node) -> None:
    with node.host.connect() as peer:
        node.frontend.cluster.set_reachable(0)
        peer.send(request("SET", "k", "v") + request("PING"))
        node.tick(lambda: node.count("forwards_unreachable"))
        assert peer.reply().startswith(UNAVAILABLE)
        assert peer.reply() == b"+PONG\r\n"
        node.frontend.cluster.set_reachable(0b100)
        peer.send(request("SET", "k", "v"))
        node.tick(lambda: node.sent)
        assert node.sent[0].member == 2
        node.frontend.cluster.set_reachable(0)
        node.frontend.batches.forward_lost(node.sent[0].number, sent=False)
        assert peer.reply().startswith(UNAVAILABLE)


def test_deadlines_hold_whatever_the_target_does(node: Node) -> None:
    with node.host.connect() as peer:
        peer.send(request("EW.DEADLINE", 200) + request("GET", "k") + request("SET", "k", "v"))
        node.tick(lambda: node.count("forwards_waiting") == 2)
        assert peer.reply() == b"+OK\r\n"
        assert [batch.timeout_ns <= 200_000_000 for batch in node.sent] == [True]

        def expired() -> bool:
            node.frontend.expire()
            return node.count("forwards_expired") == 2

        eventually(expired)
        assert peer.reply().startswith(READ_TIMEOUT)
        assert peer.reply().startswith(UNKNOWN)
        # The late replies are nobody's.
        node.frontend.batches.forwarded(node.sent[0].number, b"$-1\r\n+OK\r\n")
        assert silent(peer)
        peer.send(request("SET", "k", "v"))
        node.tick(lambda: node.count("forwards_waiting") == 1)
        assert node.sent[1].timeout_ns > 1_000_000_000


def test_a_client_that_leaves_is_owed_nothing(node: Node) -> None:
    with node.host.connect() as staying:
        with node.host.connect() as leaving:
            leaving.send(request("GET", "a") + request("GET", "b"))
            staying.send(request("GET", "c"))
            node.tick(lambda: sum(batch.count for batch in node.sent) == 3)
            # With a reset: one that has only ended its own half still gets its replies.
            leaving.sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        node.tick(lambda: node.count("connected_clients") == 1)
        for batch in node.sent:
            node.frontend.batches.forwarded(batch.number, b":1\r\n" * batch.count)
        assert staying.reply() == b":1\r\n"
        assert node.count("forwards_waiting") == 0


def test_it_is_known_who_ran_a_connections_writes(node: Node) -> None:
    with node.host.connect() as peer:
        peer.send(request("GET", "k") + request("SET", "k", "v"))
        node.tick(lambda: node.sent)
        [client] = node.frontend.clients()
        assert client.wrote_at == 0b010
        node.frontend.batches.forwarded(node.sent[0].number, b"$-1\r\n", refused="not mine")
        assert client.wrote_at == 0b110
        # Another one comes first now; who has left is waited for no more.
        node.route(set(), [[1, 2, 3]] * PARTITIONS, [0, 2, 3])
        assert client.wrote_at == 0b1100
        node.route(set(), [[1]] * PARTITIONS, [0, -1, 1, -1])
        assert client.wrote_at == 0b10


@pytest.mark.parametrize(
    "replies",
    [
        b":1\r\n",
        b":1\r\n:2\r\n:3\r\n",
        b":1\r\n:x\r\n",
        b":1\r\n$5\r\nabc\r\n",
        b"\0",
        b":1\r\n*-2\r\n",
        b":1\r\n>1\r\n",
    ],
)
def test_replies_that_are_none_lose_the_batch(node: Node, replies: bytes) -> None:
    with node.host.connect() as peer:
        peer.send(request("SET", "k", "v") + request("SET", "l", "v"))
        node.tick(lambda: node.sent)
        with pytest.raises(ProtocolError):
            node.frontend.batches.forwarded(node.sent[0].number, replies)
        answers = [peer.reply(), peer.reply()]
        assert answers[1].startswith(UNKNOWN) or (replies.count(b":") == 3 and answers[1] == b":2\r\n")
        assert node.count("forwards_waiting") == 0


@pytest.mark.parametrize("piece", [1, 2, 7, 11, 19, 30])
def test_replies_may_be_split_anywhere(node: Node, piece: int) -> None:
    replies = [b"$3\r\none\r\n", b"$0\r\n\r\n", b"$-1\r\n", b"*2\r\n$4\r\n\r\n\r\n\r\n:7\r\n", b"+OK\r\n"] * 2
    data = b"".join(replies)
    with node.host.connect() as peer:
        peer.send(request("GET", "k") * len(replies))
        node.tick(lambda: node.sent)
        for at in range(0, len(data), piece):
            node.frontend.batches.forwarded(node.sent[0].number, data[at : at + piece], more=at + piece < len(data))
        assert [peer.reply() for _ in replies] == replies


def test_serves_other_nodes_as_clients(node: Node) -> None:
    node.route(set(range(PARTITIONS)), [[0, 1]] * PARTITIONS)
    text = request("SET", "k", "v") + request("GET", "k") + request("EW.WHY", "k") + b"INCR n\r\n"
    assert node.frontend.batches.serve_forward(9, Level.ONE, 3, 10**9, text)
    node.tick(lambda: node.served)
    token, replies, more, refused, _ = node.served[0]
    assert (token, more, refused) == (9, False, "")
    assert replies.startswith(b"+OK\r\n$1\r\nv\r\n%")
    assert replies.endswith(b":1\r\n")
    assert node.count("connected_clients") == 0
    assert node.count("buffer_bytes") == 0


def test_refuses_from_the_first_command_on_that_it_does_not_serve(node: Node) -> None:
    node.route({0}, [[0, 1]] + [[1, 2]] * (PARTITIONS - 1))
    mine, other = node.keys_of({0})[0], node.keys_of({1})[0]
    text = request("SET", mine, 1) + request("SET", other, 1) + request("INCR", mine)
    assert node.frontend.batches.serve_forward(9, Level.ONE, 2, 10**9, text)
    node.tick(lambda: node.served)
    token, replies, more, refused, _ = node.served[0]
    assert (token, replies, more) == (9, b"+OK\r\n", False)
    assert refused
    assert node.host.store[mine] == b"1"
    assert other not in node.host.store


def scan_of(node: Node, cursor: bytes, partitions: set[int], *options: bytes) -> bytes:
    """What another node is answered that has these partitions listed."""
    node.served.clear()
    text = request("SCAN", cursor, "COUNT", 5, "PARTITIONS", bitmap(partitions), *options)
    assert node.frontend.batches.serve_forward(9, Level.ONE, 2, 10**9, text)
    node.tick(lambda: node.served)
    return node.served[0][1]


def test_keys_are_listed_only_where_they_are_served(node: Node) -> None:
    node.route({0, 1, 2}, [[0, 1]] * 3 + [[1, 2]] * (PARTITIONS - 3))
    for key in node.keys_of({0, 1, 2, 3}, 40):
        node.host.store.put(key, b"v")
    cursor = scan_of(node, b"0", {0, 1}).split(b"\r\n")[2]
    assert cursor != b"0"
    # Partition 1 goes: what is listed from now on isn't all of it, so nothing is.
    node.route({0, 2}, [[0, 1], [1, 2], [0, 1]] + [[1, 2]] * (PARTITIONS - 3))
    reply = scan_of(node, cursor, {0, 1})
    assert reply.startswith(b"-UNSERVED ")
    assert reply.split()[-1] == bitmap({1}).hex().encode()
    assert scan_of(node, cursor, {0}).startswith(b"*2\r\n")
    found, cursor = 0, b"0"
    while True:
        _, _, cursor, number, _ = scan_of(node, cursor, {0, 2}, b"TALLY").split(b"\r\n")
        found += int(number[1:])
        if cursor == b"0":
            break
    assert found == sum(partition_of(key, BITS) in {0, 2} for key in node.host.store)


def test_a_node_that_serves_all_partitions_counts_them_itself(node: Node) -> None:
    # Sharded all the same: one partition has another read set than the rest.
    node.route(set(range(PARTITIONS)), [[0, 1]] + [[0, 2]] * (PARTITIONS - 1))
    node.host.store.put(b"k", b"v")
    with node.host.connect() as peer:
        peer.send(request("DBSIZE"))
        node.tick()
        assert peer.reply() == b":1\r\n"


def test_hands_out_large_replies_in_pieces(node: Node) -> None:
    node.route(set(range(PARTITIONS)), [[0, 1]] * PARTITIONS)
    node.host.store.put(b"k", b"v" * MIB)
    assert node.frontend.batches.serve_forward(9, Level.ONE, 2, 10**9, request("GET", "k") * 5)
    node.tick(lambda: node.served and not node.served[-1][2])
    assert len(node.served) > 1
    assert all(more for _, _, more, _, _ in node.served[:-1])
    assert b"".join(replies for _, replies, _, _, _ in node.served) == (b"$%d\r\n%s\r\n" % (MIB, b"v" * MIB)) * 5


def test_virtual_connections_are_served_while_it_drains_but_not_once_it_is_closed(node: Node) -> None:
    node.route(set(range(PARTITIONS)), [[0, 1]] * PARTITIONS)
    node.frontend.drain()
    assert node.frontend.batches.serve_forward(9, Level.ONE, 2, 10**9, request("GET", "k"))
    node.tick(lambda: node.served)
    assert node.served[0][1] == b"$-1\r\n"
    node.frontend.close_all()
    assert not node.frontend.batches.serve_forward(10, Level.ONE, 2, 10**9, request("GET", "k"))


class Pair:
    """Two nodes, each of which serves half of all keys, and a carrier between them that is this test."""

    def __init__(self, nodes: tuple[Node, Node]) -> None:
        self.nodes = nodes
        halves = set(range(8)), set(range(8, 16))
        for node, half in zip(nodes, halves, strict=True):
            node.frontend.cluster.set_reachable(0b10)
            node.route(half, [[0] if partition in half else [1] for partition in range(PARTITIONS)])

    def run(self, until: Callable[[], object]) -> None:
        def done() -> bool:
            for node, other in (self.nodes, self.nodes[::-1]):
                node.frontend.tick()
                for batch in node.sent:
                    assert other.frontend.batches.serve_forward(
                        batch.number, batch.level, batch.protocol, batch.timeout_ns, batch.text
                    )
                node.sent.clear()
                for token, replies, more, refused, _ in node.served:
                    other.frontend.batches.forwarded(token, replies, more=more, refused=refused)
                node.served.clear()
            return bool(until())

        eventually(done)


COMMANDS = st.one_of(
    st.tuples(st.just("INCR"), st.integers(0, 9).map(str)),
    st.tuples(st.sampled_from(["GET", "DEL", "TYPE", "SMEMBERS", "HGETALL"]), st.integers(0, 9).map(str)),
    st.tuples(st.just("SET"), st.integers(0, 9).map(str), st.text(max_size=5)),
    st.tuples(st.just("SADD"), st.integers(0, 9).map(str), st.text(max_size=5)),
    st.tuples(st.just("HSET"), st.integers(0, 9).map(str), st.just("f"), st.text(max_size=5)),
    st.tuples(st.just("ECHO"), st.text(max_size=5)),
)


@pytest.mark.slow
@settings(deadline=None, max_examples=examples(20))
@given(st.lists(COMMANDS, min_size=1, max_size=40))
def test_a_pipeline_is_answered_as_by_one_node(
    tmp_path_factory: pytest.TempPathFactory, commands: list[tuple[str, ...]]
) -> None:
    folder = tmp_path_factory.mktemp("nodes")
    with ticking(folder / "a") as first, ticking(folder / "b") as second, ticking(folder / "alone") as alone:
        pair = Pair((Node(first), Node(second)))
        pipeline = b"".join(request(*command) for command in commands)
        with first.connect() as peer, alone.connect() as reference:
            peer.send(pipeline)
            reference.send(pipeline)
            expected: list[bytes] = []

            def all_answered() -> bool:
                alone.frontend.tick()
                expected.extend(reference.arrived())
                return len(expected) == len(commands)

            eventually(all_answered)
            received: list[bytes] = []

            def arrived() -> bool:
                received.extend(peer.arrived())
                return len(received) == len(commands)

            pair.run(arrived)
            assert received == expected
        keys = {key for host in (first, second) for key in host.store}
        assert keys == set(alone.store)

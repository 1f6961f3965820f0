"""Forwarded replies are bounded by bytes, and a client with large ones delays only itself."""

import socket
from contextlib import ExitStack, suppress
from unittest.mock import Mock

import pytest

from everwrite.server.commands.resp.resp import split_replies
from everwrite.server.common.settings.consistency import Level
from everwrite.server.replication.protocol.wire.messages import Forward
from everwrite.server.replication.protocol.wire.request_flags import (
    BLOCKING,
    BOUNDED,
    CONGESTED,
    PACED,
    RELAY,
    REPLIES_FULL,
    REPLY_WITHHELD,
)
from everwrite.server.replication.protocol.wire.request_kinds import COMMANDS
from everwrite.server.requests.connections.connection import get_monotonic_ns, set_monotonic_ns
from everwrite.server.requests.rpc.command_links import BatchSender, CommandLinks
from tests.server.requests.routing.test_forwarding import MIB, PARTITIONS, Node
from tests.support.serving import request, ticking

PAGE = b"p" * 400_000
LARGE = b"$%d\r\n%b\r\n" % (len(PAGE), PAGE)
GET = request("GET", "page")


@pytest.fixture
def node(tmp_path):
    with ticking(tmp_path) as host:
        yield Node(host)


@pytest.fixture
def target(node):
    node.route(set(range(PARTITIONS)), [[0]] * PARTITIONS)
    node.host.store[b"page"] = PAGE
    return node


@pytest.fixture
def connect(node):
    with ExitStack() as stack:

        def connect(commands):
            peer = stack.enter_context(node.host.connect())
            peer.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 16)
            peer.send(commands)
            return peer

        yield connect


def serve(node, text, flags):
    node.frontend.batches.serve_forward(1, Level.ONE, 2, 0, text, flags=flags)
    node.tick(lambda: node.served and not node.served[-1][2])
    return split_replies(b"".join(each[1] for each in node.served)), node.served[-1][3]


def read(node, peer, size):
    received = bytearray()
    peer.sock.setblocking(False)

    def receive():
        try:
            while data := peer.sock.recv(1 << 20):
                received.extend(data)
                node.frontend.tick()
        except BlockingIOError:
            pass
        return len(received) >= size

    node.tick(receive)
    return bytes(received)


def test_a_target_returns_the_commands_beyond_a_megabyte_of_replies(target):
    assert serve(target, GET * 20 + request("SET", "k", "v"), BOUNDED) == ([LARGE] * 3, REPLIES_FULL)
    assert b"k" not in target.host.store


def test_an_unbounded_batch_gets_all_replies(target):
    assert serve(target, GET * 5, 0) == ([LARGE] * 5, "")


@pytest.mark.parametrize("command", [GET, request("EVAL", "return redis.call('GET', KEYS[1])", 1, "page")])
def test_a_congested_link_gets_no_large_reply_that_can_be_repeated(target, command):
    target.host.frontend.batches.serve_forward(2, Level.ONE, 2, 0, command)  # stores the script
    target.tick(lambda: target.served)
    target.served.clear()
    assert serve(target, request("INCR", "n") + command + GET, BOUNDED | CONGESTED) == ([b":1\r\n"], REPLY_WITHHELD)


def test_the_large_reply_of_a_write_is_never_withheld(target):
    assert serve(target, request("GETDEL", "page") + GET, BOUNDED | CONGESTED) == ([LARGE], REPLIES_FULL)


@pytest.mark.parametrize(
    ("flags", "unsent", "expected"),
    [(BOUNDED, 0, (LARGE, "")), (BOUNDED, 5 << 20, (b"", REPLY_WITHHELD)), (BOUNDED | PACED, 5 << 20, (LARGE, ""))],
    ids=["idle", "congested", "paced"],
)
def test_a_link_with_a_backlog_is_congested(target, flags, unsent, expected):
    answers = []

    class Carrier:
        def unsent(self, connection):
            return unsent

        def answer(self, connection, number, replies, more, refused):
            answers.append((replies, refused))

    sender = BatchSender(Carrier(), None, None)
    target.host.peers.on_served = sender.on_served
    links = CommandLinks(target.frontend, sender, None)
    links.serve(1, Forward(1, COMMANDS, Level.ONE, 2, 60_000, 1, GET, flags), (1, 1))
    assert answers == [expected]


def test_the_other_clients_of_a_batch_go_on_while_one_does_not_read(node, connect):
    frozen, other = connect(GET * 20), connect(request("INCR", "n"))
    set_monotonic_ns(get_monotonic_ns())  # a round that ran out of time would send the two clients apart
    try:
        node.tick(lambda: node.sent)
    finally:
        set_monotonic_ns(0)
    [first] = node.sent
    assert first.text == GET * 20 + request("INCR", "n")
    node.frontend.batches.forwarded(first.number, LARGE * 6, refused=REPLIES_FULL)
    node.tick()
    [_, second] = node.sent
    assert (second.text, second.member, second.flags) == (request("INCR", "n"), first.member, 0)
    node.frontend.batches.forwarded(second.number, b":1\r\n")
    assert other.reply() == b":1\r\n"

    assert read(node, frozen, 6 * len(LARGE)) == LARGE * 6
    assert (node.sent[-1].text, node.sent[-1].flags) == (GET * 14, PACED)
    node.frontend.batches.forwarded(node.sent[-1].number, b":0\r\n" * 14)
    assert read(node, frozen, 14 * 4) == b":0\r\n" * 14
    assert (node.count("forwards_waiting"), node.count("forwards_paced"), node.count("forwards_refused")) == (0, 1, 0)


@pytest.mark.parametrize(("flags", "sent"), [(0, BOUNDED), (RELAY, RELAY), (BLOCKING, BLOCKING)])
def test_a_relay_is_not_asked_for_bounded_replies(flags, sent):
    carrier = Mock()
    BatchSender(carrier, str, None).send_batch(1, 1, Level.ONE, 2, 10**9, 1, GET, flags)
    assert carrier.forward.call_args.args[1].flags == sent


def test_a_rerouted_batch_does_not_wait_for_a_reply_that_is_its_own(node, connect):
    node.route(set(), [[1]] * 8 + [[2]] * 8)
    first, second = (request("GET", *node.keys_of({partition})) for partition in (0, 8))
    peer = connect(first + second * 7)
    node.tick(lambda: len(node.sent) == 2)
    # Both targets refuse, that of the later commands first, and one node takes over.
    for batch in sorted(node.sent, key=lambda batch: -batch.count):
        node.frontend.batches.forwarded(batch.number, b"", refused="moved")
    node.route(set(), [[1]] * PARTITIONS)
    node.tick(lambda: len(node.sent) == 3)
    assert node.sent[-1].text == second * 7 + first
    node.frontend.batches.forwarded(node.sent[-1].number, LARGE * 6, refused=REPLIES_FULL)
    node.tick()
    assert node.sent[-1].text == second + first
    node.frontend.batches.forwarded(node.sent[-1].number, b":2\r\n:1\r\n")
    assert read(node, peer, 8 + 6 * len(LARGE)) == b":1\r\n" + LARGE * 6 + b":2\r\n"


def withhold_all(node):
    """Answer as a congested target does, until only paced batches are left; returns those."""
    paced = []
    while node.sent:
        batch = node.sent.pop(0)
        if batch.flags & PACED:
            paced.append(batch)
        else:
            node.frontend.batches.forwarded(batch.number, b"", refused=REPLY_WITHHELD)
    return paced


def test_few_paced_batches_are_in_flight_and_short_pipelines_go_first(node, connect):
    for _ in range(40):
        connect(GET * 20)
    node.tick(lambda: node.count("forwards_waiting") == 800)
    paced = withhold_all(node)
    assert [batch.count for batch in paced] == [20] * 4
    connect(GET)
    node.tick(lambda: node.sent)
    assert withhold_all(node) == []
    node.frontend.batches.forwarded(paced[0].number, b":0\r\n" * 20)
    assert [batch.count for batch in node.sent] == [1]


def test_waiting_commands_end_with_their_client(node, connect):
    frozen = connect(GET * 20)
    node.tick(lambda: node.sent)
    node.frontend.batches.forwarded(node.sent.pop().number, LARGE * 6, refused=REPLIES_FULL)
    frozen.sock.close()
    node.tick(lambda: node.count("forwards_waiting") == 0)
    assert (node.sent, node.count("buffer_bytes")) == ([], 0)


@pytest.mark.slow
@pytest.mark.parametrize("own_deadline", [False, True])
def test_only_a_clients_own_deadline_runs_while_it_does_not_read(node, connect, own_deadline):
    node.frontend.set_levels(consistency=Level.ONE, timeout_seconds=0.2)
    frozen = connect(b"")
    if own_deadline:
        frozen.send(request("EW.DEADLINE", 200, "EACH"))
        assert read(node, frozen, 5) == b"+OK\r\n"
    frozen.send(GET * 7)
    node.tick(lambda: node.sent)
    node.frontend.batches.forwarded(node.sent.pop().number, LARGE * 6, refused=REPLIES_FULL)
    connect(request("GET", "clock"))
    node.tick(lambda: node.count("forwards_expired") == 1 + own_deadline)
    rest = read(node, frozen, 6 * len(LARGE) + own_deadline).removeprefix(LARGE * 6)
    assert rest.startswith(b"-UNAVAILABLE") if own_deadline else (rest, node.sent[-1].text) == (b"", GET)


def test_replies_of_one_shard_do_not_pile_up_behind_another(node, connect):
    node.route(set(range(8)), [[0]] * 8 + [[1]] * 8)
    [here], [there] = node.keys_of(set(range(8))), node.keys_of(set(range(8, PARTITIONS)))
    node.host.store[here] = PAGE
    peer = connect(request("GET", there) + request("GET", here) * 20)
    node.tick(lambda: node.count("forwards_paced"))
    assert node.count("buffer_bytes") < 2 * MIB
    node.frontend.batches.forwarded(node.sent[0].number, b":0\r\n")
    assert read(node, peer, 4 + 20 * len(LARGE)) == b":0\r\n" + LARGE * 20


@pytest.mark.slow
def test_a_client_that_only_sends_is_told_that_its_pipeline_is_too_long(tmp_path):
    with ticking(tmp_path, buffer_bytes_max=8 * MIB) as host, host.connect() as peer:
        node = Node(host)
        peer.send(GET * 7)
        node.tick(lambda: node.sent)
        node.frontend.batches.forwarded(node.sent.pop().number, LARGE * 6, refused=REPLIES_FULL)
        peer.sock.setblocking(False)

        def is_refused():
            with suppress(BlockingIOError):
                peer.sock.send(b"PING\r\n" * 100_000)
            return node.count("protocol_errors")

        node.tick(is_refused)
        assert read(node, peer, 6 * len(LARGE) + 1).startswith(LARGE * 6 + b"-ERR the pipeline is too long")
        assert node.sent == []

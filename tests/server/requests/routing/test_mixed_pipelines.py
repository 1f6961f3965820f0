"""Pipelines whose keys lie here and at several other nodes: all under way at once, answered in order."""

from __future__ import annotations

import random
import socket
import struct
from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from everwrite.crdt.digest import partition_of
from everwrite.server.common.settings.consistency import Level
from tests.server.requests.routing.test_forwarding import BITS, PARTITIONS, UNAVAILABLE, Batch, Node, silent
from tests.support import eventually
from tests.support.sampling import examples
from tests.support.serving import Peer, request, ticking

OWN, FIRST, SECOND = {0, 1, 2, 3}, {4, 5, 6, 7, 8, 9}, {10, 11, 12, 13, 14, 15}
COORDINATORS = [[0, 1] if p in OWN else [1, 2] if p in FIRST else [2, 1] for p in range(PARTITIONS)]


class Mixed(Node):
    """A node that serves a quarter of the keys; the questions that it asks are in `asked`."""

    def __init__(self, host: object, level: Level = Level.ONE) -> None:
        super().__init__(host)  # type: ignore[arg-type]
        self.asked: list[tuple[int, int, list[tuple[int, int, bytes]], float]] = []
        self.host.peers.ask = lambda *ask: self.asked.append(ask)
        self.frontend.set_levels(consistency=level, timeout_seconds=3600)
        self.route(OWN, COORDINATORS)

    def acknowledge(self) -> None:
        """All members have acknowledged all."""
        self.frontend.cluster.set_members(0b111, [(1 << 64) - 1] * 3)

    def answer(self) -> None:
        """Answer what was asked."""
        while self.asked:
            number, _, parts, _ = self.asked.pop(0)
            self.frontend.answered(number, max(answers for _, answers, _ in parts) + 1, 2)


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Mixed]:
    with ticking(tmp_path) as host:
        yield Mixed(host)


def alternating(node: Node, number: int) -> list[bytes]:
    """Keys of this node, the first and the second other one in turn."""
    groups = [node.keys_of(wanted, number) for wanted in (OWN, FIRST, SECOND)]
    return [group[at] for at in range(number) for group in groups]


def take(node: Node, peer: Peer, count: int) -> list[bytes]:
    """So many replies, while the node ticks."""
    found: list[bytes] = []

    def come() -> bool:
        found.extend(peer.arrived())
        return len(found) >= count

    node.tick(come)
    return found


def test_commands_of_all_keys_are_under_way_at_once(node: Mixed) -> None:
    keys = alternating(node, 80)
    with node.host.connect() as peer:
        peer.send(b"".join(request("INCR", key) for key in keys))
        node.tick(lambda: sum(batch.count for batch in node.sent) == 160)
        assert [batch.member for batch in node.sent] in ([1, 2], [2, 1])
        # Those of this node have run already, behind the first that is still on its way.
        assert all(key in node.host.store for key in keys[::3])
        assert peer.arrived() == [b":1\r\n"]
        for batch in node.sent:
            node.frontend.batches.forwarded(batch.number, b":%d\r\n" % (batch.member + 10) * batch.count)
        assert take(node, peer, 239) == [b":11\r\n", b":12\r\n"] + [b":1\r\n", b":11\r\n", b":12\r\n"] * 79


@pytest.mark.slow
def test_other_replicas_are_asked_while_other_keys_are_under_way(tmp_path: Path) -> None:
    with ticking(tmp_path) as host, host.connect() as peer:
        node = Mixed(host, Level.LOCAL_QUORUM)
        keys = alternating(node, 50)
        peer.send(b"".join(request("SET", key, "v") for key in keys))
        node.tick(lambda: sum(batch.count for batch in node.sent) == 100 and node.asked)
        assert len(node.sent) == 2
        assert len(node.asked) == 1
        for batch in node.sent:
            node.frontend.batches.forwarded(batch.number, b"+OK\r\n" * batch.count)
        assert silent(peer)
        node.answer()
        node.tick(lambda: node.count("clients_held"))
        node.acknowledge()
        assert take(node, peer, 150) == [b"+OK\r\n"] * 150
        assert len(node.sent) == 2
        assert node.count("forwarded") == 100


@pytest.mark.slow
def test_a_long_pipeline_takes_few_round_trips(node: Mixed) -> None:
    keys = node.keys_of(set(range(PARTITIONS)), 5000)
    answered = 0
    with node.host.connect() as peer:
        peer.send(b"".join(request("GET", key) for key in keys))

        def answer() -> bool:
            nonlocal answered
            for batch in node.sent[answered:]:
                answered += 1
                node.frontend.batches.forwarded(batch.number, b"$-1\r\n" * batch.count)
            received.extend(peer.arrived())
            return len(received) == len(keys)

        received: list[bytes] = []
        node.tick(answer)
        assert received == [b"$-1\r\n"] * len(keys)
    # Two targets; what the socket holds at a time bounds the runs besides.
    assert len(node.sent) <= 2 * 20


def test_what_is_about_several_partitions_or_no_key_waits_for_what_is_before_it(node: Mixed) -> None:
    own, other = node.keys_of({0}, 2), node.keys_of({4})[0]
    another = node.keys_of({5})[0]
    with node.host.connect() as peer:
        peer.send(
            request("GET", other) + request("SET", own[0], "x") + request("DEL", other, another)
            + request("GET", other) + request("MGET", own[0], node.keys_of({1})[0]) + request("PING")
        )  # fmt: skip
        for replies, texts in (
            (b"$1\r\na\r\n", request("GET", other)),
            (b":2\r\n", request("DEL", other, another)),
            (b"$-1\r\n", request("GET", other)),
        ):
            node.tick(lambda: node.sent)
            [batch] = node.sent
            node.sent.clear()
            assert batch.text == texts
            node.frontend.batches.forwarded(batch.number, replies)
        assert take(node, peer, 6) == [
            b"$1\r\na\r\n", b"+OK\r\n", b":2\r\n", b"$-1\r\n", b"*2\r\n$1\r\nx\r\n$-1\r\n", b"+PONG\r\n",
        ]  # fmt: skip


def test_replies_in_front_of_one_that_is_long_in_coming_are_sent(node: Mixed) -> None:
    first, second = node.keys_of(FIRST)[0], node.keys_of(SECOND)[0]
    with node.host.connect() as peer:
        peer.send(request("GET", first) + request("GET", second))
        node.tick(lambda: len(node.sent) == 2)
        by_member = {batch.member: batch for batch in node.sent}
        node.frontend.batches.forwarded(by_member[1].number, b":1\r\n")
        node.frontend.expire()
        assert peer.reply() == b":1\r\n"
        node.frontend.batches.forwarded(by_member[2].number, b":2\r\n")
        assert peer.reply() == b":2\r\n"


@pytest.mark.slow
def test_large_replies_make_shorter_runs(node: Mixed) -> None:
    key = node.keys_of(FIRST)[0]
    large = b"$%d\r\n%s\r\n" % (1 << 17, b"v" * (1 << 17))
    counts: list[int] = []
    with node.host.connect() as peer:
        peer.send(request("GET", key) * 520)

        def answer() -> bool:
            for batch in node.sent:
                counts.append(batch.count)
                node.frontend.batches.forwarded(batch.number, large * batch.count)
            node.sent.clear()
            received.extend(peer.arrived())
            return len(received) == 520

        received: list[bytes] = []
        node.tick(answer)
    assert received == [large] * 520
    assert counts[:6] == [256, 128, 64, 32, 16, 16]


def test_replies_that_wait_count_as_memory(node: Mixed) -> None:
    first, second = node.keys_of(FIRST)[0], node.keys_of(SECOND)[0]
    with node.host.connect() as peer:
        peer.send(request("GET", first) + request("GET", second))
        node.tick(lambda: len(node.sent) == 2)
        by_member = {batch.member: batch for batch in node.sent}
        node.frontend.batches.forwarded(by_member[2].number, b"$%d\r\n%s\r\n" % (1 << 20, b"v" * (1 << 20)))
        assert node.count("buffer_bytes") >= 1 << 20
        peer.sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    node.tick(lambda: node.count("connected_clients") == 0)
    node.frontend.batches.forwarded(by_member[1].number, b"$-1\r\n")
    assert node.count("buffer_bytes") == 0


@pytest.mark.slow
def test_what_nobody_serves_is_tried_until_its_time_is_over(node: Mixed) -> None:
    key = node.keys_of(FIRST)[0]
    with node.host.connect() as peer:
        peer.send(request("SET", key, "v"))
        node.tick(lambda: node.sent)

        def refuse() -> int:
            node.frontend.expire()
            batches, node.sent = node.sent, []
            for batch in batches:
                node.frontend.batches.forwarded(batch.number, b"", refused="not mine")
            return len(batches)

        for _ in range(50):
            eventually(refuse)
        assert silent(peer)
        eventually(lambda: (node.frontend.expire(), node.sent)[1])
        node.frontend.batches.forwarded(node.sent[0].number, b"+OK\r\n")
        assert peer.reply() == b"+OK\r\n"
        peer.send(request("EW.DEADLINE", 60) + request("SET", key, "v"))
        node.sent.clear()
        node.tick(lambda: node.sent)
        assert peer.reply() == b"+OK\r\n"
        eventually(lambda: (refuse(), node.count("forwards_expired"))[1])
        assert peer.reply().startswith((UNAVAILABLE, b"-WRITETIMEOUT "))


def test_what_is_under_way_knows_members_by_their_new_numbers(node: Mixed) -> None:
    reads, writes = node.keys_of({4})[0], node.keys_of({5})[0]
    with node.host.connect() as peer:
        peer.send(request("GET", reads) + request("SET", writes, "v"))
        node.tick(lambda: node.sent)
        [batch] = node.sent
        assert batch.member == 1
        # Who was 1 is 2 now, and still there: nothing is sent again.
        node.frontend.cluster.set_reachable(0b110)
        node.route(OWN, [[0, 1] if p in OWN else [1, 2, 3] for p in range(PARTITIONS)], [0, 2, 3])
        node.frontend.cluster.set_reachable(0b1110)
        assert len(node.sent) == 1
        # It can't be reached any more: what was read there is read elsewhere.
        node.frontend.cluster.set_reachable(0b1010)
        assert [(each.member, each.text) for each in node.sent[1:]] == [(1, request("GET", reads))]
        # It is no member any more, and refuses the rest, which doesn't go to who has its number.
        node.route(OWN, [[0, 1] if p in OWN else [1, 2] for p in range(PARTITIONS)], [0, 1, -1, 2])
        node.frontend.cluster.set_reachable(0b110)
        node.frontend.batches.forwarded(batch.number, b"$-1\r\n", refused="not mine")
        assert node.sent[-1].text == request("SET", writes, "v")
        node.frontend.batches.forwarded(node.sent[-1].number, b"+OK\r\n")
        node.frontend.batches.forwarded(node.sent[1].number, b":1\r\n")
        assert [peer.reply(), peer.reply()] == [b":1\r\n", b"+OK\r\n"]


def test_a_read_stays_with_the_writes_of_its_key_that_may_be_run(node: Mixed) -> None:
    key, other = node.keys_of({4})[0], node.keys_of({5})[0]
    with node.host.connect() as peer:
        peer.send(request("SET", key, "v") + request("GET", key) + request("GET", other))
        node.tick(lambda: node.sent)
        node.frontend.cluster.set_reachable(0b100)
        assert [batch.text for batch in node.sent[1:]] == [request("GET", other)]
        node.frontend.batches.forwarded(node.sent[1].number, b"$-1\r\n")
        node.frontend.batches.forwarded(node.sent[0].number, b"+OK\r\n$1\r\nv\r\n$1\r\nx\r\n")
        assert [peer.reply() for _ in range(3)] == [b"+OK\r\n", b"$1\r\nv\r\n", b"$-1\r\n"]


class Targets:
    """What the other nodes are to a node: they serve batches in any order, refuse and lose some; one set of keys."""

    def __init__(self, node: Node, rng: random.Random) -> None:
        self.node = node
        self.rng = rng
        self.counts: dict[bytes, int] = {}

    def serve(self, batch: Batch) -> None:
        commands = batch.text.split(b"*2\r\n")[1:]
        taken = self.rng.randint(0, len(commands)) if self.rng.random() < 0.5 else len(commands)
        if taken == 0 and self.rng.random() < 0.3:
            self.node.frontend.batches.forward_lost(batch.number, sent=False)
            return
        replies = []
        for command in commands[:taken]:
            key = command.split(b"\r\n")[3]
            self.counts[key] = self.counts.get(key, 0) + 1
            replies.append(b":%d\r\n" % self.counts[key])
        self.node.frontend.batches.forwarded(
            batch.number, b"".join(replies), refused="" if taken == len(commands) else "moved"
        )

    def step(self) -> None:
        """One thing happens: a batch is served, or the ring changes."""
        if self.rng.random() < 0.2:
            order = self.rng.choice(([1, 2], [2, 1]))
            self.node.route(OWN, [[0, 1] if p in OWN else order for p in range(PARTITIONS)])
        if self.node.sent:
            self.serve(self.node.sent.pop(self.rng.randrange(len(self.node.sent))))
        self.node.frontend.expire()


@pytest.mark.slow
@settings(deadline=None, max_examples=examples(20))
@given(st.lists(st.integers(0, 11), min_size=1, max_size=60), st.integers(0, 2**32))
def test_commands_of_one_key_keep_their_order_whatever_is_refused(
    tmp_path_factory: pytest.TempPathFactory, keys: list[int], seed: int
) -> None:
    with ticking(tmp_path_factory.mktemp("node")) as host, host.connect() as peer:
        node = Mixed(host)
        targets = Targets(node, random.Random(seed))
        names = [b"key:%d" % key for key in keys]
        peer.send(b"".join(request("INCR", name) for name in names))
        received: list[bytes] = []

        def answered() -> bool:
            node.frontend.tick()
            targets.step()
            received.extend(peer.arrived())
            return len(received) == len(names)

        eventually(answered)
        seen: dict[bytes, int] = {}
        for name, reply in zip(names, received, strict=True):
            seen[name] = seen.get(name, 0) + 1
            assert reply == b":%d\r\n" % seen[name]
        assert {partition_of(name, BITS) in OWN for name in targets.counts} <= {False}

"""The cache in the tick: what is answered from it, what ends that, and in which order; the test is the other nodes."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from everwrite.server.common.settings.consistency import Level
from everwrite.server.requests.routing.hot_cache import HotCache, hash_of_key
from tests.server.requests.routing.test_forwarding import BITS, PARTITIONS, Node, silent
from tests.support import eventually
from tests.support.serving import Peer, request, ticking

OWNER = 3


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Node]:
    """One that caches all keys, with the data nodes 1 and 2; 3 caches, too."""
    with ticking(tmp_path) as host:
        node = Node(host)
        told: list[tuple[int, bytes]] = []
        node.told = told  # type: ignore[attr-defined]
        node.frontend.caching.begin(HotCache(1 << 20, 60_000), lambda member, keys: told.append((member, keys)))
        node.frontend.caching.set_owners(bytes(PARTITIONS), BITS)
        node.frontend.caching.set_watched(0b110)
        node.frontend.cluster.set_reachable(0b1110)
        yield node


def changed(*keys: bytes) -> bytes:
    return b"".join(hash_of_key(key).to_bytes(8, "little") for key in keys)


def owned_by(node: Node, member: int) -> None:
    node.frontend.caching.set_owners(bytes([member]) * PARTITIONS, BITS)


def sent(node: Node, count: int) -> list[tuple[int, bytes]]:
    """Wait until so many batches were sent since the last call; their members and texts."""
    node.tick(lambda: len(node.sent) >= count)
    assert len(node.sent) == count
    return [(batch.member, batch.text) for batch in node.sent]


def answer(node: Node, *replies: bytes) -> None:
    batches, node.sent[:] = list(node.sent), []
    for batch, reply in zip(batches, replies, strict=True):
        node.frontend.batches.forwarded(batch.number, reply)


def read_k(node: Node, peer: Peer, *, asked: bool) -> None:
    """Read a key; `asked`: a data node has to be asked for it."""
    peer.send(request("GET", "k"))
    if asked:
        sent(node, 1)
        answer(node, b"$1\r\nv\r\n")
    else:
        node.tick()
        assert not node.sent
    assert peer.reply() == b"$1\r\nv\r\n"


def test_what_was_read_once_is_answered_here_to_everyone(node: Node) -> None:
    with node.host.connect() as one, node.host.connect() as other:
        one.send(request("HGET", "k", "f"))
        assert sent(node, 1) == [(1, request("HGET", "k", "f"))]
        answer(node, b"$1\r\nv\r\n")
        assert one.reply() == b"$1\r\nv\r\n"
        other.send(request("HGET", "k", "f") + request("HGET", "k", "f") + request("PING"))
        node.tick()
        assert [other.reply() for _ in range(3)] == [b"$1\r\nv\r\n"] * 2 + [b"+PONG\r\n"]
        other.send(request("HGET", "k", "g") + request("HLEN", "k"))
        sent(node, 1)
        answer(node, b"$-1\r\n:1\r\n")
        assert [other.reply(), other.reply()] == [b"$-1\r\n", b":1\r\n"]
        assert not node.sent
        assert node.count("hot_cache_hits") == 2
        assert node.count("forwards_waiting") == 0


def test_a_cached_answer_waits_for_those_before_it(node: Node) -> None:
    with node.host.connect() as peer:
        peer.send(request("GET", "hot"))
        sent(node, 1)
        answer(node, b"$1\r\nv\r\n")
        peer.send(request("GET", "hot") + request("GET", "cold") + request("GET", "hot") + request("GET", "hot"))
        assert sent(node, 1) == [(1, request("GET", "cold"))]
        assert [peer.reply(), peer.reply()] == [b"$1\r\nv\r\n"] * 2
        assert silent(peer)
        answer(node, b"$-1\r\n")
        assert [peer.reply() for _ in range(3)] == [b"$-1\r\n", b"$1\r\nv\r\n", b"$1\r\nv\r\n"]
        assert node.count("forwards_waiting") == 0


@pytest.mark.parametrize("event", ["changed", "restarted", "lost", "cleared"])
def test_an_answer_that_a_change_has_overtaken_is_passed_on_and_not_kept(node: Node, event: str) -> None:
    caching = node.frontend.caching
    assert caching.cache is not None
    with node.host.connect() as peer:
        peer.send(request("GET", "k"))
        sent(node, 1)
        if event == "changed":
            caching.cache.end_keys(changed(b"k"))
        elif event == "restarted":
            caching.cache.forget(1)
        elif event == "lost":
            caching.set_watched(0b100)
        else:
            caching.cache.clear()
        answer(node, b"$3\r\nold\r\n")
        assert peer.reply() == b"$3\r\nold\r\n"
        peer.send(request("GET", "k"))
        sent(node, 1)
        answer(node, b"$3\r\nnew\r\n")
        assert peer.reply() == b"$3\r\nnew\r\n"
        assert node.count("hot_cache_hits") == 0


def test_a_change_ends_what_is_kept_and_so_does_the_loss_of_who_tells(node: Node) -> None:
    caching = node.frontend.caching
    assert caching.cache is not None
    with node.host.connect() as peer:
        read = partial(read_k, node, peer)

        read(asked=True)
        read(asked=False)
        caching.cache.end_keys(changed(b"other", b"k"))
        read(asked=True)
        read(asked=False)
        node.frontend.cluster.set_reachable(0b1100)
        read(asked=True)
        read(asked=False)
        caching.set_watched(0b010)
        read(asked=True)
        read(asked=True)


def test_no_other_level_and_no_error_is_kept(node: Node) -> None:
    with node.host.connect() as peer:
        for level in (Level.LOCAL_QUORUM, Level.ALL, Level.ONE):
            peer.send(request("EW.CONSISTENCY", level.name) + request("GET", "k"))
            sent(node, 1)
            answer(node, b"-WRONGTYPE no\r\n" if level is Level.ONE else b"$1\r\nv\r\n")
            assert peer.reply() == b"+OK\r\n"
            peer.reply()
        for command in (["GET", "k"], ["TTL", "k"], ["TTL", "k"], ["MGET", "a", "b"], ["MGET", "a", "b"]):
            peer.send(request(*command))
            sent(node, 1)
            answer(node, b":1\r\n")
            assert peer.reply() == b":1\r\n"


@pytest.fixture
def bucket(node: Node) -> Node:
    """The default level is LOCAL_QUORUM, and the bucket `k` allows cached reads. Another node owns its keys."""
    node.frontend.set_levels(consistency=Level.LOCAL_QUORUM, timeout_seconds=60)
    node.frontend.caching.set_max_ages({b"k": 60_000})
    owned_by(node, OWNER)
    return node


def test_a_bucket_with_a_max_age_is_cached_at_the_default_level(bucket: Node) -> None:
    caching, get = bucket.frontend.caching, request("GET", "k")
    with bucket.host.connect() as peer:
        assert caching.age_ms(b"k", get, 2, Level.LOCAL_QUORUM) == 0
        read_k(bucket, peer, asked=True)
        read_k(bucket, peer, asked=False)
        caching.cache.end_keys(changed(b"k"))
        read_k(bucket, peer, asked=True)
        read_k(bucket, peer, asked=False)
        eventually(lambda: caching.age_ms(b"k", get, 2, Level.LOCAL_QUORUM) > 2)
        for max_ages in ({b"k": 1}, {b"": 60_000, b"k": 0}):
            caching.set_max_ages(max_ages)
            read_k(bucket, peer, asked=True)


def test_an_answer_at_one_is_not_given_at_the_default_level(bucket: Node) -> None:
    owned_by(bucket, 0)
    with bucket.host.connect() as weak, bucket.host.connect() as peer:
        weak.send(request("EW.CONSISTENCY", "ONE"))
        bucket.tick()
        assert weak.reply() == b"+OK\r\n"
        read_k(bucket, weak, asked=True)
        read_k(bucket, peer, asked=True)


def test_what_was_written_here_is_read_here(node: Node) -> None:
    with node.host.connect() as writer, node.host.connect() as reader:
        reader.send(request("GET", "k") + request("GET", "other"))
        sent(node, 1)
        answer(node, b"$3\r\nold\r\n$1\r\nx\r\n")
        reader.send(request("GET", "slow"))
        sent(node, 1)
        slow, node.sent[:] = list(node.sent), []
        commands = request("SET", "k", "new") + request("GET", "k") + request("GET", "other")
        writer.send(commands)
        # The reads go the same way, behind the write: it isn't done yet.
        assert sent(node, 1) == [(1, commands)]
        answer(node, b"+OK\r\n$3\r\nnew\r\n$1\r\nx\r\n")
        assert [writer.reply() for _ in range(3)] == [b"+OK\r\n", b"$3\r\nnew\r\n", b"$1\r\nx\r\n"]
        writer.send(request("MSET", "another", "new", "slow", "new"))
        sent(node, 1)
        answer(node, b"+OK\r\n")
        assert writer.reply() == b"+OK\r\n"
        node.frontend.batches.forwarded(slow[0].number, b"$3\r\nold\r\n")
        for key in ("k", "slow"):
            writer.send(request("GET", key))
            assert sent(node, 1)[0][1] == request("GET", key)
            answer(node, b"$3\r\nnew\r\n")
            assert writer.reply() == b"$3\r\nnew\r\n"
        assert node.told == []  # type: ignore[attr-defined]


def test_the_owner_is_asked_and_told_and_if_it_is_gone_the_data_node(node: Node) -> None:
    owned_by(node, OWNER)
    told: list[tuple[int, bytes]] = node.told  # type: ignore[attr-defined]
    with node.host.connect() as peer:
        for _ in range(2):
            peer.send(request("GET", "k"))
            assert sent(node, 1) == [(OWNER, request("GET", "k"))]
            answer(node, b"$1\r\nv\r\n")
            assert peer.reply() == b"$1\r\nv\r\n"
        peer.send(request("DEL", "a", "b"))
        assert sent(node, 1) == [(1, request("DEL", "a", "b"))]
        assert told == []
        answer(node, b":2\r\n")
        assert told == [(OWNER, changed(b"a", b"b"))]
        assert peer.reply() == b":2\r\n"
        node.frontend.caching.wrote(b"over http")
        assert told[1:] == [(OWNER, changed(b"over http"))]
        peer.send(request("GET", "k") + request("SET", "k", 1))
        assert sent(node, 1) == [(OWNER, request("GET", "k"))], "the write could overtake the read"
        node.sent.clear()
        node.frontend.cluster.set_reachable(0b0110)
        assert sent(node, 1) == [(1, request("GET", "k"))]
        answer(node, b"$1\r\nv\r\n")
        assert sent(node, 1) == [(1, request("SET", "k", 1))]
        answer(node, b"+OK\r\n")
        assert [peer.reply(), peer.reply()] == [b"$1\r\nv\r\n", b"+OK\r\n"]


def test_what_another_node_that_caches_sends_is_answered_and_never_sent_back(node: Node) -> None:
    def serve(token: int, level: Level, text: bytes) -> None:
        assert node.frontend.batches.serve_forward(token, level, 2, 0, text)

    serve(7, Level.ONE, request("GET", "k"))
    sent(node, 1)
    answer(node, b"$1\r\nv\r\n")
    node.tick(lambda: node.served)
    owned_by(node, OWNER)
    serve(8, Level.ONE, request("GET", "k"))
    node.tick(lambda: len(node.served) == 2)
    assert [each[:4] for each in node.served] == [(7, b"$1\r\nv\r\n", False, ""), (8, b"$1\r\nv\r\n", False, "")]
    refused = [(Level.LOCAL_QUORUM, request("GET", "k")), (Level.ONE, request("SET", "k", 1))]
    for token, (level, text) in enumerate(refused):
        node.served.clear()
        serve(10 + token, level, text)
        node.tick(lambda: node.served)
        assert node.served[0][1] == b""
        assert node.served[0][3]
    assert not node.sent


def test_a_connection_can_go_past_it(node: Node) -> None:
    with node.host.connect() as peer:
        read = partial(read_k, node, peer)

        def mode(word: str) -> None:
            peer.send(request("EW.CACHE", word))
            node.tick()
            assert peer.reply() == b"+OK\r\n"

        read(asked=True)
        read(asked=False)
        mode("bypass")
        read(asked=True)
        read(asked=False)
        mode("OFF")
        read(asked=True)
        read(asked=True)
        peer.send(request("EW.CACHE") + request("RESET") + request("EW.CACHE"))
        node.tick()
        assert [peer.reply() for _ in range(3)] == [b"$3\r\nOFF\r\n", b"+RESET\r\n", b"$2\r\nON\r\n"]
        read(asked=False)


def test_a_node_that_rests_forgets_and_asks_for_everything(node: Node) -> None:
    with node.host.connect() as peer:
        peer.send(request("GET", "k"))
        sent(node, 1)
        node.frontend.caching.rest()
        answer(node, b"$1\r\nv\r\n")
        assert peer.reply() == b"$1\r\nv\r\n"
        for _ in range(2):
            peer.send(request("GET", "k"))
            sent(node, 1)
            answer(node, b"$1\r\nw\r\n")
            assert peer.reply() == b"$1\r\nw\r\n"
        assert node.count("hot_cache_entries") == 0


def test_what_is_known_is_answered_when_the_region_is_unwell_and_nobody_can_be_asked(node: Node) -> None:
    caching = node.frontend.caching
    with node.host.connect() as peer:

        def asked(*words: str) -> bytes:
            peer.send(request(*words))
            node.tick()
            assert not node.sent
            return peer.reply()

        read_k(node, peer, asked=True)
        peer.send(request("GET", "written"))
        sent(node, 1)
        answer(node, b"$3\r\nold\r\n")
        peer.send(request("SET", "written", "new"))
        sent(node, 1)
        answer(node, b"+OK\r\n")
        assert [peer.reply(), peer.reply()] == [b"$3\r\nold\r\n", b"+OK\r\n"]
        caching.set_watched(0)
        node.frontend.cluster.set_reachable(0b1000)
        assert asked("GET", "k").startswith(b"-UNAVAILABLE")
        caching.lasting = True
        assert asked("GET", "k") == b"$1\r\nv\r\n"
        # What was written here is seen, or nothing is; nor is anything older than it was for another node's clients.
        assert asked("GET", "written").startswith(b"-UNAVAILABLE")
        assert asked("SET", "k", "w").startswith(b"-UNAVAILABLE")
        assert node.frontend.batches.serve_forward(7, Level.ONE, 2, 0, request("GET", "k"))
        node.tick(lambda: node.served)
        assert node.served[0][1].startswith(b"-UNAVAILABLE")
        assert asked("EW.CACHE", "OFF") == b"+OK\r\n"
        assert asked("GET", "k").startswith(b"-UNAVAILABLE")
        assert asked("EW.CACHE", "ON") == b"+OK\r\n"
        assert asked("EW.CONSISTENCY", "LOCAL_QUORUM") == b"+OK\r\n"
        assert asked("GET", "k").startswith(b"-UNAVAILABLE")
        assert asked("EW.CONSISTENCY", "ONE") == b"+OK\r\n"
        # Whoever is back knows better.
        node.frontend.cluster.set_reachable(0b1010)
        read_k(node, peer, asked=True)


def test_a_write_of_unknown_fate_is_told_to_whoever_caches_its_key(node: Node) -> None:
    owned_by(node, OWNER)
    with node.host.connect() as peer:
        peer.send(request("SET", "k", "v"))
        (batch,) = sent(node, 1)
        assert batch[0] == 1
        number = node.sent[0].number
        node.sent.clear()
        node.frontend.batches.forward_lost(number, sent=True)
        assert peer.reply().startswith(b"-WRITETIMEOUT")
        assert node.told == [(OWNER, changed(b"k"))]  # type: ignore[attr-defined]


def test_a_part_of_a_read_of_several_nodes_keys_goes_past_the_cache(node: Node) -> None:
    with node.host.connect() as peer:
        peer.send(request("MGET", "k"))
        sent(node, 1)
        answer(node, b"*1\r\n$3\r\nold\r\n")
        assert peer.reply() == b"*1\r\n$3\r\nold\r\n"
    for bypass in (False, True):
        assert node.frontend.batches.serve_forward(
            7, Level.ONE, 2, 10**9, request("MGET", "k"), roams=True, bypass=bypass
        )
        if bypass:
            assert sent(node, 1) == [(1, request("MGET", "k"))]
        else:
            node.tick()
            assert not node.sent
            assert node.count("hot_cache_hits") == 1

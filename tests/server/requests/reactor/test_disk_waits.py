"""A command whose blocks are not in memory waits without holding up other clients."""

from __future__ import annotations

import errno
import hashlib
import random
import threading
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from everwrite.api.database import Database
from tests.support import eventually
from tests.support.native import FaultyFiles
from tests.support.serving import Peer, Serving, request

LARGE = random.Random(0).randbytes(300_000)
FIELDS = {b"field:%d" % number: random.Random(number).randbytes(100) for number in range(500)}


@dataclass
class Disk:
    """Fails the reads that must not wait with `refusal`, and counts the test thread's blocking reads."""

    refusal: int | None = None
    broken: bool = False
    blocking_reads: int = 0

    def decide(self, call: str, size: int) -> int | None:
        if call == "pread" and threading.current_thread() is threading.main_thread():
            self.blocking_reads += 1
            return errno.EIO if self.broken else None
        return self.refusal if call == "preadv2" else None


class Node(Serving):
    disk: Disk

    def disk_waits(self) -> int:
        return int(self.frontend.statistics()["disk_waits"])

    def replies(self, peer: Peer, count: int = 1) -> list[bytes]:
        found: list[bytes] = []

        def complete() -> bool:
            self.frontend.tick()
            found.extend(peer.arrived())
            return len(found) >= count

        eventually(complete)
        return found

    def ask(self, peer: Peer, *args: bytes | str) -> bytes:
        peer.send(request(*args))
        return self.replies(peer)[0]

    def park(self, peer: Peer, data: bytes) -> None:
        before = self.disk_waits()
        peer.send(data)
        eventually(lambda: self.frontend.tick() >= 0 and self.disk_waits() > before)


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Node]:
    disk = Disk()
    files = FaultyFiles(disk.decide, durable=False)
    with Database(tmp_path, "os", files=files, background=False, mapped_reads=False) as store:
        node = Node(store)
        node.disk = disk
        with node.connect() as peer:
            node.ask(peer, "mset", "a", "1", "large", LARGE)
            node.ask(peer, "hset", "hash", *(word for pair in FIELDS.items() for word in pair))
        store.compact()
        disk.refusal, disk.blocking_reads = errno.EAGAIN, 0
        yield node
        disk.refusal, disk.broken = None, False
        node.frontend.close_all()


def bulk(value: bytes) -> bytes:
    return b"$%d\r\n%b\r\n" % (len(value), value)


@pytest.mark.parametrize(
    ("commands", "replies"),
    [
        ([("get", "a"), ("ping",)], [bulk(b"1"), b"+PONG\r\n"]),
        ([("incr", "a"), ("incr", "a")], [b":2\r\n", b":3\r\n"]),
        ([("mget", "absent", "a")], [b"*2\r\n$-1\r\n" + bulk(b"1")]),
        ([("multi",), ("incr", "a"), ("exec",)], [b"+OK\r\n", b"+QUEUED\r\n", b"*1\r\n:2\r\n"]),
        ([("eval", "return redis.call('incr', KEYS[1])", "1", "a")], [b":2\r\n"]),
        ([("eval", "return redis.call('incr', 'a')", "0")], [b":2\r\n"]),
        ([("scan", "0", "match", "a")], [b"*2\r\n" + bulk(b"0") + b"*1\r\n" + bulk(b"a")]),
        ([("blpop", "absent", "0.01")], [b"*-1\r\n"]),
    ],
)
def test_other_clients_go_on(node: Node, commands: list[tuple[str, ...]], replies: list[bytes]) -> None:
    with node.connect() as cold, node.connect() as hot:
        node.park(cold, b"".join(request(*command) for command in commands))
        assert node.ask(hot, "ping") == b"+PONG\r\n"
        assert node.disk.blocking_reads == 0
        node.disk.refusal = None
        assert node.replies(cold, len(replies)) == replies


@pytest.mark.parametrize(
    ("command", "part"),
    [
        (("hget", "hash", "field:250"), FIELDS[b"field:250"]),
        (("hvals", "hash"), FIELDS[b"field:99"]),
        (("hscan", "hash", "0", "count", "500"), FIELDS[b"field:99"]),
        (("del", "hash"), b":1"),
        (("strlen", "large"), b":300000"),
    ],
    ids=["field", "collection", "scan", "clear", "large value"],
)
def test_blocks_behind_the_index_are_waited_for(node: Node, command: tuple[str, ...], part: bytes) -> None:
    with node.connect() as peer:
        node.disk.refusal = errno.EOPNOTSUPP
        assert node.ask(peer, "hlen", "hash") == b":500\r\n"
        node.disk.refusal = errno.EAGAIN
        node.park(peer, request(*command))
        node.disk.refusal = None
        assert part in node.replies(peer)[0]


def test_without_background_reads_a_command_reads_for_itself(node: Node) -> None:
    node.disk.refusal = errno.EOPNOTSUPP
    with node.connect() as peer:
        assert node.ask(peer, "get", "a") == bulk(b"1")
        assert node.ask(peer, "get", "large") == bulk(LARGE)
    assert node.disk_waits() == 0


@pytest.mark.slow
def test_a_command_that_always_misses_runs_in_the_end(node: Node) -> None:
    script = "redis.call('incr', 'count') return {redis.call('hlen', 'hash'), redis.call('get', 'count')}"
    with node.connect() as peer:
        assert node.ask(peer, "eval", script, "0") == b"*2\r\n:500\r\n" + bulk(b"1")
    assert node.disk_waits() == 1
    assert node.frontend.statistics()["disk_stalls"] > 0


def test_a_restarted_script_is_stored_and_other_scripts_stay_compiled(node: Node) -> None:
    library = "#!lua name=l\nlocal n = 0 redis.register_function('count', function() n = n + 1 return n end)"
    script = b"return redis.call('hget', 'hash', 'field:250')"
    with node.connect() as peer:
        node.disk.refusal = errno.EOPNOTSUPP
        node.ask(peer, "function", "load", library)
        assert node.ask(peer, "fcall", "count", "0") == b":1\r\n"
        node.store.compact()
        node.disk.refusal = errno.EAGAIN
        node.park(peer, request("eval", script, "0"))
        node.disk.refusal = None
        assert node.replies(peer) == [bulk(FIELDS[b"field:250"])]
        assert node.ask(peer, "script", "exists", hashlib.sha1(script).hexdigest()) == b"*1\r\n:1\r\n"
        assert node.ask(peer, "fcall", "count", "0") == b":2\r\n"


def test_a_function_that_reads_from_the_disk_changes_its_variables_once(node: Node) -> None:
    function = "function(_, args) n = n + 1 redis.call('hget', 'hash', args[1]) return n end"
    with node.connect() as peer:
        node.disk.refusal = errno.EOPNOTSUPP
        node.ask(peer, "function", "load", f"#!lua name=l\nlocal n = 0 redis.register_function('count', {function})")
        node.store.compact()
        assert node.ask(peer, "fcall", "count", "0", "field:0") == b":1\r\n"
        node.disk.refusal, node.disk.blocking_reads = errno.EAGAIN, 0
        assert node.ask(peer, "fcall", "count", "0", "field:400") == b":2\r\n"
        assert node.disk.blocking_reads


def test_notifications_do_not_read_for_themselves_on_a_cold_cache(node: Node) -> None:
    with node.connect() as peer, node.connect() as subscriber:
        node.ask(peer, "config", "set", "notify-keyspace-events", "EA")
        node.ask(subscriber, "psubscribe", "*")
        node.ask(peer, "incr", "a")
        node.store.compact()
        node.disk.blocking_reads = 0
        node.park(peer, request("incr", "a"))
        assert node.disk.blocking_reads == 0
        node.disk.refusal = None
        assert node.replies(peer) == [b":3\r\n"]


def test_a_parked_client_may_be_closed(node: Node) -> None:
    with node.connect() as cold, node.connect() as other:
        victim = node.ask(cold, "client", "id")[1:-2]
        node.park(cold, request("incr", "a"))
        assert node.ask(other, "client", "kill", "id", victim) == b":1\r\n"
        node.disk.refusal = None
        assert node.ask(other, "get", "a") == bulk(b"1")


@pytest.mark.slow
def test_a_failed_read_reports_its_error(node: Node) -> None:
    node.disk.broken = True
    with node.connect() as peer:
        reply = node.ask(peer, "get", "a")
    assert reply.startswith(b"-")
    assert b"Input/output error" in reply
    assert node.disk_waits() == 1

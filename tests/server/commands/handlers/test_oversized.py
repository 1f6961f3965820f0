"""Commands and transactions whose reply or writes exceed a limit."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import msgspec
import pytest

from tests.support import eventually
from tests.support.differential import decode
from tests.support.serving import Peer, Serving, request, served

VALUE = b"v" * (2 << 20)
TOO_LARGE = b"the reply is too large: ask for less at a time\r\n"
GROUP_LIMIT = b"ERR the writes exceed the 144 MiB of an atomic group; nothing was done\r\n"


@pytest.fixture
def host(tmp_path: Path) -> Iterator[Serving]:
    with served(tmp_path, buffer_bytes_max=64 << 20) as host:
        yield host


@pytest.fixture(params=[0, 3])
def peer(host: Serving, request: pytest.FixtureRequest) -> Iterator[Peer]:
    with host.connect() as peer:
        peer.ask("SELECT", request.param)
        peer.ask("SET", "k", VALUE)
        peer.ask("HSET", "h", "f", VALUE)
        yield peer


def transact(peer: Peer, *commands: tuple[str | int | bytes, ...]) -> bytes:
    peer.send(b"".join(request(*command) for command in [("MULTI",), *commands, ("EXEC",)]))
    return [peer.reply() for _ in range(len(commands) + 2)][-1]


def test_repeated_reads_are_refused_after_the_first_value(host: Serving, peer: Peer) -> None:
    batch = msgspec.msgpack.encode([[b"INCR", b"n"], *[[b"GET", b"k"]] * 100])
    assert peer.ask("MGET", *["k"] * 100) == b"-ERR " + TOO_LARGE
    assert peer.ask("HMGET", "h", *["f"] * 100) == b"-ERR " + TOO_LARGE
    assert peer.ask("EW.BATCH", "n", batch, "k") == b"-ERR " + TOO_LARGE
    for read in (("GET", "k"), ("HGET", "h", "f"), ("MGET", "k", "k")):
        reply = transact(peer, ("INCR", "n"), *[read] * 100)
        assert reply == b"-EXECABORT Transaction discarded because " + TOO_LARGE
    assert host.frontend.statistics()["keyspace_hits"] == 7
    assert peer.ask("EXISTS", "n") == b":0\r\n"


@pytest.mark.slow
def test_sort_measures_its_values_before_it_copies_them(peer: Peer) -> None:
    peer.ask("RPUSH", "names", *[""] * 300)

    def refused(pattern: str) -> None:
        assert peer.ask("SORT", "names", "BY", "nosort", "GET", pattern) == b"-ERR " + TOO_LARGE

    for pattern in ("k*", "h*->f"):
        assert peak_bytes_of(partial(refused, pattern)) < 64 << 20


def test_a_reply_that_overflows_unforeseen_discards_its_transaction(peer: Peer) -> None:
    reply = transact(peer, ("INCR", "n"), *[("GETRANGE", "k", 0, -1)] * 100)
    assert reply.startswith(b"-EXECABORT")
    assert reply.endswith(TOO_LARGE)
    assert peer.ask("EXISTS", "n") == b":0\r\n"


def peak_bytes_of(action: Callable[[], object]) -> int:
    """How far the process's resident memory rises during `action`."""

    def peak() -> int:
        return int(Path("/proc/self/status").read_text().split("VmHWM:")[1].split()[0]) << 10

    try:
        Path("/proc/self/clear_refs").write_text("5")
    except OSError:
        pytest.skip("this kernel cannot reset the peak of resident memory")
    before = peak()
    action()
    return peak() - before


@pytest.mark.slow
def test_reads_of_a_large_collection_are_refused_before_it_is_copied(tmp_path: Path) -> None:
    reads = [
        ("HVALS", "h"), ("HGETALL", "h"), ("HRANDFIELD", "one", -1000, "WITHVALUES"), ("LRANGE", "l", 0, -1),
        ("LRANGE", "l", 1, 38), ("LPOP", "l", 40), ("XRANGE", "x", "-", "+"), ("XREVRANGE", "x", "+", "-"),
    ]  # fmt: skip
    with served(tmp_path, buffer_bytes_max=64 << 20) as host, host.connect() as peer:
        peer.ask("HSET", "one", "f", VALUE)
        for number in range(40):
            peer.ask("HSET", "h", number, VALUE)
            peer.ask("RPUSH", "l", VALUE)
            peer.ask("XADD", "x", "*", "f", VALUE)
        host.store.compact()

        def refused(read: tuple[str | int, ...]) -> None:
            assert peer.ask(*read) == b"-ERR " + TOO_LARGE

        for read in reads:
            refused(read)  # fills the block cache
            assert peak_bytes_of(partial(refused, read)) < 32 << 20, read
        assert peer.ask("LLEN", "l") == b":40\r\n"


def test_a_large_first_element_is_not_taken_for_all(peer: Peer) -> None:
    small = [b"%d" % number for number in range(99)]
    peer.ask("HSET", "h", *[word for each in small for word in (b"g" + each, each)])
    peer.ask("RPUSH", "l", VALUE, *small)
    for value in (VALUE, *small):
        peer.ask("XADD", "x", "*", "f", value)
    assert decode(peer.ask("HVALS", "h")) == [VALUE, *sorted(small)]
    assert [fields[1] for _, fields in decode(peer.ask("XRANGE", "x", "-", "+"))] == [VALUE, *small]
    assert decode(peer.ask("LRANGE", "l", 0, -1)) == decode(peer.ask("LPOP", "l", 100)) == [VALUE, *small]


def test_a_large_first_value_is_not_taken_for_all(peer: Peer) -> None:
    expected = b"$%d\r\n%s\r\n" % (len(VALUE), VALUE)
    assert peer.ask("MGET", "k", *["none"] * 99) == b"*100\r\n" + expected + b"$-1\r\n" * 99
    reply = transact(peer, ("GET", "k"), ("GET", "none"), ("DEL", "k"), *[("GET", "k")] * 97)
    assert reply == b"*100\r\n" + expected + b"$-1\r\n:1\r\n" + b"$-1\r\n" * 97


@pytest.mark.slow
def test_writes_over_the_limit_apply_nothing_and_name_it(host: Serving) -> None:
    script = "for i = 1, 80 do redis.pcall('copy', 'k', 'copy' .. i) end"
    with host.connect() as peer:
        peer.ask("SET", "k", VALUE)
        reply = transact(peer, *[("COPY", "k", f"copy{i}") for i in range(80)])
        assert reply == b"-EXECABORT Transaction discarded because 'COPY' failed while it was running: " + GROUP_LIMIT
        assert transact(peer, ("INCR", "n"), ("EVAL", script, 0), ("INCR", "n")).endswith(GROUP_LIMIT)
        assert peer.ask("EVAL", script, 0) == b"-" + GROUP_LIMIT
        assert peer.ask("DBSIZE") == b":1\r\n"
        assert transact(peer, ("SADD", "s", "x" * 70_000), ("INCR", "n")).startswith(b"*2\r\n-ERR too long")


def long_name(number: int) -> bytes:
    return (b"%05d" % number).ljust(60_000, b"x")


@pytest.mark.slow
def test_ranges_and_set_algebra_are_refused_before_their_members_are_copied(tmp_path: Path) -> None:
    reads = [
        ("ZRANGE", "z", 0, -1), ("ZREVRANGEBYSCORE", "z", "+inf", 1), ("SUNION", "s", "few"), ("SINTER", "s", "s"),
        ("SDIFF", "s", "few"), ("ZUNION", 2, "z", "few"), ("ZINTER", 2, "z", "s"), ("ZDIFF", 2, "z", "few"),
    ]  # fmt: skip
    with served(tmp_path, buffer_bytes_max=32 << 20) as host, host.connect() as peer:
        for number in range(600):
            peer.ask("ZADD", "z", number, long_name(number))
            peer.ask("SADD", "s", long_name(number))
        peer.ask("SADD", "few", long_name(0))
        host.store.compact()

        def refused(read: tuple[str | int, ...]) -> None:
            assert peer.ask(*read) == b"-ERR " + TOO_LARGE

        for read in reads:
            refused(read)  # fills the block cache
            assert peak_bytes_of(partial(refused, read)) < 16 << 20, read
        assert decode(peer.ask("ZRANGEBYSCORE", "z", 10, 39)) == [long_name(number) for number in range(10, 40)]
        assert decode(peer.ask("ZDIFF", 2, "z", "s")) == []
        assert decode(peer.ask("SINTER", "s", "few")) == [long_name(0)]


@pytest.mark.slow
@pytest.mark.parametrize(
    "removal",
    [
        ("FLUSHALL",),
        pytest.param(("UNLINK", "small", "counted"), marks=pytest.mark.soak),
        pytest.param(("PEXPIRE", "counted", 1), marks=pytest.mark.soak),
    ],
    ids=lambda removal: removal[0],
)
def test_a_key_whose_resets_exceed_one_change_can_be_removed(host: Serving, removal: tuple[str | int, ...]) -> None:
    with host.connect() as peer:
        peer.ask("SET", "small", 1)
        for number in range(2550):
            peer.ask("HINCRBY", "counted", long_name(number), 1)
        assert transact(peer, ("DEL", "counted")).endswith(GROUP_LIMIT)
        assert peer.ask("HLEN", "counted") == b":2550\r\n"
        assert peer.ask(*removal) in (b"+OK\r\n", b":2\r\n", b":1\r\n")

        def is_removed() -> bool:
            host.store.reap_expired()
            return host.store.key_count() == (removal[0] == "PEXPIRE")

        eventually(is_removed)
        assert peer.ask("HINCRBY", "counted", long_name(2549), 5) == b":5\r\n"

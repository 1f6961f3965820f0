"""A write that a full disk refuses has no effect, wherever in the command the space ends."""

from contextlib import contextmanager
from functools import cache
from types import SimpleNamespace

import pytest

import everwrite
from everwrite.api.database import open_database
from tests.combination.clients import words_of
from tests.combination.tables.commands import CASES
from tests.faults.full_disk import Space
from tests.server.commands.handlers.test_oversized import long_name
from tests.server.requests.reactor.test_frontend import ask
from tests.support.native import MemoryFiles, WatchedFiles
from tests.support.serving import Serving, request

LANE = SimpleNamespace(names="plain")
FULL = b"the disk is full"
STEP_BYTES = 30  # less than any change


@contextmanager
def connected(space):
    with open_database("/db", "os", files=WatchedFiles(MemoryFiles(), space), background=False) as store:
        host = Serving(store)
        try:
            with host.connect() as peer:
                yield host, peer
        finally:
            space.returned = True
            host.frontend.close_all()


@contextmanager
def full_disk(padding_bytes):
    """A server that has only the rest of its log's reserve, less a padding. Yields None if that does not fit."""
    with connected(space := Space(at=1 << 30)) as (host, peer):
        host.store.set_policies({b"siblings": "siblings"})
        ask(host, peer, "SET", "first", 1)
        space.at = 1
        yield (host, peer) if FULL not in ask(host, peer, "SET", "padding", bytes(padding_bytes)) else None


@cache
def largest_padding():
    size = 0
    for bit in reversed(range(22)):
        with full_disk(size | 1 << bit) as fits:
            size |= bool(fits) << bit
    return size


def first_refusal(commands, padding_bytes):
    """The name of the first command that is refused, or None."""
    with full_disk(padding_bytes) as (host, peer):
        for words in commands:
            before = host.store.user_changes
            if FULL in (reply := ask(host, peer, *words)):
                assert reply.startswith(b"-MISCONF"), words
                assert host.store.user_changes == before, words
                return words[0]
    return None


def refused_commands(sequences):
    """Run each sequence with more and more space, until it fits."""
    padding, refused = largest_padding(), set()
    for commands in sequences:
        for room in range(0, 1500, STEP_BYTES):
            if (name := first_refusal(commands, padding - room)) is None:
                break
            refused.add(name)
    return refused


@pytest.mark.slow
def test_commands_of_several_changes():
    increments = request("INCR", "a") + request("INCR", "b")
    sequences = [
        [("MSET", "a", 1, "b", 2), ("DEL", "a", "b")],
        [("SET", "siblings", 5), ("INCR", "siblings")],
        [("EW.BCOUNTER", "a", "MIN", 0)],
        [("EW.QUOTA", "a", 10, 86400)],
        [("EW.GROUP", increments, "a", "b")],
        [("EVAL", "redis.pcall('INCR', 'a') redis.pcall('INCR', 'b')", 0)],
        [("JSON.MSET", "a", "$", "1", "b", "$", "2")],
    ]
    assert refused_commands(sequences) == {words[0] for commands in sequences for words in commands}


@pytest.mark.slow
def test_a_new_script_can_read():
    with full_disk(largest_padding()) as (host, peer):
        assert FULL in ask(host, peer, "SET", "a", 1)
        assert ask(host, peer, "EVAL", "return redis.call('GET', 'first')", 0) == b"$1\r\n1\r\n"


def test_a_transaction_is_rolled_back():
    with full_disk(largest_padding() - 1000) as (host, peer):
        for words in ("MULTI",), ("INCR", "first"), ("SET", "b", bytes(2000)):
            ask(host, peer, *words)
        assert ask(host, peer, "EXEC").startswith(b"-MISCONF")
        assert ask(host, peer, "MGET", "first", "b") == b"*2\r\n$1\r\n1\r\n$-1\r\n"


def test_commands_that_only_read_work_after_a_flush_has_lacked_space():
    class TableSpace(Space):
        def __call__(self, operation, path, size):
            return super().__call__(operation, path, size) if b"/tables" in path else None

    with connected(space := TableSpace(at=1 << 30)) as (host, peer):
        ask(host, peer, "SET", "first", 1)
        ask(host, peer, "EW.QUOTA", "q", 1, 86400 * 365)
        space.at = 1
        with pytest.raises(everwrite.StorageError, match="No space"):
            host.store.compact()
        host.store.maintain()
        assert FULL in ask(host, peer, "EVAL", "return redis.call('SET', 'first', 2)", 0)
        assert ask(host, peer, "EVAL", "return redis.call('GET', 'first')", 0) == b"$1\r\n1\r\n"
        assert ask(host, peer, "EW.QUOTA", "q", 1, 86400 * 365).startswith(b"*3\r\n:0\r\n")
        assert ask(host, peer, "DEL", "a", "b") == b":0\r\n"


@pytest.mark.soak
def test_a_delete_of_several_steps_says_that_it_has_begun():
    with connected(space := Space(at=1 << 30)) as (host, peer):
        for number in range(2550):
            ask(host, peer, "HINCRBY", "counted", long_name(number), 1)
        ask(host, peer, "SET", "small", 1)
        space.at = 1
        assert ask(host, peer, "DEL", "small", "counted").startswith(b"-WRITETIMEOUT the command met")
        assert ask(host, peer, "EXISTS", "small", "counted") == b":1\r\n"


@pytest.mark.soak
def test_every_command():
    # EW.CAS needs an event loop.
    cases = [" & ".join(case.commands).split(" & ") for case in CASES if "EW.CAS" not in " ".join(case.commands)]
    assert len(refused_commands([words_of(each, LANE, [b"a", b"b"]) for each in case] for case in cases)) > 100


def test_in_the_reserve_commands_may_remove_data_but_not_add_any():
    script = "return redis.call(ARGV[1], KEYS[1], 'a')"
    growing = [
        ("MSET", "a", 1, "b", 2), ("INCR", "n"), ("APPEND", "s", "x"), ("SETEX", "v", 99, 1), ("RPUSH", "l", 1, 2),
        ("HINCRBY", "h", "f", 1), ("XADD", "x", "*", "f", 1), ("ZINCRBY", "z", 1, "m"), ("JSON.SET", "j", "$", "[1]"),
        ("EVAL", script, 1, "e", "RPUSH"), ("COPY", "l", "copy", "REPLACE"), ("RENAME", "s", "t"), ("RENAME", "t", "s"),
    ]  # fmt: skip
    removing = [
        ("DEL", "a"), ("GETDEL", "b"), ("EXPIRE", "n", 100), ("LPOP", "l"), ("HEXPIRE", "h", 100, "FIELDS", 1, "f"),
        ("XTRIM", "x", "MAXLEN", 0), ("ZPOPMIN", "z"), ("JSON.DEL", "j", "$[0]"), ("EVAL", script, 1, "e", "DEL"),
    ]  # fmt: skip
    with connected(Space(at=1 << 30)) as (host, peer):
        for words in growing:
            ask(host, peer, *words)
        host.store.disk.replicas_full = True
        growing[-1:] = ("RENAMENX", "s", "t"), ("MOVE", "l", 1)
        for words in growing + removing:
            before = host.store.user_changes
            assert (FULL + b" up to its reserve" in ask(host, peer, *words)) == (words in growing), words
            assert (host.store.user_changes == before) == (words in growing), words

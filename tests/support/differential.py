"""Differential testing: send the same commands to this server and to redis-server, and compare the replies.

The fixtures are in tests/server/conftest.py. `both` compares with Redis 7.4, or without one with its recorded replies
(recordings.py). Each test worker shares one pair of servers between its tests, so a test must undo whatever it changes
besides keys.
"""

from __future__ import annotations

import os
import random
import re
import shutil
import subprocess
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import cache
from pathlib import Path
from typing import Any, Self

from tests.cluster.processes import PROGRAMS_REQUIRED, lacks
from tests.reference.resp_twin import children, split_words
from tests.support import eventually, free_port
from tests.support.serving import Peer, Serving, request

Word = bytes | str | int

VERSION = (7, 4)
NO_REDIS = "Redis 7.4 was not found (conda-forge: redis-server=7.4; set EVERWRITE_TEST_REDIS to its redis-server)"
# Commands whose reply is a collection in no defined order, and those among them that reply with pairs.
UNORDERED = {b"smembers", b"sinter", b"sunion", b"sdiff", b"hkeys", b"hvals", b"hgetall", b"keys"}
PAIRED = {b"hgetall"}
# The command that shows the whole value of a key, by the key's type.
READERS: Mapping[bytes, tuple[Word, ...]] = {
    b"string": ("get",),
    b"list": ("lrange", 0, -1),
    b"set": ("smembers",),
    b"hash": ("hgetall",),
    b"zset": ("zrange", 0, -1, "withscores"),
    b"stream": ("xrange", "-", "+"),
}


class Redis:
    """A running redis-server."""

    def __init__(self, port: int, version: tuple[int, ...]) -> None:
        self.port = port
        self.version = version

    def connect(self) -> Peer:
        return Peer(self.port)

    def note(self, data: bytes) -> None:
        """Called with replies that must be the same in every run, for a subclass that checks a recording."""


@cache
def version_of(program: str) -> tuple[int, ...]:
    """The version of a redis-server executable."""
    [version] = re.findall(r"\bv=([\d.]+)", subprocess.check_output([program, "--version"], text=True))
    return tuple(map(int, version.split(".")))


def redis_program() -> str | None:
    """$EVERWRITE_TEST_REDIS if it is Redis 7.4 or later; without that variable, a Redis 7.4 on the PATH."""
    if named := os.environ.get("EVERWRITE_TEST_REDIS"):
        return named if version_of(named) >= VERSION else None
    found = shutil.which("redis-server")
    return found if found and version_of(found)[:2] == VERSION else None


@contextmanager
def redis_server(directory: Path, *more: str, program: str | None = None) -> Iterator[Redis]:
    """Run redis-server, or another `program` like it, without persistence on a loopback port."""
    program = program or redis_program() or lacks(NO_REDIS)
    port = free_port()
    options = {"--port": str(port), "--bind": "127.0.0.1", "--save": "", "--appendonly": "no", "--dir": str(directory)}
    command = [program, *(word for pair in options.items() for word in pair), *more]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:

        def version() -> re.Match[bytes] | None:
            assert process.poll() is None, f"{program} exited"
            try:
                with Peer(port) as peer:
                    return re.search(rb"redis_version:([\d.]+)", peer.ask("INFO", "server"))
            except OSError:
                return None

        try:
            found = eventually(version, what="redis-server answers")
            assert found is not None
            yield Redis(port, tuple(map(int, found[1].split(b"."))))
        finally:
            # A server that is running a script ignores SIGTERM.
            process.kill()


def optional_redis(directory: Path, *more: str) -> AbstractContextManager[Redis | None]:
    """`redis_server`, or None where recordings may take the place of a missing one."""
    return redis_server(directory, *more) if redis_program() or PROGRAMS_REQUIRED else nullcontext()


class Error(bytes):
    """The text of an error reply."""


def decode(reply: bytes) -> Any:
    """A RESP2 or RESP3 reply as Python values. Arrays, sets and pushes become lists; errors become `Error`."""
    kind = reply[:1]
    head, _, body = reply[1:].partition(b"\r\n")
    if kind == b"_" or (kind in b"$*" and head == b"-1"):
        return None
    if kind in b"$=":
        return body[4 if kind == b"=" else 0 : -2]
    if kind in b"*~>":
        return [decode(child) for child in children(reply)]
    if kind == b"%":
        flat = decode(b"*" + reply[1:])
        return dict(zip(flat[::2], flat[1::2], strict=True))
    if kind == b"#":
        return head == b"t"
    if kind in b":(":
        return int(head)
    if kind == b",":
        return float(head)
    return Error(head) if kind == b"-" else head


def in_order(reply: bytes, group: int = 1) -> bytes:
    """An aggregate reply with its elements sorted, in groups of `group` if it is an array. Others are unchanged."""
    if reply[:1] not in b"*~%":
        return reply
    items = children(reply)
    size = group if reply.startswith(b"*") else 1
    groups = sorted(b"".join(items[at : at + size]) for at in range(0, len(items), size))
    return reply[: reply.index(b"\r\n") + 2] + b"".join(groups)


def commands_of(script: str) -> Iterator[list[bytes]]:
    """The commands of a script: quoted as for redis-cli, and separated by " / " or line ends."""
    for line in script.strip().splitlines():
        for text in line.split(" / ") if line.strip() else ():
            words = split_words(text.strip().encode())
            assert words, text
            yield words


def random_commands(seed: int, templates: str, pools: Mapping[str, Sequence[Word]], count: int) -> Iterator[list[Word]]:
    """`count` commands drawn from a script of templates.

    A word that names a pool becomes one of the pool's values, `NAME...` one to three of them, and `NAME?` one or
    none. `a|b` becomes one of the alternatives.
    """
    draw = random.Random(seed)
    choices = list(commands_of(templates))
    for _ in range(count):
        words: list[Word] = []
        for template in draw.choice(choices):
            word = draw.choice(template.decode().split("|"))
            if word.endswith("...") and word[:-3] in pools:
                words += draw.choices(pools[word[:-3]], k=draw.randint(1, 3))
            elif word.endswith("?") and word[:-1] in pools:
                words += draw.choices(pools[word[:-1]], k=draw.randint(0, 1))
            else:
                words.append(draw.choice(pools[word]) if word in pools else word)
        yield words


class Both:
    """One connection to each server, in the same protocol version. As a context manager it closes them."""

    def __init__(self, host: Serving, redis: Redis, protocol: int) -> None:
        self.host = host
        self.redis = redis
        self.protocol = protocol
        self._stack = ExitStack()
        self.ours = self._stack.enter_context(host.connect())
        self.theirs = self._stack.enter_context(redis.connect())
        for peer in (self.ours, self.theirs):
            assert peer.ask("HELLO", protocol).startswith(b"%" if protocol == 3 else b"*")

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self._stack.close()

    def another(self) -> Both:
        """A second pair of connections, which is closed with this one."""
        return self._stack.enter_context(Both(self.host, self.redis, self.protocol))

    def clear(self) -> None:
        """Delete all keys on both servers, including expired ones that DBSIZE still counts."""
        self.theirs.ask("FLUSHALL")
        assert self.ours.ask("FLUSHALL") == b"+OK\r\n"

    def ask(self, *args: Word) -> tuple[Any, Any]:
        """Send a command to both servers, and return our decoded reply and Redis's without comparing them."""
        self.send(*args)
        return decode(self.ours.reply()), decode(self.theirs.reply())

    def send(self, *args: Word) -> None:
        """Send a command to both servers without waiting for the replies."""
        data = request(*args)
        self.ours.send(data)
        self.theirs.send(data)

    def compare_next(self, what: object = "", *, unordered: int = 0) -> bytes:
        """Read one reply or push from each server, fail if they differ, and return ours.

        With `unordered`, groups of that many elements may come in any order.
        """
        ours, theirs = self.ours.reply(), self.theirs.reply()
        left, right = (in_order(ours, unordered), in_order(theirs, unordered)) if unordered else (ours, theirs)
        self.redis.note(right)
        assert left == right, f"{what}\n   ours: {ours[:2000]!r}\n  Redis: {theirs[:2000]!r}"
        return ours

    def compare(self, *args: Word, unordered: int = 0) -> bytes:
        """Send a command to both servers, fail if the replies differ, and return ours."""
        name = (args[0] if isinstance(args[0], bytes) else str(args[0]).encode()).lower()
        self.send(*args)
        return self.compare_next(args, unordered=unordered or (name in UNORDERED) + (name in PAIRED))

    def run(self, script: str | Iterable[Sequence[Word]]) -> None:
        """Compare the commands of a script (see `commands_of`) or of `random_commands`, and report all differences.

        A first word of `~` ignores the order of the reply's elements, `~~` that of its pairs, and `!` the whole reply.
        """
        differences = []
        for words in commands_of(script) if isinstance(script, str) else script:
            mark = words[0].encode() if isinstance(words[0], str) else words[0]
            if mark == b"!":
                self.ask(*words[1:])
                continue
            unordered = 1 if mark == b"~" else 2 if mark == b"~~" else 0
            command = words[1:] if unordered else words
            try:
                self.compare(*command, unordered=unordered)
            except AssertionError as difference:
                differences.append(str(difference))
        assert not differences, f"{len(differences)} replies differ:\n" + "\n".join(differences[:12])

    def compare_keys(self, *keys: Word) -> None:
        """Compare the type, the expiry time and the whole value of each key."""
        for key in keys:
            kind = decode(self.compare("type", key))
            self.compare("pexpiretime", key)
            if kind in READERS:
                self.compare(READERS[kind][0], key, *READERS[kind][1:])

    def compare_arity(self, names: str) -> None:
        """Check that both servers refuse the same numbers of arguments. A subcommand is written `config|get`."""
        for name in names.split():
            for count in range(7):
                replies = self.ask(*name.split("|"), *["1"] * count)
                if any(isinstance(reply, Error) and reply.startswith(b"ERR wrong number") for reply in replies):
                    assert replies[0] == replies[1], (name, count, replies)

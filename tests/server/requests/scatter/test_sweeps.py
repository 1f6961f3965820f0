"""A flush in steps when a step fails."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
import trio
import trio.testing

from everwrite.crdt.key_map import KeyMap
from everwrite.server.commands.resp.resp import RespParser, encode
from everwrite.server.requests.scatter.sweeps import Sweeps

UNAVAILABLE = b"-UNAVAILABLE no leader (required 2, alive 1)\r\n"


def flush(keys: list[bytes], failures: list[bytes | None]) -> bytes:
    """The reply to FLUSHDB. A scan lists one key at a time, and each DEL first takes one of `failures`."""
    replies: list[bytes] = []

    def run_commands(text, level, protocol, seconds, done, *, flags):
        ((name, *args),) = RespParser().feed(text)
        if name == b"SCAN":
            done(encode([b"1" if len(keys) > 1 else b"0", keys[:1]]), 0)
        elif failures and (failure := failures.pop(0)):
            done(failure, 0)
        else:
            keys.remove(args[0])
            done(b":1\r\n", 2)

    async def main() -> None:
        frontend = SimpleNamespace(key_map=KeyMap(), wake_up=lambda: None, reply=lambda _, data: replies.append(data))
        sweeps = Sweeps(frontend, SimpleNamespace(run_commands=run_commands), 2.0)
        sweeps.commands["flushdb"](SimpleNamespace(id=1, database=0, level=2, wrote_at=0), [b"FLUSHDB"])
        with trio.move_on_after(60):
            await sweeps.run()

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
    (reply,) = replies
    return reply


def test_a_flush_outlasts_a_change_of_leader() -> None:
    keys = [b"a", b"b", b"c"]
    assert flush(keys, [None, UNAVAILABLE, UNAVAILABLE]) == b"+OK\r\n"
    assert keys == []


@pytest.mark.parametrize(("failure", "code"), [(UNAVAILABLE, b"-WRITETIMEOUT"), (b"-MISCONF full\r\n", b"-ERR")])
def test_a_flush_that_gives_up_says_that_it_is_incomplete(failure: bytes, code: bytes) -> None:
    keys = [b"a", b"b", b"c"]
    reply = flush(keys, [None, *[failure] * 3])
    assert reply.startswith(code + b" the flush is incomplete")
    assert reply.endswith(failure[1:])
    assert keys == [b"b", b"c"]

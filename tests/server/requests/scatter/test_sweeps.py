"""A flush in steps when a step fails."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
import trio
import trio.testing

from everwrite.crdt.key_map import KeyMap
from everwrite.server.commands.resp.resp import RespParser, encode
from everwrite.server.requests.scatter.fresh_listings import PARTIAL
from everwrite.server.requests.scatter.sweeps import Sweeps

UNAVAILABLE = b"-UNAVAILABLE no leader (required 2, alive 1)\r\n"


def flush(keys: list[bytes], failures: list[bytes | None], page: int = 1, link_bytes: int = 1 << 30) -> bytes:
    """The reply to FLUSHDB. Each DEL first takes one of `failures`, and times out if it is longer than `link_bytes`."""
    replies: list[bytes] = []

    def run_commands(text, level, protocol, seconds, done, *, flags):
        ((name, *args),) = RespParser().feed(text)
        if name == b"SCAN":
            done(encode([b"1" if len(keys) > page else b"0", keys[:page]]), 0)
        elif failures and (failure := failures.pop(0)):
            done(failure, 0)
        elif len(text) > link_bytes:
            done(b"-WRITETIMEOUT no answer\r\n", 0)
        else:
            del keys[: len(args)]
            done(encode(len(args)), 2)

    async def main() -> None:
        frontend = SimpleNamespace(key_map=KeyMap(), wake_up=lambda: None, reply=lambda _, data: replies.append(data))
        sweeps = Sweeps(frontend, SimpleNamespace(run_commands=run_commands), 2.0)
        sweeps.commands["flushdb"](
            SimpleNamespace(id=1, address="host:1", database=0, level=2, wrote_at=0), [b"FLUSHDB"]
        )
        with trio.move_on_after(60):
            await sweeps.run()

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
    (reply,) = replies
    return reply


def test_a_flush_outlasts_a_change_of_leader() -> None:
    keys = [b"a", b"b", b"c"]
    assert flush(keys, [None, UNAVAILABLE, UNAVAILABLE]) == b"+OK\r\n"
    assert keys == []


@pytest.mark.parametrize(("key_bytes", "link_bytes"), [(10, 2000), (600, 20_000), (60_000, 61_000)])
def test_a_flush_ends_although_a_page_of_keys_cannot_reach_their_home_in_time(key_bytes, link_bytes):
    keys = [b"%0*d" % (key_bytes, number) for number in range(300)]
    assert flush(keys, [], page=2000, link_bytes=link_bytes) == b"+OK\r\n"
    assert keys == []


@pytest.mark.parametrize(("failure", "code"), [(UNAVAILABLE, b"-WRITETIMEOUT"), (b"-MISCONF full\r\n", b"-ERR")])
def test_a_flush_that_gives_up_says_that_it_is_incomplete(failure: bytes, code: bytes) -> None:
    keys = [b"a", b"b", b"c"]
    reply = flush(keys, [None, *[failure] * 3])
    assert reply.startswith(code + b" the flush is incomplete")
    assert reply.endswith(failure[1:])
    assert keys == [b"b", b"c"]


@pytest.mark.trio
@pytest.mark.parametrize(("is_patient", "closed"), [(True, False), (False, False), (True, True)])
async def test_keys_outwaits_a_resync_unless_its_client_has_a_deadline_or_has_left(autojump_clock, is_patient, closed):
    pages, replies = [*[PARTIAL] * 10, encode([b"0", [b"a"]])], []
    frontend = SimpleNamespace(key_map=KeyMap(), wake_up=lambda: None, reply=lambda _, data: replies.append(data))
    sweeps = Sweeps(frontend, SimpleNamespace(run_commands=lambda *args, flags: args[-1](pages.pop(0), 0)), 2.0)
    client = SimpleNamespace(id=1, address="h:1", database=0, level=2, wrote_at=0, is_patient=is_patient, closed=closed)
    sweeps.commands["keys"](client, [b"KEYS", b"*"])
    with trio.move_on_after(60):
        await sweeps.run()
    assert (replies, len(pages)) == (([encode([b"a"])], 0) if is_patient and not closed else ([PARTIAL], 10))

"""A command that was on its way to a lost home runs again only if none of its writes has arrived."""

import hiredis
import pytest

from everwrite.server.requests.homes.forwarding.lost_attempts import left_no_effect
from tests.support.stores import open_store, stream_changes

SCRIPT = ("evalsha", "0" * 40, 1, "lock")


def transaction(words):
    return "EW.EXEC", 1, hiredis.pack_command(words), "", "lock"


@pytest.mark.parametrize(
    ("words", "later_write", "runs_again"),
    [
        (("SET", "lock", 1, "NX"), lambda home: home.put(b"other", b""), True),
        (("SET", "lock", 1, "NX"), lambda home: home.put(b"lock", b"1"), False),
        (("GETDEL", "lock"), lambda home: home.delete(b"lock"), False),
        (transaction(("SETNX", "lock", 1)), lambda home: home.put(b"other", b""), True),
        (("SET", "lock", "copy", "NX"), lambda home: home.put(b"other", b""), True),
        (transaction(("PUBLISH", "channel", "hello")), lambda home: home.put(b"other", b""), False),
        (("EW.EXEC", 1, b"EVAL inline 1 lock\r\n", "", "lock"), lambda home: home.put(b"undeclared", b""), False),
        (("EW.ONCE", "id", *SCRIPT), lambda home: home.put(b"undeclared", b""), False),
        (SCRIPT, lambda home: home.put(b"undeclared", b""), False),
        (("FCALL", "f", 1, "lock"), lambda home: home.put(b"undeclared", b""), False),
        (transaction(SCRIPT), lambda home: home.put(b"undeclared", b""), False),
        (transaction(("FLUSHDB",)), lambda home: home.put(b"other", b""), False),
    ],
)
def test_only_writes_that_it_can_have_made_count(words, later_write, runs_again):
    with open_store(1) as home, open_store(2) as here:
        home[b"lock"] = b"earlier"
        since = home.applied[home.origin]
        later_write(home)
        stream_changes(home, here)
        commands = [[each if isinstance(each, bytes) else str(each).encode() for each in words]]
        assert left_no_effect(here, commands, {b"lock"}, home.origin, since) == runs_again

"""A write at SERIAL whose node crashed before any other accepted it loses to the later ones, under every policy."""

from itertools import product

import pytest

from everwrite.server.commands.handlers.windowed import run_windowed
from tests.support.stores import join_state, open_store, send_changes

END, NOW_MS = 1 << 63, 1_700_000_000_000
WRITES = ("SET k 5", "SET k 6 EX 1000", "INCRBY k 7", "DEL k", "EXPIRE k 2000")


def run(store, command, *, again=False):
    return run_windowed(store, command.encode().split(), 2, END, again=again)[0]


def shown(store):
    return [run_windowed(store, [name, b"k"], 2)[0] for name in (b"GET", b"PEXPIRETIME")]


def send_state(source, target):
    join_state(source, target, b"k")


@pytest.mark.parametrize("send", [send_changes, send_state])
@pytest.mark.parametrize("policy", ["lww", "delete-wins", "siblings"])
def test_a_write_that_was_never_accepted_changes_nothing_when_it_arrives(policy, send):
    for lost, later in product(WRITES, (*WRITES, "GET k")):
        with open_store(1, now_ms=NOW_MS) as crashed, open_store(2, now_ms=NOW_MS) as other:
            for store in (crashed, other):
                store.set_policies({b"": policy})
            run(crashed, "SET k 1")
            send(crashed, other)
            run(crashed, lost)
            other.set_time(NOW_MS + 100)
            run(other, later, again=True)
            decided = shown(other)
            send(crashed, other)
            send(other, crashed)
            assert shown(other) == shown(crashed) == decided, (lost, later)


def test_a_concurrent_write_at_a_weaker_level_is_still_a_sibling():
    with open_store(1) as serial, open_store(2) as weak:
        for store in (serial, weak):
            store.set_policies({b"": "siblings"})
        weak[b"k"] = b"weak"
        run(serial, "SET k strong")
        send_changes(weak, serial)
        assert run(serial, "GET k").startswith(b"-SIBLINGS")

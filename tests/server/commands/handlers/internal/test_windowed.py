"""A write at SERIAL whose node crashed before any other accepted it loses to the later ones, under every policy."""

import random
from itertools import product

import pytest

from everwrite.server.commands.handlers.internal.windowed import run_windowed
from tests.support import native
from tests.support.stores import exchange, join_state, open_store, send_changes

END, NOW_MS = 1 << 63, 1_700_000_000_000
WRITES = ("SET k 5", "SET k 6 EX 1000", "INCRBY k 7", "DEL k", "EXPIRE k 2000")


def run(store, command, *, again=False):
    return run_windowed(store, command.encode().split(), 2, END, again=again)[0]


def run_weakly(store, command):
    return run_windowed(store, command.encode().split(), 2)[0]


def shown(store):
    return [run_windowed(store, [name, b"k"], 2)[0] for name in (b"GET", b"PEXPIRETIME")]


def send_state(source, target):
    join_state(source, target, b"k")


@pytest.mark.sample(default=1)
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


def test_a_delete_at_a_weaker_level_wins_against_a_serial_write():
    with open_store(1, now_ms=NOW_MS) as deleter, open_store(2, now_ms=NOW_MS) as writer:
        for store in (deleter, writer):
            store.set_policies({b"": "delete-wins"})
        run(deleter, "SET k 1")
        exchange(deleter, writer)
        run_weakly(deleter, "DEL k")
        writer.set_time(NOW_MS + 100)
        run(writer, "SET k 2")
        exchange(deleter, writer)
        assert shown(deleter) == shown(writer) == [b"$-1\r\n", b":-2\r\n"]


@pytest.mark.parametrize("policy", ["lww", "delete-wins"])
@pytest.mark.parametrize(("way", "removal"), [(run, "DEL k"), (run_weakly, "SET k text")])
def test_an_increment_that_survives_a_removal_keeps_its_field_ttl(policy, way, removal):
    with open_store(1, now_ms=NOW_MS) as remover, open_store(2, now_ms=NOW_MS) as writer:
        for store in (remover, writer):
            store.set_policies({b"": policy})
        run_weakly(remover, "HINCRBY k f 1")
        assert native.field_expire_at(remover, b"k", b"f", NOW_MS + 5000)
        exchange(remover, writer)
        way(remover, removal)
        writer.set_time(NOW_MS + 100)
        run_weakly(writer, "HINCRBY k f 2")
        exchange(remover, writer)
        for store in (remover, writer):
            assert run_weakly(store, "HGET k f") == b"$1\r\n2\r\n"
            assert run_weakly(store, "HPEXPIRETIME k FIELDS 1 f") == b"*1\r\n:%d\r\n" % (NOW_MS + 5000)


@pytest.mark.slow
@pytest.mark.parametrize("policy", ["lww", "delete-wins"])
def test_replicas_converge_under_mixed_levels(policy):
    ways = [run, run_weakly, lambda store, command: run(store, command, again=True)]
    for seed in range(400):
        rng = random.Random(seed)
        with open_store(1, now_ms=NOW_MS) as a, open_store(2, now_ms=NOW_MS) as b, open_store(3, now_ms=NOW_MS) as c:
            stores = [a, b, c]
            for store in stores:
                store.set_policies({b"": policy})
            run_weakly(a, "SET k 1")
            exchange(*stores)
            for step in range(1, rng.randint(3, 7)):
                for store in stores:
                    store.set_time(NOW_MS + 100 * step)
                rng.choice(ways)(rng.choice(stores), rng.choice((*WRITES, "DEL k", "PERSIST k")))
                if rng.random() < 0.5:
                    rng.choice([send_changes, send_state])(*rng.sample(stores, 2))
            exchange(*stores)
            exchange(*stores)  # the TTL repairs of the first round
            assert shown(a) == shown(b) == shown(c), seed


@pytest.mark.parametrize("again", [False, True])
def test_replicas_agree_in_either_order_of_a_delete_and_a_serial_write(again):
    with open_store(1, now_ms=NOW_MS) as a, open_store(2, now_ms=NOW_MS) as b, open_store(3, now_ms=NOW_MS) as c:
        for store in (a, b, c):
            store.set_policies({b"": "delete-wins"})
        run_weakly(a, "SET k 1")
        exchange(a, b, c)
        for store, later_ms in ((b, 10), (a, 20), (c, 30)):
            store.set_time(NOW_MS + later_ms)
        run_weakly(b, "DEL k")
        run(a, "SET k serial", again=again)
        run_weakly(c, "SET k weak")
        for sender, receiver in ((a, c), (b, c), (b, a)):
            send_changes(sender, receiver)
        exchange(a, b, c)
        assert shown(a) == shown(b) == shown(c)
        assert a.get(b"k") is None


@pytest.mark.parametrize("first", ["SET k 1", "GET k"])
def test_a_serial_read_defeats_no_later_write(first):
    with open_store(1, now_ms=NOW_MS) as reader, open_store(2, now_ms=NOW_MS + 100) as writer:
        for store in (reader, writer):
            store.set_policies({b"": "delete-wins"})
        run(reader, first)
        exchange(reader, writer)
        run(reader, "GET k", again=True)
        writer.set_time(NOW_MS + 200)
        run_weakly(writer, "SET k later")
        exchange(reader, writer)
        assert reader[b"k"] == writer[b"k"] == b"later"

"""SERIAL: operations on a key come one after the other, whatever is cut, lost and stopped, and whatever clocks show."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from itertools import permutations
from pathlib import Path
from typing import Any

import pytest
import trio
import trio.testing
from hypothesis import given
from hypothesis import strategies as st

from everwrite.errors import CorruptionError, ReadTimeout, WriteTimeout
from everwrite.replica.store import take_timestamp
from everwrite.server.commands.handlers.internal.windowed import newest_write, run_windowed
from everwrite.server.common.settings.consistency import Level
from everwrite.server.requests.deferred.messages import Command
from everwrite.server.requests.quorum import reservations, serial, serial_rounds
from everwrite.server.requests.quorum.reservations import RESERVATIONS_MAX, Reservations, Window, Written
from tests.reference.serial_history import Call, explained, run
from tests.simulation.history_soak import check
from tests.support.doubles.quorum_peers import World, run_in_virtual_time, value_of
from tests.support.sampling import seed_range, sized
from tests.support.serving import serving
from tests.support.stores import open_store

NOTHING = Written(0, 0)


@pytest.mark.slow
def test_operations_come_one_after_the_other() -> None:
    outcomes = check(range(sized(2, 20)), 100, "SERIAL")
    assert outcomes["answered"] > 0.6 * outcomes["requests"]
    assert outcomes["unknown outcomes"] < 0.15 * outcomes["requests"]


@pytest.mark.soak
@pytest.mark.parametrize("start", range(1000, 1010, 5))
def test_operations_come_one_after_the_other_in_long_histories(start: int) -> None:
    check(seed_range(start, start + 5), 1000, "SERIAL")


# -- reservations -------------------------------------------------------------------------------------


def test_windows_of_a_key_dont_overlap() -> None:
    held = Reservations(0)
    assert held.grant(b"k", Window(10, 20, 1), NOTHING)
    assert held.grant(b"k", Window(10, 20, 1), NOTHING)  # asked twice
    assert not held.grant(b"k", Window(19, 29, 2), NOTHING)
    assert held.grant(b"other", Window(19, 29, 2), NOTHING)
    assert held.is_open(b"k", NOTHING)
    # Its write may still turn up when the next one has the key.
    assert held.grant(b"k", Window(20, 30, 2), NOTHING)
    assert not held.accept(b"k", Window(10, 20, 1), Written(12, 1), Written(12, 1))
    held.abandon(b"k", Window(20, 30, 2))
    assert held.is_open(b"k", Written(12, 1))
    assert held.grant(b"k", Window(21, 31, 3), NOTHING)
    assert held.accept(b"k", Window(21, 31, 3), Written(22, 3), Written(22, 3))
    assert not held.is_open(b"k", Written(22, 3))


def test_what_is_given_back_holds_nobody_off() -> None:
    held = Reservations(0)
    assert held.grant(b"k", Window(10, 20, 1), NOTHING)
    held.abandon(b"k", Window(11, 21, 1))  # not that one
    assert held.is_open(b"k", NOTHING)
    held.abandon(b"k", Window(10, 20, 1))
    assert not held.is_open(b"k", NOTHING)
    assert held.grant(b"k", Window(11, 21, 2), NOTHING)


def test_what_was_written_since_refuses_older_windows_and_writes() -> None:
    held = Reservations(0)
    assert not held.grant(b"k", Window(10, 20, 1), Written(10, 2))
    assert not held.accept(b"k", Window(10, 20, 1), Written(12, 1), Written(13, 2))


def test_who_may_have_forgotten_takes_part_in_what_is_later() -> None:
    held = Reservations(100)
    assert held.is_open(b"k", Written(99, 1))
    assert not held.is_open(b"k", Written(100, 1))
    assert not held.grant(b"k", Window(99, 109, 1), NOTHING)
    assert not held.accept(b"k", Window(99, 109, 1), Written(101, 1), Written(101, 1))
    assert held.grant(b"k", Window(100, 110, 1), NOTHING)


def test_memory_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    assert RESERVATIONS_MAX >= 10_000
    monkeypatch.setattr(reservations, "RESERVATIONS_MAX", 3)
    held = Reservations(0)
    for number in range(3):
        assert held.grant(b"%d" % number, Window(10 + number, 20 + number, 1), NOTHING)
    assert not held.grant(b"3", Window(15, 25, 1), NOTHING)
    assert len(held) == 0
    # What was forgotten so is as after a start.
    assert held.is_open(b"0", NOTHING)
    assert not held.grant(b"3", Window(21, 31, 1), NOTHING)
    assert held.grant(b"3", Window(22, 32, 1), NOTHING)


# -- the checker --------------------------------------------------------------------------------------


def tried(history: list[Call]) -> bool:
    """`explained`, by trying all orders."""
    unknown = [call for call in history if call.end == math.inf]
    for dropped in range(1 << len(unknown)):
        kept = [call for call in history if call not in unknown or not dropped >> unknown.index(call) & 1]
        for order in permutations(kept):
            value: bytes | None = None
            latest = -math.inf
            for call in order:
                reply, left = run(call.words, value)
                if call.end < latest or (call.end < math.inf and reply != call.reply):
                    break
                value, latest = left, max(latest, call.start)
            else:
                return True
    return False


VALUES = [b"1", b"2", b"3"]
WORDS: list[Callable[[bytes, bytes], tuple[bytes, ...]]] = [
    lambda new, old: (b"GET",),
    lambda new, old: (b"GETDEL",),
    lambda new, old: (b"INCR",),
    lambda new, old: (b"SET", new, b"GET"),
    lambda new, old: (b"SET", new, b"NX", b"GET"),
    lambda new, old: (b"SET", new, b"XX", b"GET"),
    lambda new, old: (b"SET", new, b"IFEQ", old, b"GET"),
]


@st.composite
def histories(draw: st.DrawFn) -> list[Call]:
    moments = iter(draw(st.permutations(range(12))))
    history = []
    for _ in range(draw(st.integers(0, 5))):
        start, end = sorted((next(moments), next(moments)))
        words = draw(st.sampled_from(WORDS))(draw(st.sampled_from(VALUES)), draw(st.sampled_from(VALUES)))
        replies: list[Any] = [1, 2, 3] if words == (b"INCR",) else [None, *VALUES]
        unknown = draw(st.integers(0, 3)) == 0
        history.append(
            Call(words, None if unknown else draw(st.sampled_from(replies)), start, math.inf if unknown else end)
        )
    return history


@given(histories())
def test_the_checker_agrees_with_trying_all_orders(history: list[Call]) -> None:
    assert explained(history) == tried(history)


# -- what chance rarely brings about ------------------------------------------------------------------


class Script:
    """Three regions of one node each, whose messages arrive unless their link is cut, and whose log brings nothing."""

    def __init__(self) -> None:
        worlds = (World(seed) for seed in range(100))
        self.world = next(world for world in worlds if len(world.nodes) == 3)
        self.world.loss = 0.0
        self.nodes = list(self.world.nodes.values())
        assert len(self.world.regions) == 3
        for node in self.nodes:
            node.skew_ms = 0

    def run(self, play: Callable[[], Awaitable[None]]) -> None:
        async def main() -> None:
            async with trio.open_nursery() as self.world.nursery:
                for node in self.nodes:
                    self.world.nursery.start_soon(node.run)
                await trio.sleep(3.0)  # until all take part
                await play()
                self.world.nursery.cancel_scope.cancel()

        run_in_virtual_time(0, main)

    def cut(self, *pairs: tuple[int, int]) -> None:
        """Cut the links between these nodes, and no others."""
        self.world.cuts = {frozenset((self.nodes[one].node, self.nodes[other].node)) for one, other in pairs}

    async def ask(self, node: int, *words: bytes) -> bytes | int | None:
        """The reply to a command about the key `k`."""
        self.nodes[node].at_its_time()
        return value_of(await self.nodes[node].serial.operate([words[0], b"k", *words[1:]], 3.0, 3))

    def bring(self, one: int, other: int) -> None:
        """Let the log of a node get to another one."""
        question = self.nodes[other].at_its_time().question([b"k"])
        self.nodes[other].store.join_states(self.nodes[one].store.answer(question))

    async def write_alone(self, node: int, *words: bytes) -> None:
        """Write with the reservation of a majority, which then hears nothing of it."""
        self.nodes[node].at_its_time()
        rounds = self.nodes[node].serial.rounds
        reserved = await rounds.reserve(b"k", trio.current_time() + 1)
        assert reserved.granted
        assert run_windowed(self.nodes[node].at_its_time(), [words[0], b"k", *words[1:]], 3, reserved.window.end)


@pytest.mark.parametrize("starts_anew", [False, True])
def test_what_a_read_has_shown_no_late_write_contradicts(starts_anew: bool) -> None:
    script = Script()

    async def play() -> None:
        await script.ask(0, b"SET", b"first", b"GET")
        for node in (1, 2):
            script.bring(0, node)
        # Node 0 writes; only node 2 hears of it, when node 1 has found "first" with its help, and has replaced that.
        await script.write_alone(0, b"SET", b"second", b"GET")
        await trio.sleep(1)
        script.cut((0, 1))
        await script.write_alone(1, b"SET", b"third", b"IFEQ", b"first", b"GET")
        script.bring(0, 2)
        script.cut((0, 1), (1, 2))
        if starts_anew:
            await script.nodes[2].restart()
            await script.nodes[0].restart()
            await trio.sleep(3)
        assert await script.ask(0, b"GET") == b"second"
        script.cut()
        for node in (0, 2):
            script.bring(1, node)
        # "third" was to replace "first" alone.
        assert await script.ask(2, b"GET") == b"second"

    script.run(play)


@pytest.mark.parametrize("then", [(b"SET", b"first", b"GET"), (b"GET",)])
def test_an_unaccepted_delete_defeats_no_later_operation_under_delete_wins(then):
    script = Script()

    async def play():
        for node in range(3):
            script.nodes[node].store.set_policies({b"": "delete-wins"})
        await script.ask(0, b"SET", b"first", b"GET")
        await script.write_alone(0, b"DEL")
        await trio.sleep(1)
        script.cut((0, 1), (0, 2))
        assert await script.ask(1, *then) == b"first"
        script.cut()
        for node in (1, 2):
            script.bring(0, node)
        assert [await script.ask(node, b"GET") for node in range(3)] == [b"first"] * 3

    script.run(play)


def test_who_stands_still_with_a_reservation_writes_nothing_late() -> None:
    script = Script()

    async def play() -> None:
        await script.ask(0, b"SET", b"first", b"GET")
        replies = []

        async def compare() -> None:
            replies.append(await script.ask(1, b"SET", b"late", b"IFEQ", b"first", b"GET"))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(compare)
            await trio.sleep(0.001)
            script.nodes[1].paused_until = trio.current_time() + 0.9
            await trio.sleep(0.85)
            script.cut((0, 1), (1, 2))
            await script.ask(0, b"SET", b"second", b"GET")
            script.cut()
        assert replies == [b"second"]

    script.run(play)


@pytest.mark.parametrize("where", ["command", "comparison", "acceptor"])
def test_a_command_that_meets_damage_gives_its_reservation_back(where: str, monkeypatch: pytest.MonkeyPatch) -> None:
    script = Script()
    node = script.nodes[0]

    def fail(*_arguments: object, **_options: object) -> None:
        raise CorruptionError("1.table: damaged", path="1.table")

    def damage(*arguments: object, **options: object) -> None:
        if where == "acceptor":
            monkeypatch.setattr(serial_rounds, "newest_write", fail)
        fail(*arguments, **options)

    async def play() -> None:
        await script.ask(0, b"SET", b"1", b"GET")
        await trio.sleep(1)
        monkeypatch.setattr(
            *(node.serial.rounds, "is_settled") if where == "comparison" else (serial, "run_windowed"), damage
        )
        node.at_its_time()
        began = trio.current_time()
        with pytest.raises(ReadTimeout, match="nothing was done"):
            await node.serial.operate([b"INCR", b"k"], 0.4, 3)
        await trio.sleep_until(began + 0.9 * serial.WINDOW_MS / 1000)
        monkeypatch.undo()
        script.nodes[1].at_its_time()
        assert (await script.nodes[1].serial.rounds.reserve(b"k", began + 2)).granted

    script.run(play)


def test_a_write_counts_although_the_next_command_meets_damage(monkeypatch: pytest.MonkeyPatch) -> None:
    script = Script()
    faults = [CorruptionError("1.table: damaged", path="1.table")]

    def run_or_fail(store: Any, words: list[bytes], *arguments: Any, **options: Any) -> Any:
        if faults and store.get(b"k") == b"1":
            raise faults.pop()
        return run_windowed(store, words, *arguments, **options)

    async def play() -> None:
        monkeypatch.setattr(serial, "run_windowed", run_or_fail)
        replies = []

        async def increment() -> None:
            replies.append(await script.ask(0, b"INCR"))

        async with trio.open_nursery() as nursery:
            for _ in range(3):
                nursery.start_soon(increment)
        assert (set(replies), faults) == ({1, 2, 3}, [])

    script.run(play)


def test_a_write_keeps_its_deadline_when_another_region_runs_it(monkeypatch: pytest.MonkeyPatch) -> None:
    script = Script()
    node = script.nodes[0]
    monkeypatch.setattr(node.serial, "_has_rivals", lambda _key: True)
    monkeypatch.setattr(node.serial, "_favourite", lambda _key, _batch: script.nodes[1].region)

    async def play() -> None:
        with pytest.raises(ReadTimeout, match="nothing was done"):
            await node.serial.operate([b"INCR", b"k"], 3.0, 3, until=node.at_its_time().now_ms() << 16)
        assert await script.ask(2, b"GET") is None

    script.run(play)


@pytest.mark.trio
async def test_forwarding_never_extends_the_deadline_of_a_write(tmp_path: Path) -> None:
    async with serving(tmp_path) as host:
        bounded, now = host.intake._stages.bounded, trio.current_time()
        first = bounded(Command([b"INCR", b"k"], Level.SERIAL, 3, None), now + 100)
        assert 0 < bounded(first, now + 1).until < first.until == bounded(first, now + 200).until


def test_a_write_whose_timestamp_would_be_too_late_isnt_done() -> None:
    store = open_store(1, now_ms=1_700_000_000_000)
    assert run_windowed(store, [b"SET", b"k", b"1"], 3, take_timestamp(store) + 100) == (b"+OK\r\n", True)
    end = take_timestamp(store) + 1
    assert run_windowed(store, [b"SET", b"k", b"2"], 3, end) is None
    assert store.get(b"k") == b"1"
    assert run_windowed(store, [b"GET", b"k"], 3, end) == (b"$1\r\n1\r\n", False)
    assert run_windowed(store, [b"NONE", b"k"], 3, end) == (
        b"-ERR unknown command 'NONE', with args beginning with: 'k' \r\n", False,
    )  # fmt: skip
    before = newest_write(store, b"k")
    assert run_windowed(store, [b"GET", b"k"], 3, take_timestamp(store) + 100, again=True) == (b"$1\r\n1\r\n", True)
    assert newest_write(store, b"k") > before
    assert run_windowed(store, [b"GET", b"none"], 3, take_timestamp(store) + 100, again=True) == (b"_\r\n", True)
    assert newest_write(store, b"none") > before
    assert b"none" not in store
    store.close()


LATE = [(b"SET", b"100", b"GET"), (b"GETDEL",), (b"INCR",), (b"EXPIRE", b"100"), (b"PERSIST",), (b"DEL",)]
NEWER = [(b"INCR",), (b"SET", b"7", b"GET"), (b"EXPIRE", b"100"), (b"PERSIST",), (b"GET",)]


@pytest.mark.sample(default=7)
@pytest.mark.parametrize("late", LATE)
@pytest.mark.parametrize("newer", NEWER)
def test_what_comes_too_late_changes_nothing(late: tuple[bytes, ...], newer: tuple[bytes, ...]) -> None:
    script = Script()

    async def play() -> None:
        await script.ask(0, b"SET", b"5", b"EX", b"1000", b"GET")
        for node in (1, 2):
            script.bring(0, node)
        await script.write_alone(0, *late)
        script.cut((0, 1), (0, 2))
        await trio.sleep(1)
        await script.ask(1, *newer)
        value, deadline = await script.ask(2, b"GET"), await script.ask(2, b"PEXPIRETIME")
        script.cut()
        for node in (1, 2):
            script.bring(0, node)
        assert await script.ask(2, b"GET") == value
        assert await script.ask(2, b"PEXPIRETIME") == deadline

    script.run(play)


@pytest.mark.parametrize("extend", [(b"PEXPIRE", b"100000"), (b"PERSIST",), (b"SET", b"me", b"PX", b"100000", b"GET")])
def test_a_deadline_that_was_extended_isnt_reached_where_nobody_has_heard_of_it(extend: tuple[bytes, ...]) -> None:
    script = Script()

    async def play() -> None:
        await script.ask(0, b"SET", b"me", b"NX", b"PX", b"1000", b"GET")
        await trio.sleep(0.3)  # a reservation that stayed open at the cut would outlast the TTL
        for node in (1, 2):
            script.bring(0, node)
        script.cut((0, 1), (0, 2))
        await script.ask(1, *extend)
        await trio.sleep(2)
        assert script.nodes[0].at_its_time().reap_expired() == 1
        left = await script.ask(1, b"PEXPIRETIME")
        script.cut()
        for node in (1, 2):
            script.bring(0, node)
        assert await script.ask(2, b"SET", b"other", b"NX", b"GET") == b"me"
        assert await script.ask(1, b"PEXPIRETIME") == left

    script.run(play)


def test_what_another_region_was_asked_for_isnt_done_once_it_was_given_up() -> None:
    script = Script()

    async def play() -> None:
        for node in script.nodes:
            # As after a refused reservation: one of the regions does what all want.
            node.serial._rivals[b"k"] = trio.current_time() + 1
        for asked in range(3):
            for other in range(3):
                script.nodes[other].paused_until = trio.current_time() + 3.5 * (other != asked)
            with pytest.raises((WriteTimeout, ReadTimeout)):
                await script.ask(asked, b"SET", b"%d" % asked, b"NX", b"GET")
            await trio.sleep(2)
        assert await script.ask(0, b"GET") is None

    script.run(play)


@pytest.mark.slow
def test_what_fails_alone_costs_few_rounds_in_vain() -> None:
    script = Script()

    async def play() -> None:
        await script.ask(0, b"SET", b"1", b"GET")
        for _ in range(300):
            assert await script.ask(0, b"SET", b"2", b"NX", b"GET") == b"1"
        # Messages overtake each other. If reservations that were given back held others off until all have heard of
        # it, this would be about thirty.
        assert script.nodes[0].serial.retries < 15

    script.run(play)

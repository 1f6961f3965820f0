"""The RPC driver with each strategy, and the pending table, in virtual time."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Sequence
from functools import partial, wraps

import msgspec
import pytest
import trio
import trio.testing

from everwrite.errors import ReadTimeout, Unavailable, WriteTimeout
from everwrite.server.replication.protocol.wire.request_kinds import FETCH
from everwrite.server.replication.replicator.network.watchdog import Watchdog
from everwrite.server.requests.rpc.node_choice import NodeChoice
from everwrite.server.requests.rpc.pending_calls import PendingCalls
from everwrite.server.requests.rpc.rpc import (
    RETRY_SECONDS,
    Hedge,
    Hedged,
    InTurn,
    Outcome,
    Quorum,
    Replies,
    Request,
    Strategy,
    Threshold,
    call_one,
    call_peers,
    everybody,
)

DONE, GARBAGE = Outcome(msgspec.msgpack.encode(7)), Outcome(b"\xc1")
REFUSED, LOST = Outcome(None, "not here", sent=False), Outcome(None)
SILENT = None
LATENCY = 0.001


def virtual_time(test: Callable[..., Awaitable[None]]) -> Callable[..., None]:
    """Run a test on the mock clock, which starts at 0."""

    @wraps(test)
    def run(**arguments: object) -> None:
        trio.run(partial(test, **arguments), clock=trio.testing.MockClock(autojump_threshold=0))

    return run


class Nodes:
    """Nodes that end their calls as scripted; the last outcome of each repeats."""

    def __init__(self, **scripts: Sequence[Outcome | None]) -> None:
        self.scripts = {node: list(script) for node, script in scripts.items()}
        self.called: list[tuple[str, float]] = []

    async def call(self, node: str, _kind: int, _payload: bytes, seconds: float) -> Outcome:
        self.called.append((node, round(trio.current_time(), 6)))
        script = self.scripts[node]
        outcome = script.pop(0) if len(script) > 1 else script[0]
        await trio.sleep(seconds if outcome is None else LATENCY)
        return outcome or LOST

    async def ask(self, strategy: Strategy, deadline: float = 1.0, seconds_max: float = math.inf) -> Replies[int]:
        request = Request(self.call, FETCH, b"", msgspec.msgpack.Decoder(int).decode, seconds_max)
        return await call_peers(request, strategy, deadline)

    async def one(self, *, writes: bool) -> bytes:
        request = Request(self.call, FETCH, b"", bytes)
        return await call_one(request, lambda: [*self.scripts], writes=writes, seconds=1.0, lacking="nobody is there")


@virtual_time
async def test_in_turn_moves_on_after_every_kind_of_failure() -> None:
    nodes = Nodes(a=[REFUSED], b=[SILENT], c=[GARBAGE], d=[DONE], e=[DONE])
    replies = await nodes.ask(InTurn(lambda: "abcde"), seconds_max=0.1)
    assert (replies.answers, replies.failures) == ({"d": 7}, {"a": REFUSED, "b": LOST, "c": LOST})
    assert nodes.called == [("a", 0.0), ("b", 0.001), ("c", 0.101), ("d", 0.102)]


@virtual_time
async def test_a_write_is_retried_after_refusals_but_not_once_it_may_have_run() -> None:
    nodes = Nodes(a=[REFUSED, LOST, DONE], b=[REFUSED, DONE])
    with pytest.raises(WriteTimeout):
        await nodes.one(writes=True)
    assert nodes.called == [("a", 0.0), ("b", 0.001), ("a", 0.002 + RETRY_SECONDS)]
    assert await Nodes(a=[LOST, DONE]).one(writes=False) == DONE.data


@pytest.mark.parametrize(
    ("scripts", "error", "text", "seconds"),
    [
        ({}, Unavailable, "nobody is there; nothing was done", 0.0),
        ({"a": [REFUSED]}, Unavailable, "not here; nothing was done", 1.0),
        ({"a": [SILENT]}, ReadTimeout, "didn't do so in time", 1.0),
    ],
)
@virtual_time
async def test_the_error_names_the_cause(
    scripts: dict[str, list[Outcome | None]], error: type[Exception], text: str, seconds: float
) -> None:
    with pytest.raises(error, match=text):
        await Nodes(**scripts).one(writes=False)
    assert trio.current_time() == pytest.approx(seconds)


@pytest.mark.parametrize(("idempotent", "answered"), [(True, ["b"]), (False, [])])
@virtual_time
async def test_only_a_read_leaves_a_silent_node_for_its_successor(idempotent: bool, answered: list[str]) -> None:
    nodes = Nodes(a=[SILENT], b=[DONE])
    strategy = InTurn(lambda: "b" if trio.current_time() > 0.5 else "ab", idempotent=idempotent, retry=True)
    assert [*(await nodes.ask(strategy)).answers] == answered
    assert all(at > 0.5 for node, at in nodes.called if node == "b")


@virtual_time
async def test_a_hedge_adds_a_call_and_a_failure_replaces_one() -> None:
    nodes = Nodes(a=[SILENT], b=[REFUSED], c=[SILENT], d=[DONE], e=[DONE])
    replies = await nodes.ask(Hedged("abcde", [Hedge(0.1, lambda: True), Hedge(0.2), Hedge(0.4), Hedge(0.8)]))
    assert replies.first == 7
    assert nodes.called == [("a", 0.0), ("b", 0.2), ("c", 0.201), ("d", 0.4)]


@virtual_time
async def test_a_quorum_needs_every_threshold_and_does_not_wait_for_the_rest() -> None:
    nodes = Nodes(a=[DONE], b=[DONE], c=[SILENT], d=[REFUSED, DONE])
    quorum = Quorum(lambda: [Threshold("abc", 2), Threshold("bcd", 2)], retry=True)
    replies = await nodes.ask(quorum)
    assert quorum.is_met(replies)
    assert sorted(nodes.called) == [("a", 0.0), ("b", 0.0), ("c", 0.0), ("d", 0.0), ("d", LATENCY + RETRY_SECONDS)]
    assert trio.current_time() < 0.1


@virtual_time
async def test_a_quorum_follows_changing_thresholds() -> None:
    nodes = Nodes(a=[DONE], b=[DONE])
    replies = await nodes.ask(Quorum(lambda: [Threshold("b" if nodes.called else "a", 1)]))
    assert [*replies.answers] == ["a", "b"]


@virtual_time
async def test_a_quorum_out_of_reach_ends_early_unless_it_is_patient() -> None:
    nodes = Nodes(a=[REFUSED], b=[REFUSED], c=[SILENT])
    quorum = Quorum(lambda: [Threshold("abc", 2)])
    assert not quorum.is_met(await nodes.ask(quorum))
    assert trio.current_time() == LATENCY
    replies = await nodes.ask(everybody("abc"), seconds_max=0.5)
    assert replies.failures == {"a": REFUSED, "b": REFUSED, "c": LOST}
    assert trio.current_time() == pytest.approx(0.5 + LATENCY)


class Wakeups(trio.abc.Instrument):
    """Counts the steps of the task named `timer`."""

    count = 0

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        """One more."""
        self.count += task.name == "timer"


@virtual_time
async def test_calls_time_out_at_their_deadline_without_polling() -> None:
    pending, wakeups = PendingCalls(NodeChoice(dict), Watchdog()), Wakeups()
    ended: list[tuple[float, Outcome]] = []
    trio.lowlevel.add_instrument(wakeups)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(pending.run, name="timer")
        await trio.testing.wait_all_tasks_blocked()
        numbers = [
            pending.add("a", FETCH, 0, seconds, lambda outcome: ended.append((trio.current_time(), outcome)))
            for seconds in (30.0, 10.0, 20.0)
        ]
        pending.answered(numbers[2], b"pie", True, "")
        pending.answered(numbers[2], b"ces", False, "")
        await trio.sleep(100.0)
        pending.answered(numbers[0], b"too late", False, "")
        assert wakeups.count == 3
        nursery.cancel_scope.cancel()
    assert ended == [(0.0, Outcome(b"pieces")), (10.0, LOST), (30.0, LOST)]

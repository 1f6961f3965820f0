"""Which node of another region is asked: keys are spread over them, and one that is slow costs few requests."""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Any

import msgspec
import pytest
import trio

from everwrite.crdt.digest import partition_of
from everwrite.server.common.placement.ring import RingNode, initial_ring
from everwrite.server.replication.protocol.effects import ForwardAnswered
from everwrite.server.replication.protocol.failure_detector import SILENT_SECONDS
from everwrite.server.replication.protocol.wire.messages import Forward, Forwarded
from everwrite.server.replication.protocol.wire.request_kinds import HEALTH, HOME, REGION
from everwrite.server.requests.rpc.node_choice import (
    AGAIN_SECONDS,
    ANSWERS_MIN,
    LARGE_BYTES,
    LATE_FACTOR,
    LATE_SECONDS_AT_FIRST,
    LATE_SECONDS_MIN,
    NodeChoice,
)
from everwrite.server.requests.rpc.region_calls import Reach, RegionCalls
from tests.support.doubles.links import Links
from tests.support.doubles.quorum_peers import run_in_virtual_time

NODES = ["us/us-0", "us/us-1", "us/us-2"]
# In msgpack, too.
DONE = msgspec.msgpack.encode(b"done")
KEYS = [b"key-%d" % number for number in range(300)]


def choice_without_ring(seconds: float = 0.1) -> NodeChoice:
    """One that knows how long the nodes take."""
    choice = NodeChoice(dict)
    for node in NODES:
        for _ in range(ANSWERS_MIN):
            choice.answered(0.0, node, HOME, seconds)
    return choice


def key_of(choice: NodeChoice, node: str) -> bytes:
    return next(key for key in KEYS if choice.in_order(0.0, NODES, key)[0] == node)


def test_keys_are_spread_over_the_nodes_and_stay_when_another_one_is_gone() -> None:
    choice = NodeChoice(dict)
    first = {key: choice.in_order(0.0, NODES, key)[0] for key in KEYS}
    assert min(Counter(first[key] for key in KEYS).values()) > len(KEYS) / 6
    assert all(choice.in_order(0.0, NODES[:2], key)[0] == first[key] for key in KEYS if first[key] != NODES[2])


def test_the_ring_says_who_answers_for_a_key() -> None:
    ring = initial_ring("us", [RingNode(f"us-{number}") for number in range(5)], 64, 3)
    choice = NodeChoice(lambda: {"us": ring})
    nodes = [f"us/us-{number}" for number in range(5)]
    for key in KEYS:
        able = ring.coordinators(partition_of(key, ring.bits))
        assert choice.in_order(0.0, nodes, key)[:3] == [f"us/{name}" for name in able]
        # Who can't be reached isn't asked.
        assert choice.in_order(0.0, nodes[:1], key) == nodes[:1]


def test_a_late_node_comes_last_until_it_answers_in_time() -> None:
    choice = choice_without_ring()
    key = key_of(choice, NODES[1])
    usual = choice.in_order(0.0, NODES, key)
    choice.late(1.0, NODES[1])
    assert choice.in_order(1.0, NODES, key) == [*usual[1:], usual[0]]
    # It says that it is well, but hasn't done what counts.
    choice.answered(2.0, NODES[1], HEALTH, 0.001)
    assert choice.in_order(2.0, NODES, key)[0] != NODES[1]
    # One request finds out.
    again = 1.0 + AGAIN_SECONDS
    assert [choice.in_order(again, NODES, key)[0] == NODES[1] for _ in range(3)] == [True, False, False]
    choice.answered(again + 0.1, NODES[1], HOME, 0.1)
    assert choice.in_order(again + 0.1, NODES, key) == usual


def test_an_answer_is_late_by_what_the_fastest_node_takes() -> None:
    choice = NodeChoice(dict)
    assert choice.late_after(NODES[0], HOME) == LATE_SECONDS_AT_FIRST
    choice = choice_without_ring(0.1)
    for _ in range(1000):
        choice.answered(0.0, NODES[0], HOME, 0.5)
    assert choice.late_after(NODES[0], HOME) == LATE_FACTOR * 0.1
    assert choice.in_order(0.0, NODES, key_of(choice_without_ring(), NODES[0]))[-1] == NODES[0]


def test_where_all_nodes_have_become_slow_none_is_late() -> None:
    choice = choice_without_ring(0.1)
    for _ in range(300):
        for node in NODES:
            choice.answered(0.0, node, HOME, 0.5)
    assert [choice.in_order(0.0, NODES, key) for key in KEYS] == [NodeChoice(dict).in_order(0, NODES, k) for k in KEYS]


def test_a_node_that_is_gone_no_longer_says_what_is_late() -> None:
    choice = choice_without_ring(0.1)
    # While one is missing, the others have more to do.
    for number in range(300):
        for node in NODES[1:]:
            choice.answered(SILENT_SECONDS * number / 200, node, HOME, 0.5)
    assert choice.late_after(NODES[1], HOME) == LATE_FACTOR * 0.5
    assert choice.in_order(SILENT_SECONDS * 2, NODES[1:], b"key") == NodeChoice(dict).in_order(0.0, NODES[1:], b"key")


def test_a_node_that_only_tells_of_its_health_still_says_what_is_late() -> None:
    choice = choice_without_ring(0.1)
    for number in range(300):
        choice.answered(SILENT_SECONDS * number / 200, NODES[0], HEALTH, 0.001)
        choice.answered(SILENT_SECONDS * number / 200, NODES[1], HOME, 0.5)
    assert choice.late_after(NODES[1], HOME) == LATE_FACTOR * 0.1


def play(main: Callable[[Links], Awaitable[None]], stands_still: str = NODES[0]) -> None:
    """Run something on a node of `eu` while one of the nodes of `us` stands still."""

    def reply(node: str, forward: Forward) -> ForwardAnswered | None:
        return ForwardAnswered(1, Forwarded(forward.number, DONE, more=False)) if node != stands_still else None

    async def run() -> None:
        links = Links(reply)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(links.remote.run)
            await main(links)
            nursery.cancel_scope.cancel()

    run_in_virtual_time(1, run)


class Question(msgspec.Struct, array_like=True, frozen=True):
    """About a key."""

    key: bytes
    passed_on: bool = False
    states: bytes = b""


def nobody(*_: object) -> Any:
    """What only this region would do."""
    raise AssertionError("only another region is asked")


def calls_of(links: Links) -> RegionCalls[Question, bytes]:
    """What a node of `eu` asks `us`."""
    reach = Reach("eu", lambda: {"us": NODES}, links.remote.ask, nobody, links.remote.choice)
    return RegionCalls(REGION, Question, bytes, reach, serves=nobody, carry_out=nobody)


def test_what_may_be_done_twice_is_asked_of_another_node_when_one_stands_still() -> None:
    async def main(links: Links) -> None:
        calls = calls_of(links)
        key = key_of(links.remote.choice, NODES[0])
        deadline = trio.current_time() + 10 * LATE_SECONDS_AT_FIRST
        for _ in range(2):
            assert await calls.ask({"us": Question(key)}, 1, deadline, own=False) == {"us": b"done"}
            # Who looks for what is late does so every few milliseconds.
            await trio.sleep(LATE_SECONDS_MIN)
        assert (links.asked[0], links.asked.count(NODES[0]), len(links.asked)) == (NODES[0], 1, 3)
        # Not half of what there is, as before anything was known.
        assert trio.current_time() < deadline - 8 * LATE_SECONDS_AT_FIRST

    play(main)


@pytest.mark.parametrize(("asked", "told"), [(0, 0), (LARGE_BYTES, 0), (0, LARGE_BYTES)])
def test_what_is_large_may_take_as_long_as_links_need_for_it(asked: int, told: int) -> None:
    """What is asked or told is so large, and takes ten times as long as small requests may."""
    answer = msgspec.msgpack.encode(bytes(told))

    async def main() -> None:
        async def reply(forward: Forward) -> None:
            sent = len(answer) // 2 if told else 0
            if sent:
                links.remote.handle(ForwardAnswered(1, Forwarded(forward.number, answer[:sent], more=True)))
            await trio.sleep(10 * LATE_SECONDS_MIN)
            links.remote.handle(ForwardAnswered(1, Forwarded(forward.number, answer[sent:], more=False)))

        links = Links(lambda _, forward: nursery.start_soon(reply, forward))
        choice = links.remote.choice
        for node in NODES:
            for _ in range(ANSWERS_MIN):
                choice.answered(trio.current_time(), node, REGION, 0.001)
        key = key_of(choice, NODES[0])
        async with trio.open_nursery() as nursery:
            nursery.start_soon(links.remote.run)
            question = Question(key, states=bytes(asked))
            deadline = trio.current_time() + 100 * LATE_SECONDS_MIN
            assert await calls_of(links).ask({"us": question}, 1, deadline, own=False) == {"us": bytes(told)}
            is_large = bool(asked or told)
            assert len(links.asked) == (1 if is_large else 2)
            assert (choice.in_order(trio.current_time(), NODES, key)[0] == NODES[0]) == is_large
            nursery.cancel_scope.cancel()

    run_in_virtual_time(1, main)


@pytest.mark.parametrize("told", [0, LARGE_BYTES])
def test_of_what_is_large_another_node_is_asked_after_half_of_the_time(told: int) -> None:
    """The first one gives no answer, or only the first part of one."""

    async def main() -> None:
        def reply(node: str, forward: Forward) -> ForwardAnswered | None:
            if node != NODES[0]:
                return ForwardAnswered(1, Forwarded(forward.number, DONE, more=False))
            return ForwardAnswered(1, Forwarded(forward.number, bytes(told), more=True)) if told else None

        links = Links(reply)
        begun = trio.current_time()
        question = Question(key_of(links.remote.choice, NODES[0]), states=bytes(LARGE_BYTES - told))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(links.remote.run)
            assert await calls_of(links).ask({"us": question}, 1, begun + 8.0, own=False) == {"us": b"done"}
            assert 4.0 <= trio.current_time() - begun < 5.0
            nursery.cancel_scope.cancel()

    run_in_virtual_time(1, main)


def test_a_late_node_that_answers_what_is_large_is_asked_first_again() -> None:
    choice = choice_without_ring()
    key = key_of(choice, NODES[1])
    choice.late(8.0, NODES[1])
    # It was sent this before.
    choice.answered(9.0, NODES[1], HOME, 2.0, LARGE_BYTES + 1)
    assert choice.in_order(9.0, NODES, key)[0] != NODES[1]
    choice.answered(10.0, NODES[1], HOME, 1.0, LARGE_BYTES + 1)
    assert choice.in_order(10.0, NODES, key)[0] == NODES[1]

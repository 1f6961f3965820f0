"""The client that exhausts a shared resource pays for it, and is named."""

from types import SimpleNamespace

import pytest
import trio
import trio.testing

from everwrite.server.common.util.fair_shares import (
    EVENTS_MIN,
    HOLDERS_MAX,
    WINDOW_SECONDS,
    ByteBudget,
    ConnectionLimit,
    FairLimiter,
    Overuse,
)


def test_frequent_events_name_their_holders_for_a_minute():
    now = 0.0
    overuse = Overuse(lambda: now)
    for _ in range(EVENTS_MIN - 1):
        overuse.note("logins failed", "a")
    assert overuse.problems() == []
    now = 30.0
    overuse.note("logins failed", "b")
    assert overuse.problems() == ["10 logins failed in the last minute: a (9), b (1)"]
    now = WINDOW_SECONDS + 1
    assert overuse.problems() == []


def test_the_number_of_named_holders_is_bounded():
    overuse = Overuse(float)
    for number in range(HOLDERS_MAX + 1000):
        overuse.note("logins failed", str(number))
    assert "minute: others (1,000), " in overuse.problems()[0]


@pytest.mark.trio
async def test_holders_take_turns_and_a_cancelled_wait_loses_no_place(autojump_clock):
    limiter, order = FairLimiter(1), []

    async def work(holder, patience=99):
        with trio.move_on_after(patience):
            async with limiter.turn(holder):
                order.append(holder)
                await trio.sleep(1)

    async with trio.open_nursery() as nursery:
        for arguments in [*"aaaaa", ("b", 0.5), "c", "c"]:
            nursery.start_soon(work, *arguments)
            await trio.testing.wait_all_tasks_blocked()
    await work("d", 0)
    await work("e")
    assert "".join(order) == "aacacaae"


@pytest.mark.trio
async def test_the_host_with_most_connections_loses_its_oldest_one():
    payers, held = [], []
    limit = ConnectionLimit("connections", 4, lambda _event, host: payers.append(host))

    async def connect(name):
        with limit.hold(SimpleNamespace(getpeername=lambda: (name[0], 1))):
            held.append(name)
            await trio.sleep_forever()
        held.remove(name)

    async with trio.open_nursery() as nursery:
        for name in ["a1", "a2", "a3", "a4", "a5", "b1", "b2", "b3", "a6"]:
            nursery.start_soon(connect, name)
            await trio.testing.wait_all_tasks_blocked()
        assert (held, "".join(payers), len(limit)) == (["a3", "a4", "b1", "b2"], "aaaba", 4)
        nursery.cancel_scope.cancel()
    assert len(limit) == 0


@pytest.mark.trio
@pytest.mark.parametrize(("seconds", "payer"), [(0, "large"), (2, "stalled")])
async def test_a_stalled_transfer_gives_way_before_the_largest(mock_clock, seconds, payer):
    payers = []
    budget = ByteBudget(100, lambda _event, host: payers.append(host))
    with budget.hold("", "stalled") as stalled, budget.hold("", "large") as large:
        budget.grow(stalled, 30)
        mock_clock.jump(seconds)
        assert budget.grow(large, 80) == (payer != "large")
    assert (payers, budget.used) == ([payer], 0)

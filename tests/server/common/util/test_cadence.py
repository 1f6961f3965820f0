"""Periodic sleeps that share their wake-ups."""

from __future__ import annotations

import time

import pytest
import trio
import trio.testing

from everwrite.server.common.util.cadence import BeatClock, next_beat


def test_the_seconds_of_the_clock_begin_with_those_of_the_wall_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(time, "time", lambda: 1_700_000_000.25)
    monkeypatch.setattr(time, "monotonic", lambda: 12.75)
    clock = BeatClock()
    monkeypatch.setattr(time, "time", lambda: 0.0)
    assert clock.current_time() % 1 == 0.25
    assert clock.deadline_to_sleep_time(clock.current_time() + 2) == 2


def test_tasks_that_start_apart_wake_together_once_a_period() -> None:
    woken: dict[float, list[float]] = {0.1: [], 0.5: [], 1.0: []}

    async def poll(period: float) -> None:
        await trio.sleep(period / 3)
        while trio.current_time() < 29.99:
            await next_beat(period)
            woken[period].append(trio.current_time())

    async def main() -> None:
        async with trio.open_nursery() as nursery:
            for period in woken:
                nursery.start_soon(poll, period)

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
    for period, times in woken.items():
        assert times == pytest.approx([period * beat for beat in range(1, round(30 / period) + 1)])


def test_a_beat_comes_although_the_task_that_set_its_timer_is_cancelled() -> None:
    async def impatient() -> None:
        with trio.move_on_after(0.25):
            await next_beat(1.0)

    async def main() -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(impatient)
            await trio.sleep(0.1)
            await next_beat(1.0)
            assert trio.current_time() == 1.0

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))

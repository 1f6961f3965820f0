"""A trio run that the simulator steps in virtual time. Each simulated process has its own, all in one thread."""

from __future__ import annotations

import math
import signal
import sys
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from random import Random
from typing import Any

import trio
from trio._core import _run

CLOSING_TICKS = 100_000


async def _run_inline(function: Callable[..., Any], *arguments: Any, **_options: Any) -> Any:
    await trio.lowlevel.checkpoint()
    return function(*arguments)


class GuestLoop(trio.abc.Clock):
    """A guest run on the clock `now`. Everything that uses trio must be called within `entered`."""

    def __init__(self, now: Callable[[], float], seed: int) -> None:
        self._now, self._random = now, Random(seed)
        self._context: dict[str, Any] = {}
        self._ticks: list[Callable[[], object]] = []
        self._nursery: trio.Nursery
        hooks, on_interrupt = sys.get_asyncgen_hooks(), signal.getsignal(signal.SIGINT)
        with self.entered():
            trio.lowlevel.start_guest_run(
                self._main, clock=self, run_sync_soon_threadsafe=self._ticks.append,
                done_callback=lambda outcome: outcome.unwrap(), host_uses_signal_set_wakeup_fd=True,
            )  # fmt: skip
            self.step()
        sys.set_asyncgen_hooks(*hooks)
        signal.signal(signal.SIGINT, on_interrupt)

    def start_clock(self) -> None:
        """The simulator's time is running already."""

    def current_time(self) -> float:
        return self._now()

    def deadline_to_sleep_time(self, deadline: float) -> float:
        """Never sleep, for which trio would start a thread."""
        return 0.0

    async def _main(self) -> None:
        async with trio.open_nursery() as self._nursery:
            await trio.sleep_forever()

    @contextmanager
    def entered(self) -> Iterator[None]:
        """Make this the thread's trio run, with a seeded order of tasks and without worker threads."""
        current, before = vars(_run.GLOBAL_RUN_CONTEXT), (_run._r, _run._ALLOW_DETERMINISTIC_SCHEDULING)
        assert not current, "another trio run is active"
        current.update(self._context)
        _run._r, _run._ALLOW_DETERMINISTIC_SCHEDULING = self._random, True
        in_thread, trio.to_thread.run_sync = trio.to_thread.run_sync, _run_inline
        try:
            yield
        finally:
            trio.to_thread.run_sync = in_thread
            self._context = dict(current)
            current.clear()
            _run._r, _run._ALLOW_DETERMINISTIC_SCHEDULING = before

    def start_soon(self, task: Callable[[], Awaitable[object]]) -> None:
        self._nursery.start_soon(task)

    def step(self) -> float:
        """Run tasks until all are blocked. Returns the seconds until the next deadline; raises what a task raises."""
        while (state := trio.lowlevel.current_statistics()).tasks_runnable or state.seconds_to_next_deadline <= 0:
            self._ticks.pop()()
        return state.seconds_to_next_deadline

    def close(self) -> None:
        """Cancel all tasks. Time passes for shielded ones, which must end by themselves."""
        self._nursery.cancel_scope.cancel()
        now = self._now()
        self._now = lambda: now
        for _ in range(CLOSING_TICKS):
            if not self._ticks:
                return
            state = trio.lowlevel.current_statistics()
            if not state.tasks_runnable and 0 < state.seconds_to_next_deadline < math.inf:
                now += state.seconds_to_next_deadline
            self._ticks.pop()()
        raise AssertionError("a shielded task keeps the process from stopping")

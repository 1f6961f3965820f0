"""Sleeps for periodic work. A wake-up of an idle process costs more than most polls, so all of them share theirs."""

import math
import time
from contextvars import ContextVar
from typing import Final

import trio

__all__ = ["BeatClock", "Lull", "beat_after", "next_beat", "next_poll", "poll_interval"]

BUSY_SECONDS: Final = 0.1
IDLE_SECONDS: Final = 0.5
LULL_SECONDS: Final = 5.0

# By beat, the tasks that wait for the one that has set a timer for it.
_sleepers: Final = trio.lowlevel.RunVar[dict[float, trio.lowlevel.ParkingLot] | None]("sleepers", None)


class BeatClock(trio.abc.Clock):
    """A monotonic clock whose seconds begin with those of the wall clock, so that the beats of all nodes coincide."""

    def __init__(self) -> None:
        # Far from `time.monotonic`, as trio's own clock is, so that mixing the two up shows.
        self._offset = 100_000 + (time.time() - time.monotonic()) % 1.0

    def start_clock(self) -> None:
        """Nothing to start."""

    def current_time(self) -> float:
        """Seconds since an arbitrary moment."""
        return self._offset + time.monotonic()

    def deadline_to_sleep_time(self, deadline: float) -> float:
        """Seconds until `deadline`."""
        return deadline - self._offset - time.monotonic()


def beat_after(period: float) -> float:
    """The next multiple of `period` seconds on the loop's clock, at most a little over one period from now."""
    # The margin keeps rounding from naming the beat that has just passed.
    return round((math.floor(trio.current_time() / period + 0.001) + 1) * period, 6)


async def next_beat(period: float) -> None:
    """Sleep until `beat_after(period)`. Tasks share one timer for a beat, as a timer costs more than most polls."""
    at = beat_after(period)
    if (sleepers := _sleepers.get()) is None:
        _sleepers.set(sleepers := {})
    while (lot := sleepers.get(at)) is not None:
        await lot.park()
        # If not, the task with the timer was cancelled.
        if trio.current_time() >= at:
            return
    sleepers[at] = lot = trio.lowlevel.ParkingLot()
    try:
        await trio.sleep_until(at)
    finally:
        del sleepers[at]
        lot.unpark_all()


def poll_interval(*, busy: bool) -> float:
    """The period, in seconds, of a poll that may wait longer while it finds nothing to do."""
    return BUSY_SECONDS if busy else IDLE_SECONDS


class Lull:
    """Suspends a node's polls while its logs, its links and the health of the regions do not change."""

    def __init__(self) -> None:
        self._idle, self._due_at = False, -math.inf
        self._waiting = trio.lowlevel.ParkingLot()

    def install(self) -> None:
        """Govern `next_poll` in the current task, and in the tasks that it starts from now on."""
        _lull.set(self)

    def update(self, *, idle: bool) -> bool:
        """Call this on every beat. Returns whether polls run on it, as they do every `LULL_SECONDS` in any case."""
        self._idle = idle
        if idle and trio.current_time() < self._due_at:
            return False
        self._due_at = beat_after(LULL_SECONDS)
        self._waiting.unpark_all()
        return True

    async def wait(self, period: float) -> None:
        """See `next_poll`."""
        await (self._waiting.park() if self._idle else next_beat(period))


_lull: Final = ContextVar[Lull | None]("lull", default=None)


async def next_poll(period: float) -> None:
    """As `next_beat`, for a poll of what only a change of the logs, links or health can affect; see `Lull`."""
    lull = _lull.get()
    await (next_beat(period) if lull is None else lull.wait(period))

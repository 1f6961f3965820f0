"""Runs queries in time slices, so that neither a long one nor many short ones hold up the event loop."""

import logging
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

import trio

from everwrite.errors import EverwriteError
from everwrite.server.commands.resp.arguments import CommandError
from everwrite.server.commands.resp.resp import Error, encode
from everwrite.server.requests.rpc.error_replies import error_reply
from everwrite.server.search.steps import Allowance, Steps

__all__ = ["SLICE_SECONDS", "UNCOMMITTED", "Scheduler", "Work", "reply_for"]

logger = logging.getLogger("everwrite.search")

SLICE_SECONDS: Final = 0.002
# When other work makes the loop's turns long, as a backlog does, a slice grows to this part of the last turn.
BUSY_LOOP_PART: Final = 0.25
SLICE_SECONDS_MAX: Final = 0.05
POLL_SECONDS: Final = 0.001
TIMED_OUT: Final = b"-ERR Timeout limit was reached: narrow the query down, or raise its TIMEOUT\r\n"
UNCOMMITTED: Final = (
    b"-UNAVAILABLE the query has seen writes that were not committed; try again (required 1, alive 0)\r\n"
)

# Gives the steps to an encoded reply.
Work = Callable[[Allowance], Steps[bytes]]


def reply_for(error: Exception, *, writes: bool) -> bytes:
    """The encoded reply for what a search command has raised, which `writes` or only reads."""
    if isinstance(error, CommandError):
        return encode(error.reply)
    if isinstance(error, EverwriteError):
        return error_reply(error, writes=writes)
    logger.error("a search command failed [event=internal]", exc_info=error)
    return encode(Error("ERR internal error: see the node's log"))


@dataclass(slots=True)
class _Job:
    steps: Steps[bytes]
    memory: Allowance
    deadline: float
    done: Callable[[bytes], object]
    is_abandoned: Callable[[], bool]
    waits: bool = False


class Scheduler:
    """A round robin of queries, which together may hold `bytes_max`; `memory` counts that."""

    def __init__(self, bytes_max: int) -> None:
        self.memory = Allowance(most=bytes_max)
        self._jobs: deque[_Job] = deque()
        self._wanted = trio.Event()
        self._credit_seconds = SLICE_SECONDS
        self._ended_at = 0.0  # of the last query that `submit` ran

    def submit(
        self, work: Work, seconds: float, done: Callable[[bytes], object], is_abandoned: Callable[[], bool]
    ) -> bytes | None:
        """Return the reply if it takes less than what is left of the slice. Otherwise `done` gets it later."""
        memory, began = Allowance(self.memory), time.monotonic()
        job, reply = _Job(work(memory), memory, began + seconds, done, is_abandoned), None
        if self._credit_seconds > 0:
            # The time since the last query was the loop's, so a light load needs no turn of `run`.
            credit = min(self._credit_seconds + began - self._ended_at, SLICE_SECONDS)
            reply, self._ended_at = self._advance(job, began + SLICE_SECONDS), time.monotonic()
            self._credit_seconds = credit - (self._ended_at - began)
        if reply is None:
            self._jobs.append(job)
        if reply is None or self._credit_seconds <= 0:
            self._wanted.set()
        return reply

    async def result(self, work: Work, seconds: float) -> bytes:
        """As `submit`, for a task."""
        send, receive = trio.open_memory_channel[bytes](1)
        return self.submit(work, seconds, send.send_nowait, lambda: False) or await receive.receive()

    async def run(self) -> None:
        """Run the suspended queries, until cancelled."""
        while True:
            was_wanted, paused_at = self._wanted.is_set(), time.monotonic()
            await self._wanted.wait()
            began = time.monotonic()
            share = (began - paused_at) * BUSY_LOOP_PART if was_wanted else 0.0
            seconds = min(max(share, SLICE_SECONDS), SLICE_SECONDS_MAX)
            self._credit_seconds, until = SLICE_SECONDS, began + seconds
            for _ in range(len(self._jobs)):
                job = self._jobs.popleft()
                if (reply := self._advance(job, max(time.monotonic() + SLICE_SECONDS, until))) is None:
                    self._jobs.append(job)
                else:
                    job.done(reply)
                if time.monotonic() >= until:
                    break
            if all(job.waits for job in self._jobs):
                self._wanted = trio.Event()
                if self._jobs:
                    with trio.move_on_after(POLL_SECONDS):
                        await self._wanted.wait()
                    self._wanted.set()

    def _advance(self, job: _Job, until: float) -> bytes | None:
        clock, steps, reply = time.monotonic, job.steps, UNCOMMITTED if job.waits else TIMED_OUT
        try:
            if clock() < job.deadline and not job.is_abandoned():
                while not (waits := next(steps)) and clock() < until:
                    pass
                job.waits = bool(waits)
                return None
            steps.close()
        except StopIteration as end:
            reply = end.value
        except Exception as error:  # it becomes the reply
            reply = reply_for(error, writes=False)
        job.memory.add(-job.memory.used)
        return reply

"""The calls to other nodes that await an answer: their pieces, deadlines and response times."""

import itertools
import math
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

import trio

from everwrite.server.common.util.deadlines import Deadlines
from everwrite.server.replication.protocol.wire.request_kinds import LISTING
from everwrite.server.replication.replicator.network.watchdog import Watchdog
from everwrite.server.requests.rpc.node_choice import TIMED, NodeChoice
from everwrite.server.requests.rpc.rpc import Outcome

__all__ = ["FIRST_CALL", "PendingCalls"]

# Lower numbers belong to the reactor's batches.
FIRST_CALL: Final = 1 << 62
ANSWER_BYTES_MAX: Final = 512 << 20
RECHECK_SECONDS: Final = 0.1


@dataclass(slots=True)
class _Call:
    done: Callable[[Outcome], object]
    node: str
    kind: int
    begun: float
    seconds: float
    request_bytes: int
    # Whether `NodeChoice` tracks the response time.
    timed: bool
    pieces: list[bytes] = field(default_factory=list)
    answer_bytes: int = 0
    streaming: bool = False


class PendingCalls:
    """Calls by number. Each one ends exactly once; `choice` learns the response times of other regions' nodes."""

    def __init__(self, choice: NodeChoice, watchdog: Watchdog) -> None:
        self._choice, self._watchdog = choice, watchdog
        self._numbers = itertools.count(FIRST_CALL)
        self._calls: dict[int, _Call] = {}
        self._deadlines = Deadlines(self._calls)
        self._late = Deadlines(self._calls)
        self._timer = trio.CancelScope()

    async def run(self) -> None:
        """End calls at their deadlines, until cancelled. Sleeps while nothing is due."""
        while True:
            times = self._deadlines.next_time(), self._late.next_time()
            with trio.move_on_at(min((at for at in times if at is not None), default=math.inf)) as self._timer:
                await trio.sleep_forever()
            now = trio.current_time()
            for number in self._late.take(now):
                if not self._calls[number].streaming:
                    self._choice.late(now, self._calls[number].node)
            for number in self._deadlines.take(now):
                call = self._calls.get(number)
                # Callers of the other kinds have deadlines of their own, or act on a timeout.
                if call and call.kind == LISTING and self._watchdog.defers_request(call.seconds, now - call.begun):
                    self._deadlines.add(now + RECHECK_SECONDS, number)
                else:
                    self.end(number, Outcome(None))

    def add(self, node: str, kind: int, request_bytes: int, seconds: float, done: Callable[[Outcome], object]) -> int:
        """Register a call that times out after `seconds`; its number."""
        number, now = next(self._numbers), trio.current_time()
        timed = kind in TIMED and "/" in node
        self._calls[number] = _Call(done, node, kind, now, seconds, request_bytes, timed)
        self._schedule(self._deadlines, now + seconds, number)
        if timed:
            self._schedule(self._late, now + self._choice.late_after(node, kind, request_bytes), number)
        return number

    def _schedule(self, deadlines: Deadlines, at: float, number: int) -> None:
        deadlines.add(at, number)
        if at < self._timer.deadline:
            self._timer.deadline = at

    def answered(self, number: int, piece: bytes, more: bool, refused: str) -> None:
        """Take a piece of an answer, the last one unless `more`. Ignored if the call has ended."""
        call = self._calls.get(number)
        if call is None:
            return
        call.pieces.append(piece)
        call.answer_bytes += len(piece)
        if more and call.timed and not call.streaming:
            call.streaming = True
            self._choice.sends(call.node)
        if refused:
            self.end(number, Outcome(None, refused, sent=False))
        elif call.answer_bytes > ANSWER_BYTES_MAX:
            self.end(number, Outcome(None))
        elif not more:
            # An empty answer means that the outcome is unknown.
            self.end(number, Outcome(b"".join(call.pieces) or None))

    def end(self, number: int, outcome: Outcome) -> None:
        """End a call, unless it has ended."""
        call = self._calls.pop(number, None)
        if call is None:
            return
        if call.streaming:
            self._choice.sent(call.node)
        if call.timed and outcome.data is not None:
            now, size = trio.current_time(), max(call.request_bytes, call.answer_bytes)
            self._choice.answered(now, call.node, call.kind, now - call.begun, size)
        call.done(outcome)

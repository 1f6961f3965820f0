"""Flow control for the large states that answer the pulls, or the questions, of one link. Sans-I/O.

One state is under way at a time, and further requests wait for it. The peer confirms each part with `PartsTaken`.
"""

import math
from collections import deque
from dataclasses import dataclass
from typing import Final

from everwrite.replica.repair.state_parts import StateParts
from everwrite.server.replication.protocol.wire.messages import Ask, PartsTaken, Pull

__all__ = ["LargeAnswer", "LargeAnswers"]

WINDOW_PARTS: Final = 4
POLL_SECONDS: Final = 0.005


@dataclass(slots=True)
class LargeAnswer:
    """The `parts` that answer a request. An `Ask` holds the rest of its question.

    `awaited`: the uncommitted writes in the state, if the commit may depend on this answer.
    """

    request: Pull | Ask
    parts: StateParts
    began: float
    number: int  # of the `Ask`, or as in `CommittedStates.number`
    awaited: object = None
    sent: int = 0
    taken: int = 0


class LargeAnswers:
    """The answer that is under way, and the requests that wait for it.

    Attributes:
        current: The answer that has parts left to send.
        unconfirmed: The newest answer that the peer may lack parts of.
        waiting: Of each request its time of arrival, itself, and its number.
    """

    def __init__(self) -> None:
        self.current: LargeAnswer | None = None
        self.unconfirmed: LargeAnswer | None = None
        self.waiting: deque[tuple[float, Pull | Ask, int]] = deque()
        self._paused_until = -math.inf

    def __bool__(self) -> bool:
        return self.current is not None or bool(self.waiting)

    def due_at(self, now: float) -> float:
        """When there is a step to take."""
        if not self or (self.current is not None and self.current.sent - self.current.taken >= WINDOW_PARTS):
            return math.inf
        return max(now, self._paused_until)

    def clear(self) -> None:
        """Forget all requests, and release their snapshots."""
        self.current = self.unconfirmed = None
        self.waiting.clear()

    def pause(self, now: float, seconds: float = POLL_SECONDS) -> None:
        """Wait a moment, for a commit or a table repair."""
        self._paused_until = now + seconds

    def next_part(self) -> bytes | None:
        """The next part of `current`, which the last one ends; None after a step of preparation."""
        answer = self.current
        assert answer is not None, "no state is under way"
        if not answer.parts.prepare():
            return None
        self.unconfirmed = None  # an answer that cannot be read must not be resumed
        part = answer.parts[answer.sent]
        answer.sent += 1
        self.unconfirmed = answer
        if answer.sent == len(answer.parts):
            self.current = None
        return part

    def note_taken(self, taken: PartsTaken) -> None:
        """Open the window, or give up a state that the peer wants no more of."""
        answer = self.current if self.current is not None and self.current.sent else self.unconfirmed
        if answer is None or answer.parts.name != taken.name:
            return
        if isinstance(answer.request, Ask) and answer.number != taken.number:
            return
        answer.taken = max(answer.taken, min(taken.count, answer.sent))
        if taken.count >= len(answer.parts):
            self.unconfirmed = None
            if answer is self.current and isinstance(answer.request, Ask):
                self.current = None

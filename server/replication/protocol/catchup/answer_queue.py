"""The states that answer the pulls, or the questions, of one link, in the order of their requests. Sans-I/O.

No request is read while a large state is under way. The peer confirms each part of that with `PartsTaken`.
"""

import math
from collections import deque
from dataclasses import dataclass
from typing import Final

from everwrite.replica.repair.state_parts import StateParts
from everwrite.server.replication.protocol.wire.messages import Ask, PartsTaken, Pull

__all__ = ["AnswerQueue", "QueuedAnswer"]

WINDOW_PARTS: Final = 4


@dataclass(slots=True)
class QueuedAnswer:
    """The `parts` that answer a request. An `Ask` holds the rest of its question."""

    request: Pull | Ask
    parts: StateParts
    began: float
    number: int  # of the `Ask`, or as in `CommittedStates.number`
    awaited: object = None  # the uncommitted writes in a pulled state
    transactions: dict[int, int] | None = None  # of a small pulled state, as of its reading
    sent: int = 0
    taken: int = 0

    @property
    def is_large(self) -> bool:
        """Whether the parts are read from a snapshot, and sent under flow control."""
        return self.parts.key is not None


class AnswerQueue:
    """The answers that are not sent in full yet, and the requests behind them.

    Attributes:
        answers: Those that have been read, oldest first.
        unconfirmed: The newest large answer that the peer may lack parts of.
        waiting: Of each unread request its time of arrival, itself, and its number.
        paused_until: The end of a wait for a commit or a table repair.
    """

    def __init__(self) -> None:
        self.answers: deque[QueuedAnswer] = deque()
        self.unconfirmed: QueuedAnswer | None = None
        self.waiting: deque[tuple[float, Pull | Ask, int]] = deque()
        self.paused_until = -math.inf

    @property
    def may_read(self) -> bool:
        """Whether a request waits, and no large state is in its way."""
        return bool(self.waiting) and not (self.answers and self.answers[-1].is_large)

    def due_at(self, now: float) -> float:
        """When there is a step to take."""
        has_room = bool(self.answers) and self.answers[0].sent - self.answers[0].taken < WINDOW_PARTS
        return max(now, self.paused_until) if has_room or self.may_read else math.inf

    def next_parts(self) -> list[bytes]:
        """What can be sent of the first answer, which leaves the queue with its last part."""
        answer = self.answers[0]
        if not answer.is_large:
            self.answers.popleft()
            return [answer.parts[index] for index in range(len(answer.parts))]
        if answer.sent - answer.taken >= WINDOW_PARTS or not answer.parts.prepare():
            return []
        self.unconfirmed = None  # an answer that cannot be read must not be resumed
        part = answer.parts[answer.sent]
        answer.sent += 1
        self.unconfirmed = answer
        if answer.sent == len(answer.parts):
            self.answers.popleft()
        return [part]

    def note_taken(self, taken: PartsTaken) -> None:
        """Open the window, or give up a state that the peer wants no more of."""
        is_under_way = bool(self.answers) and self.answers[0].sent > 0
        answer = self.answers[0] if is_under_way else self.unconfirmed
        if answer is None or answer.parts.name != taken.name:
            return
        if isinstance(answer.request, Ask) and answer.number != taken.number:
            return
        answer.taken = max(answer.taken, min(taken.count, answer.sent))
        if taken.count >= len(answer.parts):
            self.unconfirmed = None
            if is_under_way and isinstance(answer.request, Ask):
                self.answers.popleft()

"""The reactor's quorum reads that are under way at other replicas."""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

import trio

from everwrite.replica.repair.read_repair import keys_in

if TYPE_CHECKING:
    from everwrite.server.replication.protocol.effects import Answered
    from everwrite.server.replication.replicator.network.transport import Transport
    from everwrite.server.requests.rpc.members import Members

__all__ = ["Question", "Questions"]


@dataclass(slots=True)
class Question:
    """A quorum read: how many of its parts are under way, and the answers to the part that lacks most.

    One that was asked `in_takeover` or in a resync also has its `keys`, and its `deadline` in trio's time.
    """

    number: int
    parts: int
    received: int = (1 << 64) - 1
    required: int = 0
    in_takeover: bool = False
    keys: list[bytes] | None = None
    deadline: float = 0.0


class Questions:
    """Sends questions through `transport`.

    Attributes:
        in_takeover: This node is catching up as a new leader.
        settlers: Each question waits for them, with its keys and its deadline; see `WholeReads`.
        watchers: They get the questions that need no quorum.
    """

    def __init__(self, transport: Transport, members: Members) -> None:
        self.in_takeover = False
        self.settlers: list[Callable[[Sequence[bytes], float], Awaitable[None]]] = []
        self.watchers: list[Callable[[Question], None]] = []
        self._transport, self._members = transport, members
        # By token: the question, whether this node is a replica of the part, and the answers that it needs.
        self._parts: dict[int, tuple[Question, int, int]] = {}

    def ask(self, number: int, level: int, parts: Sequence[tuple[int, int, bytes]], seconds: float) -> None:
        """Ask the members of each part; see `Frontend`."""
        question = Question(number, len(parts), in_takeover=self.in_takeover)
        if self.in_takeover or self.settlers:
            question.keys = [key for _, _, text in parts for key in keys_in(text)]
            question.deadline = trio.current_time() + seconds
        if parts and not parts[0][0]:
            question.in_takeover, question.received = False, 0
            for watcher in self.watchers:
                watcher(question)
            return
        for mask, answers, text in parts:
            token = self._transport.ask(text, answers, seconds, self._members.names_in(mask))
            self._parts[token] = question, mask & 1, (mask & 1) + answers

    def answered(self, answered: Answered) -> Question | None:
        """Take the end of a part. Returns its question if that was the last."""
        if (part := self._parts.pop(answered.token, None)) is None:
            return None
        question, own, required = part
        if own + answered.received - required < question.received - question.required:
            question.received, question.required = own + answered.received, required
        question.parts -= 1
        return None if question.parts else question

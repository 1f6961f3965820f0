"""Lets the commands go on whose quorum reads have been answered."""

from typing import TYPE_CHECKING

import trio

from everwrite.errors import EverwriteError
from everwrite.server.common.util.spawning import spawn

if TYPE_CHECKING:
    from everwrite.server.replication.protocol.effects import Answered
    from everwrite.server.requests.quorum.coordinator import Coordination
    from everwrite.server.requests.quorum.global_quorum import GlobalQuorum
    from everwrite.server.requests.reactor.frontend import Frontend
    from everwrite.server.requests.rpc.questions import Question, Questions

__all__ = ["QuorumAnswers"]


class QuorumAnswers:
    """In a takeover, what an earlier leader left on a minority is written back before any command sees it."""

    def __init__(
        self, frontend: Frontend, questions: Questions, coordination: Coordination, across: GlobalQuorum
    ) -> None:
        self._frontend, self._questions, self._coordination, self._across = frontend, questions, coordination, across
        self._nursery: trio.Nursery | None = None
        questions.watchers.append(self._complete_later)
        coordination.leadership.tenure_watchers.append(self._roles_changed)

    async def run(self) -> None:
        """Host the write-backs and fetches, until cancelled."""
        async with trio.open_nursery() as self._nursery:
            await trio.sleep_forever()

    def answered(self, answered: Answered) -> None:
        """Other replicas have answered a part of a question, and what they had is joined."""
        if (question := self._questions.answered(answered)) is None:
            return
        keys, succeeded = question.keys, question.received >= question.required
        if keys and succeeded and (self._questions.settlers or not self._coordination.is_replicated(keys)):
            self._complete_later(question)
        else:
            self._go_on(question)

    def _roles_changed(self, _tenures: object) -> None:
        self._questions.in_takeover = bool(self._coordination.leadership.shown.catching_up)

    def _complete_later(self, question: Question) -> None:
        assert self._nursery is not None
        spawn(self._nursery, self._complete, question, question.keys or [])

    async def _complete(self, question: Question, keys: list[bytes]) -> None:
        is_replicated = self._coordination.is_replicated
        try:
            if question.in_takeover and (unsafe := [key for key in dict.fromkeys(keys) if not is_replicated([key])]):
                await self._across.hold(unsafe, question.deadline - trio.current_time(), large=True)
            for settle in [*self._questions.settlers]:
                await settle(keys, question.deadline)
        except EverwriteError:
            question.received = question.required - 1
        self._go_on(question)

    def _go_on(self, question: Question) -> None:
        """Run the commands at once: another turn of the loop would cost more than they do."""
        self._frontend.answered(question.number, question.received, question.required)
        self._frontend.serve()

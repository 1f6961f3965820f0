"""The simulated twin of server/requests/quorum/reply_recovery.py, with the real reply logs and verdicts."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

import msgspec

from everwrite.server.replication.leadership.outcomes import Doubt, Recorded, is_sealed, judge
from everwrite.server.replication.protocol.request_kinds import REPLIES
from everwrite.server.requests.quorum.reply_recovery import ANSWER_SECONDS, RETRY_SECONDS

if TYPE_CHECKING:
    from tests.simulation.lease_clerk import LeaseClerk

# Outcomes besides a reply: nothing was done, or a write may have been.
REFUSED: Final = b"refused"
UNKNOWN: Final = b"unknown"


class Recovery:
    """Follows one write that was forwarded to `leader`. `done` is called once, with its outcome."""

    def __init__(
        self, clerk: LeaseClerk, leader: str, doubt: Doubt, deadline: float, done: Callable[[bytes], None]
    ) -> None:
        self._clerk, self._node, self._leader, self._doubt = clerk, clerk.node, leader, doubt
        self._deadline, self._done = deadline, done
        self._orphaned = self._over = False
        self._answers: list[Recorded] = []
        self._node.later(RETRY_SECONDS, self._poll)

    def answered(self, outcome: bytes) -> None:
        """Take the outcome of the forward itself."""
        if outcome == UNKNOWN:
            self._orphaned = True
        else:
            self._end(outcome)

    def _poll(self) -> None:
        node, doubt = self._node, self._doubt
        if node.steady >= self._deadline:
            self._end(UNKNOWN)
        if self._over:
            return
        node.later(RETRY_SECONDS, self._poll)
        sealed, alive = is_sealed(node.tenures.ledger, doubt), self._clerk.neighbours()
        if sealed or (self._orphaned and self._leader in alive):
            self._resolve(Recorded(*node.tenures.replies.find(node.steady, doubt.origin, [doubt.request])))
            payload = msgspec.msgpack.encode((doubt.origin, [doubt.request]))
            for name in alive if sealed else [self._leader]:
                if node.up and not self._over:
                    self._clerk.forward(name, REPLIES, payload, node.steady + ANSWER_SECONDS, self._received)

    def _received(self, data: bytes) -> None:
        if not self._over and data not in (REFUSED, UNKNOWN):
            self._resolve(msgspec.msgpack.decode(data, type=Recorded))

    def _resolve(self, answer: Recorded) -> None:
        node = self._node
        self._answers.append(answer)
        verdict = judge(node.tenures.ledger, self._doubt, self._answers)
        if verdict is None or not verdict.complete:
            return
        node.world.tell(f"{node} resolves {self._doubt}: {verdict}")
        node.world.count("recovered replies" if verdict.replies else "reruns")
        for reply in verdict.replies.values():
            node.scenario.replied(node, self._clerk.judge.runs[int(reply)])
        self._end(verdict.replies.get(0, REFUSED))

    def _end(self, outcome: bytes) -> None:
        if not self._over:
            self._over = True
            self._done(outcome)

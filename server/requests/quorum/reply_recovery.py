"""Answers the forwarded commands whose leader has failed: with the recorded reply, or by running them again."""

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final

import msgspec
import trio

from everwrite.errors import ProtocolError
from everwrite.server.replication.leadership.outcomes import (
    MESSAGES,
    Doubt,
    Recorded,
    Verdict,
    is_sealed,
    judge,
    messages_of,
)
from everwrite.server.replication.protocol.wire.request_kinds import REPLIES

if TYPE_CHECKING:
    from everwrite.server.replication.leadership.tenures import Tenures
    from everwrite.server.requests.pubsub.service import PubSub
    from everwrite.server.requests.reactor.frontend import Frontend
    from everwrite.server.requests.rpc.remote import Remote

__all__ = ["ReplyRecovery"]

RETRY_SECONDS: Final = 0.05
ANSWER_SECONDS: Final = 0.5
_QUESTION: Final = msgspec.msgpack.Decoder(tuple[int, list[int]])
_ANSWER: Final = msgspec.msgpack.Decoder(Recorded)
_End = Callable[[int, Verdict], object]  # takes a request's id and its verdict


class ReplyRecovery:
    """Recovers replies. `neighbours()` are the region's live nodes. No node's clock is behind `earliest_ms()`."""

    def __init__(
        self,
        tenures: Tenures,
        frontend: Frontend,
        remote: Remote,
        pubsub: PubSub,
        neighbours: Callable[[], Sequence[str]],
        earliest_ms: Callable[[], int],
    ) -> None:
        self._tenures, self._frontend, self._remote, self._pubsub = tenures, frontend, remote, pubsub
        self._neighbours, self._earliest_ms = neighbours, earliest_ms
        self._leaders: dict[int, str] = {}  # by origin
        self._woken = trio.Event()
        pubsub.message_watchers.append(self._record_messages)
        remote.instant_servers[REPLIES] = self._serve

    def wake(self) -> None:
        """A batch has lost its target."""
        self._woken.set()

    def leaders_changed(self, tenures: Sequence[tuple[str, int, int]]) -> None:
        """Take `LeadersChanged.tenures` after a change of roles, before the frontend sends anything under them."""
        self._leaders.update({origin: node for node, origin, _ in tenures})
        self.wake()

    async def run(self) -> None:
        """Recover replies until cancelled."""
        while True:
            self._woken = trio.Event()
            doubts, waiting = self._doubts()
            async with trio.open_nursery() as nursery:
                for (node, origin), each in doubts.items():
                    nursery.start_soon(self._recover, node, origin, each, self._end_batch)
            with trio.move_on_after(RETRY_SECONDS if waiting else float("inf")):
                await self._woken.wait()

    def _doubts(self) -> tuple[dict[tuple[str, int], list[Doubt]], bool]:
        """The batches to ask about now, by leader, and whether any may have to be asked about soon."""
        found: dict[tuple[str, int], list[Doubt]] = {}
        ledger, earliest_ms = self._tenures.ledger, self._earliest_ms()
        waiting, electing = False, any(not tenure.chosen for tenure in ledger.tenures)
        for number, origin, tenure, age, orphaned, commands in self._frontend.batches.unanswered():
            node = self._leaders[origin]
            since = (earliest_ms - int(age * 1000) - 1) << 16
            doubt = Doubt(self._remote.request_base + number, origin, tenure, since, commands)
            sealed = is_sealed(ledger, doubt)
            waiting |= sealed or orphaned or electing
            if sealed or (orphaned and node in self._neighbours()):
                found.setdefault((node, origin), []).append(doubt)
        return found, waiting

    async def verdict(self, leader: str, doubt: Doubt, deadline: float) -> Verdict | None:
        """The outcome of a batch that another region has sent to a leader here; None if it is open at the deadline."""
        found: dict[int, Verdict] = {}
        with trio.move_on_at(deadline):
            while not found:
                if is_sealed(self._tenures.ledger, doubt) or leader in (self._remote.node, *self._neighbours()):
                    await self._recover(leader, doubt.origin, [doubt], found.__setitem__)
                if not found:
                    await trio.sleep(RETRY_SECONDS)
        return found.get(doubt.request)

    def _end_batch(self, request: int, verdict: Verdict) -> None:
        self._frontend.batches.resolve(request - self._remote.request_base, verdict.replies, complete=verdict.complete)

    async def _recover(self, leader: str, origin: int, doubts: list[Doubt], end: _End) -> None:
        requests = [doubt.request for doubt in doubts]
        answers = [Recorded(*self._tenures.replies.find(trio.current_time(), origin, requests))]
        nodes, payload = list(self._neighbours()), msgspec.msgpack.encode((origin, requests))
        # Answers from before the seal may lack the last committed writes.
        final = [doubt for doubt in doubts if is_sealed(self._tenures.ledger, doubt)]

        async def ask(node: str) -> None:
            if data := (await self._remote.ask(node, REPLIES, payload, ANSWER_SECONDS)).data:
                try:
                    answers.append(_ANSWER.decode(data))
                except msgspec.DecodeError:
                    return
                if self._resolve(doubts, answers, end):
                    nursery.cancel_scope.cancel()

        if not self._resolve(doubts, answers, end):
            async with trio.open_nursery() as nursery:
                for node in nodes if final else [leader]:
                    nursery.start_soon(ask, node)
        if len(answers) > len(nodes):
            self._resolve([doubt for doubt in doubts if doubt in final], answers, end, give_up=True)

    def _resolve(self, doubts: list[Doubt], answers: list[Recorded], end: _End, *, give_up: bool = False) -> bool:
        """End the batches with a complete verdict, and remove them from `doubts`. Returns whether none is left."""
        for doubt in list(doubts):
            verdict = judge(self._tenures.ledger, doubt, answers)
            if verdict is not None and (verdict.complete or give_up):
                doubts.remove(doubt)
                # A leader that is still in its tenure sends them itself.
                if is_sealed(self._tenures.ledger, doubt):
                    for record in messages_of(doubt, verdict, answers):
                        self._pubsub.recover(doubt.origin, record)
                end(doubt.request, verdict)
        return not doubts

    def _record_messages(self, request: int, index: int, timestamp: int, record: bytes) -> None:
        self._tenures.replies.add(request, MESSAGES + index, timestamp, record)

    def _serve(self, payload: bytes) -> bytes:
        try:
            origin, requests = _QUESTION.decode(payload)
            return msgspec.msgpack.encode(self._tenures.replies.find(trio.current_time(), origin, requests))
        except (msgspec.DecodeError, OverflowError) as error:
            raise ProtocolError(f"a request for recorded replies is malformed: {error}") from None
